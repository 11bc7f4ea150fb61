// The settings of queues, topics and subscriptions, and who may use them.
import { call, gather } from "./api.js";
import { ask, field, group, NAME_PATTERN, tick } from "./forms.js";
import { html } from "./lib.js";
import { actionColumn, badge, button, card, empty, shown, table, when } from "./parts.js";
import { useLoad } from "./state.js";
import { bytes, number, span, t } from "./text.js";
/** @import { GrantView, QueueConfig, Right, SubscriptionConfig, TopicConfig } from "tertulia-api" */
/** @import { Values } from "./forms.js" */
/** @import { View } from "./lib.js" */

/** @typedef {QueueConfig & TopicConfig & SubscriptionConfig} Config */
/** @typedef {Exclude<keyof Config, "filter" | "start" | "deliver_to" | "paused">} Setting */

/** @type {Record<Setting, "seconds" | "bytes" | "count" | "flag" | "queue" | "ordering">} */
const KINDS = {
  lease_seconds: "seconds", max_renewal_seconds: "seconds", max_in_flight: "count", delay_seconds: "seconds",
  max_failures: "count", backoff_min_seconds: "seconds", backoff_max_seconds: "seconds", dead_letter: "queue",
  retention_seconds: "seconds", dead_letter_expired: "flag", max_message_bytes: "bytes", max_bytes: "bytes",
  dedup_seconds: "seconds", ordering: "ordering", replicas: "count",
};
/** @type {Setting[]} */
const FIXED = ["ordering", "replicas"];

/** @satisfies {(keyof SubscriptionConfig)[]} */
export const SUBSCRIPTION_SETTINGS = /** @type {const} */ ([
  "lease_seconds", "max_renewal_seconds", "max_failures", "dead_letter", "backoff_min_seconds", "backoff_max_seconds",
  "max_in_flight",
]);
/** @satisfies {(keyof TopicConfig)[]} */
export const TOPIC_SETTINGS = /** @type {const} */ ([
  "retention_seconds", "dedup_seconds", "max_message_bytes", "max_bytes", "replicas",
]);
/** @satisfies {(keyof QueueConfig)[]} */
export const QUEUE_SETTINGS = /** @type {const} */ ([
  ...SUBSCRIPTION_SETTINGS, "delay_seconds", ...TOPIC_SETTINGS, "ordering", "dead_letter_expired",
]);

/** @param {Setting} name @param {Config} config */
function settingField(name, config) {
  const [kind, value, label, hint] = [KINDS[name], config[name], t(`setting.${name}`), t(`hint.${name}`)];
  if (typeof value === "boolean" || kind === "flag") return tick(name, label, { hint, checked: value === true });
  if (kind === "queue") return field(name, label, { hint, value, input: { pattern: NAME_PATTERN } });
  if (kind === "ordering") {
    const options = /** @type {const} */ (["best_effort", "group"]);
    return field(name, label, { hint, options: options.map((option) => [option, t(`ordering.${option}`)]) });
  }
  const input = { type: "number", min: 0, placeholder: t("default") };
  return field(name, kind === "count" ? label : t(`in.${kind}`, { label }), { hint, value, input });
}

/**
 * Fields for something new, or with `config` for what can still change.
 * @param {readonly Setting[]} names @param {Config} [config]
 */
export const settingsFields = (names, config) => html`<div class="pairs">
  ${names.filter((name) => !config || !FIXED.includes(name)).map((name) => settingField(name, config ?? {}))}</div>`;

/**
 * The settings in a form that differ from `config`.
 * @template {Setting} S
 * @param {readonly S[]} names @param {Values} values @param {Config} config
 * @returns {Pick<Config, S>}
 */
export function readSettings(names, values, config = {}) {
  /** @param {Setting} name */
  function read(name) {
    if (KINDS[name] === "flag") return values.has(name) === Boolean(config[name]) ? undefined : values.has(name);
    // The empty text takes the queue for dead letters away.
    if (KINDS[name] === "queue") return values.optional(name) ?? (config[name] && "");
    return KINDS[name] === "ordering" ? values.optional(name) : values.number(name);
  }
  const changed = names.filter((name) => read(name) !== undefined && read(name) !== config[name]);
  return /** @type {Pick<Config, S>} */ (Object.fromEntries(changed.map((name) => [name, read(name)])));
}

/** @param {Setting} name @param {Config} config */
function settingValue(name, config) {
  const [kind, value] = [KINDS[name], config[name]];
  if (kind === "flag") return t(value ? "yes" : "no");
  if (kind === "queue") return value ? html`<a href="#/queues/${value}">${value}</a>` : t("none");
  if (kind === "ordering") return t(`ordering.${config.ordering ?? "best_effort"}`);
  if (!value) return t(name === "max_bytes" || name === "max_failures" ? "noLimit" : "none");
  return { seconds: span, bytes, count: number }[kind](Number(value));
}

/**
 * @template {Setting} S
 * @param {readonly S[]} names @param {{name: string, config: Config, etag: string}} view
 * @param {false | ((body: Pick<Config, S>, etag: string) => Promise<unknown>)} change
 */
export function settingsCard(names, { name, config, etag }, change) {
  const edit = () => change && ask({
    title: t("settings.of", { name }),
    wide: true,
    fields: settingsFields(names, config),
    confirm: t("save"),
    run: (values) => change(readSettings(names, values, config), etag).then(() => t("saved")),
  });
  return card({ title: t("settings"), actions: change && button(t("settings.edit"), edit) }, html`<dl class="settings">
    ${names.map((setting) => html`<div>
      <dt>${t(`setting.${setting}`)} <span class="hint">${t(`hint.${setting}`)}</span></dt>
      <dd>${settingValue(setting, config)}</dd></div>`)}</dl>`);
}

/** Actions that cannot be undone, each with what it does. @param {([string, View] | false)[]} offered */
export function dangerCard(offered) {
  const rows = offered.filter((row) => row !== false);
  return rows.length > 0 && card({ title: t("danger") }, html`<ul class="rows">
    ${rows.map(([text, action]) => html`<li><p>${text}</p>${action}</li>`)}</ul>`);
}

/** @param {"queue" | "topic"} kind @param {string} name */
function grantCalls(kind, name) {
  const [queue, topic, isQueue] = [name, name, kind === "queue"];
  return {
    /** @param {string} [cursor] */
    list: (cursor) => isQueue
      ? call("get", "/v1/queues/{queue}/grants", { path: { queue }, query: { cursor, limit: 500 } })
      : call("get", "/v1/topics/{topic}/grants", { path: { topic }, query: { cursor, limit: 500 } }),
    /** @param {string} username @param {Right[]} rights */
    put: (username, rights) => isQueue
      ? call("put", "/v1/queues/{queue}/grants/{username}", { path: { queue, username }, body: { rights } })
      : call("put", "/v1/topics/{topic}/grants/{username}", { path: { topic, username }, body: { rights } }),
    /** @param {string} username */
    remove: (username) => isQueue
      ? call("delete", "/v1/queues/{queue}/grants/{username}", { path: { queue, username } })
      : call("delete", "/v1/topics/{topic}/grants/{username}", { path: { topic, username } }),
  };
}

/** @param {readonly Right[]} offered @param {Right[]} held */
export const rightTicks = (offered, held = []) => offered.map((right) =>
  tick("rights", t(`right.${right}`), { value: right, hint: t(`rightHint.${right}`), checked: held.includes(right) }));

/** @param {Right[]} rights */
export const rightBadges = (rights) =>
  html`<div class="named">${rights.map((right) => badge(t(`right.${right}`)))}</div>`;

/** @param {{kind: "queue" | "topic", name: string, owner: string}} thing */
export function Grants({ kind, name, owner }) {
  const calls = grantCalls(kind, name);
  const loaded = useLoad(() => gather(calls.list), [], 10);
  /** @type {Right[]} */
  const offered = kind === "queue" ? ["send", "receive", "browse", "manage"] : ["publish", "subscribe", "manage"];
  const who = (/** @type {GrantView} */ { username }) => (username === "*" ? t("grant.everybody") : username);
  /** @param {GrantView} [grant] */
  const edit = (grant) => ask({
    title: grant ? t("grant.of", { name: who(grant) }) : t("grant.new"),
    fields: html`${!grant && field("username", t("username"), { hint: t("grant.hint"), input: { required: true } })}
      ${group(t("rights"), rightTicks(offered, grant?.rights))}`,
    confirm: t("save"),
    async run(values) {
      if (!values.has("rights")) throw new Error(t("grant.empty"));
      await calls.put(grant?.username ?? values.text("username").trim(), values.chosen("rights", offered));
      return t("saved");
    },
  });
  /** @param {GrantView} grant */
  const revoke = (grant) => ask({
    title: t("grant.revokeTitle", { name: who(grant) }),
    text: t("grant.revokeText", { name }),
    confirm: t("revoke"),
    danger: true,
    run: () => calls.remove(grant.username).then(() => t("grant.revoked")),
  });
  const head = { title: t("access"), lead: t("grant.lead", { owner }), actions: button(t("grant.new"), edit) };
  return card(head, shown(loaded, ({ items }) => (items.length === 0
    ? empty(t("grant.none"), t("grant.noneText"))
    : table(t("access"), items, (grant) => grant.username, [
      { head: t("user"), cell: who },
      { head: t("rights"), cell: (grant) => rightBadges(grant.rights) },
      { head: t("grant.by"), style: "wide", cell: (grant) => html`${grant.granted_by}, ${when(grant.granted_at)}` },
      actionColumn((grant) => [
        button(t("change"), () => edit(grant), "small", who(grant)),
        button(t("revoke"), () => revoke(grant), "small danger", who(grant)),
      ]),
    ]))));
}
