// Users and their quotas, and one's own account.
import { call, codeOf } from "./api.js";
import { useSearch } from "./backlogs.js";
import { ApiKeys, Sessions } from "./credentials.js";
import { ask, field, group, NAME_PATTERN, nameField, tick } from "./forms.js";
import { h, html } from "./lib.js";
import { badge, button, card, empty, facts, failure, heading, shown, table, tabs, usePages, when } from "./parts.js";
import { dangerCard } from "./settings.js";
import { isAdmin, setSession, state, useLoad } from "./state.js";
import { bytes, number, t } from "./text.js";
/** @import { UserPatch, UserView } from "tertulia-api" */

const QUOTAS = /** @type {const} */ (["messages", "bytes", "queues", "requests_per_second"]);

/** @param {UserView} user */
const isMe = (user) => user.username === state.me?.username;

/** @param {UserView} user @param {UserPatch} body */
const change = ({ username }, body) =>
  call("patch", "/v1/users/{username}", { path: { username }, body }).then(() => t("saved"));

/** @param {string} label */
const newPassword = (label) => field("password", label, {
  hint: t("passwordHint"),
  input: { type: "password", required: true, autocomplete: "new-password" },
});

const createUser = () => ask({
  title: t("user.new"),
  fields: html`${nameField("username", t("username"))}${newPassword(t("password"))}`,
  confirm: t("create"),
  async run(values) {
    const body = { username: values.text("username"), password: values.text("password") };
    await call("post", "/v1/users", { body });
    location.hash = `#/people/users/${body.username}`;
    return t("user.created", { name: body.username });
  },
});

/** @param {UserView} user */
const changePassword = (user) => ask({
  title: t("password.change"),
  text: t("password.text"),
  fields: html`${isMe(user) && field("current", t("password.current"), {
    input: { type: "password", required: true, autocomplete: "current-password" },
  })}${newPassword(t("password.new"))}${tick("keep", t("password.keepKeys"))}`,
  confirm: t("save"),
  run: (values) => change(user, {
    password: values.text("password"),
    current_password: values.text("current") || undefined,
    keep_api_keys: values.has("keep"),
  }),
});

/** @param {UserView} user */
const changeStanding = (user) => ask({
  title: t("user.standingOf", { name: user.username }),
  fields: [
    tick("admin", t("administrator"), { hint: t("administrator.hint"), checked: user.roles.includes("admin") }),
    tick("disabled", t("disabled"), { hint: t("disabled.hint"), checked: user.disabled }),
  ],
  confirm: t("save"),
  run: (values) => change(user, { roles: values.has("admin") ? ["admin"] : [], disabled: values.has("disabled") }),
});

/** @param {UserView} user */
const changeQuotas = (user) => ask({
  title: t("quotas.of", { name: user.username }),
  fields: QUOTAS.map((name) => field(name, t(`quota.${name}`), {
    value: user.quotas?.[name] || undefined,
    input: { type: "number", min: 0, placeholder: t("noLimit") },
  })),
  confirm: t("save"),
  run: (values) => change(user, { quotas: Object.fromEntries(QUOTAS.map((name) => [name, values.number(name) ?? 0])) }),
});

/** @param {UserView} user */
function deleteUser(user) {
  const { username } = user;
  const modes = /** @type {const} */ (["refuse", "delete", "transfer"])
    .filter((mode) => mode !== "transfer" || isAdmin());
  ask({
    title: t("delete.title", { name: username }),
    text: t("user.deleteLead"),
    fields: html`${group(t("user.owned"), modes.map((value) =>
      tick("owned", t(`owned.${value}`), { radio: true, value, checked: value === "refuse" })))}
      ${isAdmin() && field("new_owner", t("user.newOwner"), { input: { pattern: NAME_PATTERN } })}`,
    confirm: t("delete"),
    danger: true,
    async run(values) {
      const [owned] = values.chosen("owned", modes);
      const query = { owned, new_owner: owned === "transfer" ? values.optional("new_owner") : undefined };
      await call("delete", "/v1/users/{username}", { path: { username }, query });
      if (isMe(user)) setSession(undefined);
      location.hash = "#/people";
      return t("delete.done", { name: username });
    },
  });
}

/** @param {UserView} user */
const standing = (user) => html`<div class="named">
  ${user.roles.includes("admin") ? badge(t("administrator"), "info") : badge(t("user"))}
  ${user.disabled && badge(t("disabled"), "bad")}</div>`;

/** @param {UserView} user */
function quotas(user) {
  const actions = isAdmin() && button(t("quotas.edit"), () => changeQuotas(user));
  return card({ title: t("quotas"), lead: t("quotas.lead"), actions }, html`<dl class="facts">${QUOTAS.map((name) => {
    const format = name === "bytes" ? bytes : number;
    const [used, limit] = [name === "requests_per_second" ? undefined : user.usage?.[name], user.quotas?.[name]];
    const most = limit ? format(limit) : t("noLimit");
    const text = used === undefined ? most : t(limit ? "quota.used" : "quota.free", { used: format(used), most });
    return html`<div><dt>${t(`quota.${name}`)}</dt><dd>${text}${limit && used !== undefined
      ? html`<progress class=${used >= limit ? "bad" : ""} aria-label=${t(`quota.${name}`)}
        max=${limit} value=${used} />`
      : null}</dd></div>`;
  })}</dl>`);
}

/** @param {{username: string}} account */
function Account({ username }) {
  const loaded = useLoad(() => call("get", "/v1/users/{username}", { path: { username } }), [], 5);
  if (/not-found|forbidden/.test(codeOf(loaded.error) ?? "")) return failure(loaded.error);
  return shown(loaded, (user) => html`
    ${card({ title: t("account"), actions: [
      isAdmin() && button(t("user.standing"), () => changeStanding(user)),
      button(t("password.change"), () => changePassword(user)),
    ] }, facts([[t("username"), username], [t("user.role"), standing(user)], [t("created"), when(user.created_at)]]))}
    ${quotas(user)}
    ${dangerCard([[t("user.deleteLead"), button(t("user.delete"), () => deleteUser(user), "danger")]])}`);
}

function Users() {
  const { input, search, isPossible } = useSearch(t("user.search"));
  const { cursor, footer } = usePages(search);
  const loaded = useLoad(async () => (isPossible && !/^[._-]/.test(search)
    ? call("get", "/v1/users", { query: { prefix: search, cursor, limit: 50 } })
    : { items: [], next_cursor: undefined }), [search, cursor], 10);
  return html`<div class="card">
    <div class="toolbar">${input}${button(t("user.new"), createUser, "primary")}</div>
    ${shown(loaded, ({ items, next_cursor }) => html`${items.length === 0
      ? empty(t("noMatch"), t("user.noMatch"))
      : table(t("users"), items, (user) => user.username, [
        { head: t("name"), cell: ({ username }) => html`<a href="#/people/users/${username}">${username}</a>` },
        { head: t("user.role"), cell: standing },
        { head: t("quotas"), style: "wide", cell: (user) =>
          (user.quotas ? t("quotas.set") : html`<span class="muted">${t("noLimit")}</span>`) },
        { head: t("created"), style: "wide number", cell: (user) => when(user.created_at) },
      ])}${footer(next_cursor)}`)}
  </div>`;
}

/** @param {{username: string}} page */
export const UserPage = ({ username }) => html`
  ${heading({ title: username, trail: [[t("nav.people"), "#/people"]], lead: t("user.rightsLead") })}
  ${h(Account, { username })}`;

/** @param {{tab?: string}} page */
export const PeoplePage = ({ tab }) => html`${heading({ title: t("nav.people"), lead: t("people.lead") })}
  ${tabs("#/people", tab, [
    isAdmin() && { id: "users", text: t("users"), view: () => h(Users, {}) },
    { id: "account", text: t("account.mine"), view: () => h(Account, { username: state.me?.username ?? "" }) },
    { id: "keys", text: t("keys"), view: () => h(ApiKeys, {}) },
    { id: "sessions", text: t("sessions"), view: () => h(Sessions, {}) },
  ])}`;
