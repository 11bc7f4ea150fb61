// Signing in, and registering where the broker allows it.
import { call } from "./api.js";
import { field, NAME_PATTERN, submitButton, useSubmit } from "./forms.js";
import { h, html, useState } from "./lib.js";
import { button, failure, note } from "./parts.js";
import { setSession, state } from "./state.js";
import { t } from "./text.js";

/** @param {{isNew: boolean}} form */
function SignInForm({ isNew }) {
  const { busy, error, submit } = useSubmit(async (values) => {
    const body = { username: values.text("username").trim(), password: values.text("password") };
    if (isNew) await call("post", "/v1/users", { body: { ...body, setup_token: values.optional("setup_token") } });
    setSession((await call("post", "/v1/sessions", { body })).token);
  });
  return html`<form class="stack" onSubmit=${submit}>
    ${field("username", t("username"), {
      hint: isNew ? t("nameHint") : undefined,
      input: { required: true, autofocus: true, autocomplete: "username", pattern: isNew ? NAME_PATTERN : undefined },
    })}
    ${field("password", t("password"), {
      hint: isNew ? t("passwordHint") : undefined,
      input: { required: true, type: "password", autocomplete: isNew ? "new-password" : "current-password" },
    })}
    ${isNew && field("setup_token", t("setupToken"), { hint: t("setupToken.hint") })}
    ${failure(error)}
    ${submitButton(t(isNew ? "register" : "signIn"), busy)}
  </form>`;
}

export function SignInPage() {
  const [isNew, setNew] = useState(false);
  const title = t(isNew ? "register" : "signIn");
  document.title = `${title} · Tertulia`;
  return html`<main class="stack">
    <p class="brand"><img src="/console/icon.svg" alt="" />Tertulia</p>
    <div class="card padded stack">
      <div><h1>${title}</h1><p class="muted">${t(isNew ? "register.lead" : "signIn.lead")}</p></div>
      ${state.expired && !isNew && html`<div role="alert">${note("info", t("problem.unauthenticated"))}</div>`}
      ${h(SignInForm, { key: String(isNew), isNew })}
    </div>
    <p class="muted other">${t(isNew ? "signIn.offer" : "register.offer")}${" "}
      ${button(t(isNew ? "signIn" : "register"), () => setNew(!isNew), "link")}</p>
  </main>`;
}
