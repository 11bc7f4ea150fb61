// The page of a topic: its subscriptions, and a trial of who would get a message.
import { call, codeOf, gather } from "./api.js";
import { Curves } from "./curves.js";
import { ask, field, group, NAME_PATTERN, nameField, submitButton, tick, useSubmit } from "./forms.js";
import { h, html, useState } from "./lib.js";
import { badge, button, card, count, empty, facts, failure, heading, note, shown } from "./parts.js";
import { table, tabs, usePages, when } from "./parts.js";
import { filterView } from "./queue.js";
import { send } from "./send.js";
import { dangerCard, Grants, rightBadges, settingsCard, TOPIC_SETTINGS } from "./settings.js";
import { hrefOf } from "./source.js";
import { isOwner, useLoad } from "./state.js";
import { bytes, number, t } from "./text.js";
/** @import { SubscriptionView, TopicView, TrialResult } from "tertulia-api" */
/** @import { Values } from "./forms.js" */

const filterFields = () => html`<div class="pairs">
  ${field("pattern", t("filter.pattern"), { hint: t("filter.patternHint") })}
  ${field("required", t("filter.attributes"), { rows: 2, hint: t("attributes.hint") })}</div>`;

/** @param {Values} values */
function readFilter(values) {
  const filter = { routing_key: values.optional("pattern"), attributes: values.pairs("required") };
  return filter.routing_key || filter.attributes ? filter : undefined;
}

/** @param {string} topic */
const subscribe = (topic) => ask({
  title: t("subscription.new"),
  wide: true,
  fields: html`${nameField("name", t("name"))}${filterFields()}
    ${field("deliver_to", t("deliversTo"), { hint: t("deliversTo.hint"), input: { pattern: NAME_PATTERN } })}
    ${tick("earliest", t("subscription.earliest"))}`,
  confirm: t("create"),
  async run(values) {
    const subscription = values.text("name");
    const start = values.has("earliest") ? "earliest" : "new";
    await call("put", "/v1/topics/{topic}/subscriptions/{subscription}", {
      path: { topic, subscription },
      body: { filter: readFilter(values), deliver_to: values.optional("deliver_to"), start },
    });
    return t("readyForUse", { name: subscription });
  },
});

/** @param {string} topic @param {string | undefined} cursor */
async function loadSubscriptions(topic, cursor) {
  const query = /** @type {const} */ ({ kind: "subscription", search: `${topic}/`, limit: 500 });
  const [page, counts] = await Promise.all([
    call("get", "/v1/topics/{topic}/subscriptions", { path: { topic }, query: { cursor, limit: 50 } }),
    gather((cursor) => call("get", "/v1/backlogs", { query: { ...query, cursor } }), 4),
  ]);
  return { ...page, counts: new Map(counts.items.map((row) => [row.name, row])) };
}

/** @param {{view: TopicView}} tab */
function Subscriptions({ view: { name: topic, my_rights: rights, subscription_count: all } }) {
  const { cursor, footer } = usePages("");
  const loaded = useLoad(() => loadSubscriptions(topic, cursor), [cursor]);
  const actions = rights.includes("subscribe") && button(t("subscription.new"), () => subscribe(topic));
  return card({ title: t("subscriptions"), actions }, shown(loaded, ({ items, next_cursor, counts }) => {
    /** @param {"ready" | "leased" | "dead"} name @param {string} style */
    const column = (name, style) => ({
      head: t(`measure.${name}`),
      style,
      cell(/** @type {SubscriptionView} */ row) {
        const counted = counts.get(`${topic}/${row.name}`);
        return counted?.age_ms === undefined ? "–" : count(counted[name], name === "dead" ? "alarm" : "");
      },
    });
    const none = t(all ? "subscription.hidden" : "subscription.none");
    if (items.length === 0) return [empty(none, t("subscription.noneText")), footer(next_cursor)];
    return html`${table(t("subscriptions"), items, (row) => row.name, [
      { head: t("name"), cell: (row) => html`<div class="named">
        <a href=${hrefOf(`${topic}/${row.name}`)}>${row.name}</a>
        ${row.config.paused && badge(t("paused"), "warn")}
        ${row.status !== "active" && badge(t("suspended"), "bad")}</div>` },
      { head: t("filter"), style: "wide", cell: (row) => filterView(row.config.filter) },
      { head: t("deliversTo"), style: "wide", cell: ({ config: { deliver_to: to } }) =>
        (to ? html`<a href=${hrefOf(to)}>${to}</a>` : html`<span class="muted">–</span>`) },
      column("ready", "number"), column("leased", "number wide"), column("dead", "number"),
    ])}${footer(next_cursor)}`;
  }));
}

/** @param {{topic: string}} tab */
function Trial({ topic }) {
  const [result, setResult] = useState(/** @type {TrialResult | null} */ (null));
  const { busy, error, submit } = useSubmit(async (values) => {
    setResult(null);
    const message = { routing_key: values.optional("routing_key"), attributes: values.pairs("attributes") };
    const body = { ...message, filter: readFilter(values) };
    setResult(await call("post", "/v1/topics/{topic}/trials", { path: { topic }, body }));
  });
  const { subscriptions: names = [], filter_matches: matches } = result ?? {};
  return card({ title: t("trial"), lead: t("trial.lead") }, html`
    <form class="stack padded" onSubmit=${submit} onInput=${() => setResult(null)}>
      ${group(t("trial.message"), html`<div class="pairs">
        ${field("routing_key", t("routingKey"), { hint: t("routingKey.hint") })}
        ${field("attributes", t("attributes"), { rows: 2, hint: t("attributes.hint") })}</div>`)}
      ${group(t("trial.filter"), filterFields())}
      <div>${submitButton(t("trial.run"), busy)}</div>
      ${failure(error)}
      <div class="stack banner" role="status">
        ${matches !== undefined && note(matches ? "good" : "warn", t(matches ? "trial.matches" : "trial.misses"))}
        ${result && (names.length === 0 ? note("warn", t("trial.nobody")) : note("good", html`
          <strong>${t("trial.reached", { n: names.length })}</strong>
          <div class="named">${names.map((name) => html`<a href=${hrefOf(`${topic}/${name}`)}>${name}</a>`)}</div>`))}
      </div>
    </form>`);
}

/** @param {string} topic */
const deleteTopic = (topic) => ask({
  title: t("delete.title", { name: topic }),
  text: t("topic.deleteLead"),
  fields: tick("discard", t("topic.discard")),
  confirm: t("delete"),
  danger: true,
  async run(values) {
    const messages = values.has("discard") ? "discard" : "refuse";
    await call("delete", "/v1/topics/{topic}", { path: { topic }, query: { messages } });
    location.hash = "#/topics";
    return t("delete.done", { name: topic });
  },
});

/** @param {TopicView} view */
const topicSummaryTab = (view) => html`${h(Subscriptions, { view })}${h(Curves, { topic: view.name })}
  ${card({ title: t("details") }, facts([
    [t("owner"), view.owner],
    [t("created"), when(view.created_at)],
    [t("subscriptions"), number(view.subscription_count)],
    [t("topic.kept"), view.stats && `${number(view.stats.messages)} · ${bytes(view.stats.bytes)}`],
    [t("myRights"), rightBadges(view.my_rights)],
  ]))}`;

/** @param {TopicView} view */
function topicSettingsTab(view) {
  const topic = view.name;
  const remove = button(t("topic.delete"), () => deleteTopic(topic), "danger");
  return html`${settingsCard(TOPIC_SETTINGS, view, view.my_rights.includes("manage") && ((body, etag) =>
    call("patch", "/v1/topics/{topic}", { path: { topic }, body, header: { "If-Match": etag } })))}
  ${dangerCard([isOwner(view) && [t("topic.deleteLead"), remove]])}`;
}

/** @param {{topic: string, tab?: string}} page */
export function TopicPage({ topic, tab }) {
  const loaded = useLoad(() => call("get", "/v1/topics/{topic}", { path: { topic } }), []);
  const isGone = /not-found|forbidden/.test(codeOf(loaded.error) ?? "");
  const mayPublish = !isGone && loaded.data?.my_rights.includes("publish");
  return html`${heading({
    title: topic,
    trail: [[t("nav.topics"), "#/topics"]],
    actions: mayPublish && button(t("publish"), () => send("topic", topic), "primary"),
  })}
  ${isGone ? failure(loaded.error) : shown(loaded, (view) => tabs(`#/topics/${topic}`, tab, [
    { id: "summary", text: t("summary"), view: () => topicSummaryTab(view) },
    { id: "trial", text: t("trial"), view: () => h(Trial, { topic }) },
    { id: "settings", text: t("settings"), view: () => topicSettingsTab(view) },
    isOwner(view) &&
      { id: "access", text: t("access"), view: () => h(Grants, { kind: "topic", name: topic, owner: view.owner }) },
  ]))}`;
}
