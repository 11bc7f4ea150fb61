// The page of a queue or a subscription.
import { call, codeOf } from "./api.js";
import { Curves, tiles } from "./curves.js";
import { DeadLetters } from "./dead.js";
import { act, ask, group, tick } from "./forms.js";
import { h, html } from "./lib.js";
import { Consumers, Messages } from "./messages.js";
import { badge, button, card, facts, failure, heading, note, shown, tabs, when } from "./parts.js";
import { send } from "./send.js";
import { dangerCard, Grants, QUEUE_SETTINGS, rightBadges, settingsCard, SUBSCRIPTION_SETTINGS } from "./settings.js";
import { hrefOf, linkOf, loadSource, STUCK_SECONDS } from "./source.js";
import { isOwner, state, useLoad } from "./state.js";
import { named, span, t } from "./text.js";
import { move } from "./transfer.js";
/** @import { Backlog, SubscriptionFilter } from "tertulia-api" */
/** @import { Source } from "./source.js" */

/** @param {SubscriptionFilter | undefined} filter */
export function filterView({ routing_key: key, attributes = {} } = {}) {
  const conditions = [key, ...Object.entries(attributes).map(([name, value]) => `${name}=${value}`)].filter(Boolean);
  if (conditions.length === 0) return t("filter.all");
  return html`<div class="named">${conditions.map((condition) => html`<code class="chip">${condition}</code>`)}</div>`;
}

/** @param {Source} source @param {boolean} paused */
const setPaused = ({ name, calls }, paused) =>
  act(calls.change({ paused }), t(paused ? "pause.done" : "resume.done", { name }));

/** @param {Source} source */
const purge = ({ name, calls }) => ask({
  title: t("purge.title", { name }),
  text: t("purge.text"),
  confirm: t("purge"),
  danger: true,
  run: async () => t("purge.done", { n: (await calls.purge()).purged_count }),
});

/** @param {string} queue */
function deleteQueue(queue) {
  const modes = /** @type {const} */ (["refuse", "drain", "discard"]);
  ask({
    title: t("delete.title", { name: queue }),
    fields: group(t("delete.messages"), modes.map((mode) =>
      tick("mode", t(`deletion.${mode}`), { radio: true, value: mode, checked: mode === "refuse" }))),
    confirm: t("delete"),
    danger: true,
    async run(values) {
      const [messages] = values.chosen("mode", modes);
      await call("delete", "/v1/queues/{queue}", { path: { queue }, query: { messages } });
      location.hash = "#/queues";
      return t(messages === "drain" ? "delete.draining" : "delete.done", { name: queue });
    },
  });
}

/** @param {string} topic @param {string} subscription */
const deleteSubscription = (topic, subscription) => ask({
  title: t("delete.title", { name: subscription }),
  text: t("subscription.deleteText"),
  confirm: t("delete"),
  danger: true,
  async run() {
    await call("delete", "/v1/topics/{topic}/subscriptions/{subscription}", { path: { topic, subscription } });
    location.hash = `#/topics/${topic}`;
    return t("delete.done", { name: subscription });
  },
});

/** What keeps messages from flowing here, if something does. @param {Source} source @param {number} letters */
function obstacles({ name, view, may }, letters) {
  const { stats, config } = view;
  const isIdle = stats && stats.ready > 0 && !stats.leased && !stats.receivers_waiting && letters <= stats.dead;
  const review = may("browse") && html`<a class="button small" href="${hrefOf(name)}/dead">${t("dead.review")}</a>`;
  return [
    config.paused && note("warn", t("obstacle.paused")),
    "state" in view && view.state === "draining" && note("info", t("obstacle.draining")),
    "status" in view && view.status !== "active" &&
      note("bad", html`${t("obstacle.suspended")}<p lang="en">${view.status_detail}</p>`),
    !config.paused && isIdle && stats.oldest_age_seconds >= STUCK_SECONDS &&
      note("warn", t(linkOf(view) ? "obstacle.link" : "obstacle.idle", { span: span(stats.oldest_age_seconds) })),
    stats && stats.leased >= (config.max_in_flight ?? Infinity) && note("warn", t("obstacle.inFlight")),
    stats && config.dead_letter !== name && letters > 0 && note("warn", t("obstacle.dead", { n: letters }), review),
  ];
}

/** @param {Source} source @param {number} letters */
function queueSummaryTab(source, letters) {
  const { view, queue } = source;
  const link = (/** @type {string} */ name) => html`<a href=${hrefOf(name)}>${name}</a>`;
  const copies = view.stats?.replicas.map(({ node, state: status }) => {
    const address = state.cluster?.members.find((member) => member.node === node)?.address || node;
    return badge(`${address} · ${named("replica", status)}`, status === "in_sync" ? "plain" : "warn");
  });
  const links = "linked_from" in view && view.linked_from?.map((from) => link(`${from.topic}/${from.subscription}`));
  const of = "topic" in view ? { topic: view.topic, subscription: view.name } : { queue };
  return html`${obstacles(source, letters)}${tiles(view.stats)}
    ${h(Curves, of)}
    ${card({ title: t("details") }, facts([
      [t("owner"), view.owner],
      [t("created"), when(view.created_at)],
      [t("receiversWaiting"), view.stats?.receivers_waiting],
      [t("counts"), t(view.stats?.approximate ? "counts.estimated" : "counts.exact")],
      [t("filter"), "topic" in view && filterView(view.config.filter)],
      [t("deliversTo"), "topic" in view && view.config.deliver_to && link(view.config.deliver_to)],
      [t("setting.dead_letter"), view.config.dead_letter && link(view.config.dead_letter)],
      [t("linkedFrom"), links && html`<div class="named">${links}</div>`],
      [t("myRights"), "my_rights" in view && rightBadges(view.my_rights)],
      [t("setting.replicas"), copies && html`<div class="named">${copies}</div>`],
    ]))}`;
}

/** @param {Source} source */
function queueSettingsTab(source) {
  const { view, queue, calls, may } = source;
  const change = may("manage") && calls.change;
  const remove = "topic" in view ? () => deleteSubscription(view.topic, view.name) : () => deleteQueue(view.name);
  // Whoever sees a subscription has made it or owns its topic, and may delete it.
  const mayRemove = !queue || isOwner(view);
  return html`${settingsCard(queue ? QUEUE_SETTINGS : SUBSCRIPTION_SETTINGS, view, change)}
    ${dangerCard([
      may("manage") && !linkOf(view) && [t("purge.lead"), button(t("purge"), () => purge(source), "danger")],
      mayRemove && [
        t(queue ? "queue.deleteLead" : "subscription.deleteText"),
        button(t(queue ? "queue.delete" : "subscription.delete"), remove, "danger"),
      ],
    ])}`;
}

/** Only the list knows that a queue holds the dead letters of others. @param {string} name */
async function loadBacklog(name) {
  if (name.includes("/")) return undefined;
  const query = /** @type {const} */ ({ kind: "queue", search: name, sort: "dead_letters", limit: 100 });
  return (await call("get", "/v1/backlogs", { query })).items.find((row) => row.name === name);
}

/** @param {Source} source @param {Backlog | undefined} backlog @param {string | undefined} tab */
function sections(source, backlog, tab) {
  const { name, view, queue, may } = source;
  const { ready = 0, leased = 0, delayed = 0, dead = 0 } = view.stats ?? {};
  const letters = dead + (backlog && backlog.dead_letters > backlog.dead ? ready + leased + delayed : 0);
  return tabs(hrefOf(name), tab, [
    { id: "summary", text: t("summary"), view: () => queueSummaryTab(source, letters) },
    may("browse") && { id: "messages", text: t("messages"), view: () => h(Messages, { source }) },
    may("browse") && { id: "consumers", text: t("consumers"), count: leased, view: () => h(Consumers, { source }) },
    (may("browse") || may("manage")) && !linkOf(view) &&
      { id: "dead", text: t("nav.dead"), count: letters, view: () => h(DeadLetters, { source, letters }) },
    { id: "settings", text: t("settings"), view: () => queueSettingsTab(source) },
    queue !== undefined && isOwner(view) &&
      { id: "access", text: t("access"), view: () => h(Grants, { kind: "queue", name, owner: view.owner }) },
  ]);
}

/** @param {{name: string, tab?: string}} page `name` is `queue`, or `topic/subscription`. */
export function QueuePage({ name, tab }) {
  const loaded = useLoad(() => loadSource(name), []);
  const backlog = useLoad(() => loadBacklog(name), [], 3);
  const [first = "", subscription] = name.split("/");
  /** @type {[string, string][]} */
  const trail = subscription
    ? [[t("nav.topics"), "#/topics"], [first, `#/topics/${first}`]]
    : [[t("nav.queues"), "#/queues"]];
  const isGone = /not-found|forbidden|not-owner/.test(codeOf(loaded.error) ?? "");
  const source = isGone ? undefined : loaded.data;
  const paused = Boolean(source?.view.config.paused);
  return html`${heading({
    title: subscription ?? first,
    trail,
    badges: paused && badge(t("paused"), "warn"),
    actions: source && [
      source.may("manage") && button(t(paused ? "resume" : "pause"), () => setPaused(source, !paused)),
      source.may("manage") && source.may("receive") && source.queue && button(t("move.all"), () => move(name)),
      source.may("send") && button(t("send"), () => send("queue", name), "primary"),
    ],
  })}
  ${isGone ? failure(loaded.error) : shown(loaded, (source) => sections(source, backlog.data, tab))}`;
}
