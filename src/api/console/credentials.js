// One's own API keys and sessions.
import { call, gather } from "./api.js";
import { ask, Dialog, field, group, openDialog, tick } from "./forms.js";
import { h, html, useState } from "./lib.js";
import { actionColumn, badge, button, card, empty, note, shown, table, when } from "./parts.js";
import { rightBadges, rightTicks } from "./settings.js";
import { useLoad } from "./state.js";
import { t } from "./text.js";
/** @import { ApiKeyView, SessionView } from "tertulia-api" */

const RIGHTS = /** @type {const} */ (["send", "receive", "browse", "publish", "subscribe", "manage"]);

/** @param {{secret: string, close: () => void}} dialog */
function Secret({ secret, close }) {
  const [said, say] = useState("");
  const copy = async () => navigator.clipboard.writeText(secret);
  return h(Dialog, { title: t("key.created"), close }, html`<div class="stack">
    ${note("warn", t("key.once"))}
    <code class="secret">${secret}</code>
    <p class="banner" role="status">${said || null}</p>
    <div class="bottom"><div class="actions">
      ${button(t("copy"), () => copy().then(() => say(t("copy.done")), () => say(t("copy.failed"))))}
      ${button(t("done"), close, "primary")}
    </div></div>
  </div>`);
}

const createKey = () => ask({
  title: t("key.new"),
  fields: html`${field("name", t("name"), { hint: t("key.nameHint"), input: { required: true, maxlength: 128 } })}
    ${field("days", t("key.days"), { input: { type: "number", min: 1, max: 36_500, placeholder: t("noLimit") } })}
    ${group(t("key.scopes"), html`${rightTicks(RIGHTS)}${tick("all", t("key.all"), { hint: t("key.allHint") })}`)}`,
  confirm: t("create"),
  async run(values) {
    if (values.has("all") === values.has("rights")) throw new Error(t("key.choose"));
    const days = values.number("days");
    const { secret } = await call("post", "/v1/api-keys", {
      body: {
        name: values.text("name"),
        scopes: values.has("all") ? undefined : values.chosen("rights", RIGHTS),
        expires_at: days ? new Date(Date.now() + days * 86_400_000).toISOString() : undefined,
      },
    });
    openDialog((close) => h(Secret, { secret, close }));
  },
});

/** @param {ApiKeyView} key */
const revokeKey = ({ name, api_key_id }) => ask({
  title: t("key.revokeTitle", { name }),
  text: t("key.revokeText"),
  confirm: t("revoke"),
  danger: true,
  run: () => call("delete", "/v1/api-keys/{api_key_id}", { path: { api_key_id } }).then(() => t("key.revoked")),
});

export function ApiKeys() {
  const loaded = useLoad(() => gather((cursor) => call("get", "/v1/api-keys", { query: { cursor } })), [], 10);
  const head = { title: t("keys"), lead: t("keys.lead"), actions: button(t("key.new"), createKey, "primary") };
  return card(head, shown(loaded, ({ items }) => (items.length === 0
    ? empty(t("key.none"), t("key.noneText"))
    : table(t("keys"), items, (key) => key.api_key_id, [
      { head: t("name"), cell: (key) => key.name },
      { head: t("rights"), cell: (key) => (key.limited ? rightBadges(key.scopes) : badge(t("key.all"), "warn")) },
      { head: t("created"), style: "wide number", cell: (key) => when(key.created_at) },
      { head: t("expires"), style: "wide number", cell: (key) => (key.expires_at ? when(key.expires_at) : t("never")) },
      actionColumn((key) => button(t("revoke"), () => revokeKey(key), "small danger", key.name)),
    ]))));
}

/** @param {SessionView} session */
const endSession = ({ session_id, address }) => ask({
  title: t("session.end"),
  text: t("session.endText", { address }),
  confirm: t("session.end"),
  danger: true,
  run: () => call("delete", "/v1/sessions/{session_id}", { path: { session_id } }).then(() => t("session.ended")),
});

export function Sessions() {
  const loaded = useLoad(() => gather((cursor) => call("get", "/v1/sessions", { query: { cursor } })), [], 10);
  return card({ title: t("sessions"), lead: t("sessions.lead") }, shown(loaded, ({ items }) =>
    table(t("sessions"), items, (session) => session.session_id, [
      { head: t("session.address"), cell: (session) => session.address },
      { head: t("session.began"), style: "number", cell: (session) => when(session.created_at) },
      { head: t("expires"), style: "wide number", cell: (session) => when(session.expires_at) },
      actionColumn((session) => (session.current
        ? badge(t("session.current"), "good")
        : button(t("session.end"), () => endSession(session), "small danger", session.session_id))),
    ])));
}
