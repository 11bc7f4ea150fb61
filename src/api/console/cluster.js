// The nodes, and orders that change which of them keep copies.
import { call, Refusal } from "./api.js";
import { ask, field, tick } from "./forms.js";
import { h, html, useState } from "./lib.js";
import { actionColumn, badge, button, card, count, facts, failure, heading, note, shown, table } from "./parts.js";
import { when } from "./parts.js";
import { isAdmin, state, useLoad } from "./state.js";
import { named, number, t } from "./text.js";
/** @import { ClusterView, LayoutChange, LayoutChangeKind, LayoutView, MemberView } from "tertulia-api" */

/** People know a node by its address. @param {MemberView} member */
export const nameOf = (member) => member.address || member.node;

/** @param {ClusterView} cluster */
export const byName = (cluster) => cluster.members.toSorted((one, other) => nameOf(one).localeCompare(nameOf(other)));

/** @param {string} node */
const nameOfId = (node) => state.cluster?.members.find((member) => member.node === node)?.address || node;

/** @param {MemberView} member @param {boolean} [resting] */
export function nodeBadges({ state: status, role, disk, damaged, streams_to_copy: toCopy, ...member }, resting) {
  // What a node that is down last said of itself is not shown.
  const isUp = status !== "dead";
  return html`<div class="named">
    ${badge(named("node", status), status === "alive" ? "good" : isUp ? "warn" : "bad")}
    ${role !== "member" && badge(named("role", role), "info")}
    ${resting && badge(t("resting"), "info")}
    ${isUp && toCopy ? badge(t("copying", { n: toCopy }), "info") : null}
    ${isUp && disk && disk !== "ok" && badge(named("disk", disk), disk === "full" ? "bad" : "warn")}
    ${isUp && damaged && badge(t("damaged"), "bad")}
    ${isUp && member.clock_ahead_seconds ? badge(t("clockOff"), "warn") : null}
  </div>`;
}

/** @param {LayoutChange} change */
const atRisk = ({ at_risk_count: n, at_risk: names }) => n > 0 && note("warn", html`
  <strong>${t("change.atRisk", { n })}</strong><p>${names.slice(0, 10).join(", ")}${n > 10 && " …"}</p>`);

/**
 * The fields of an order, and what the node says that it would do.
 * @param {{kind: LayoutChangeKind, member: MemberView, newcomers: MemberView[], layout: LayoutView}} order
 */
function OrderFields({ kind, member, newcomers, layout }) {
  const { node } = member;
  const before = layout.members.find((place) => place.node === node)?.weight ?? 1;
  const [newNode, setNewNode] = useState(kind === "replace" ? newcomers[0]?.node : undefined);
  const [weight, setWeight] = useState(kind === "weights" ? before : undefined);
  const { data, error } = useLoad(() => call("post", "/v1/cluster/layout/changes", {
    body: { kind, node, new_node: newNode, weight, dry_run: true },
  }), [newNode, weight], Infinity);
  const percent = Math.ceil((100 * (data?.slots_total ?? 0)) / layout.slots);
  const isRisky = error instanceof Refusal && error.problem.code === "would-lose-data";
  const weights = Array.from({ length: 16 }, (_, at) => String(at + 1));
  function outlook() {
    if (isRisky || (error instanceof Refusal && error.problem.code === "validation")) {
      const sentence = t(isRisky ? "problem.would-lose-data" : "change.impossible");
      return note("warn", html`<strong>${sentence}</strong><p lang="en">${error.message}</p>`);
    }
    if (error || !data) return failure(error) ?? html`<p class="muted">${t("loading")}</p>`;
    const text = percent ? t("change.slots", { percent }) : t("change.noSlots");
    return [note("info", html`<strong>${t("change.trial")}</strong><p>${text}</p>`), atRisk(data)];
  }
  return html`
    ${kind === "replace" && field("new_node", t("change.newNode"), {
      options: newcomers.map((other) => [other.node, `${nameOf(other)} (${other.node})`]),
      input: { onChange: (event) => setNewNode(event.currentTarget.value) },
    })}
    ${kind === "weights" && field("weight", t("weight"), {
      value: String(before),
      options: weights.map((value) => [value, value]),
      input: { onChange: (event) => setWeight(Number(event.currentTarget.value)) },
    })}
    <div class="stack" role="status">${outlook()}</div>
    ${(isRisky || (member.state !== "alive" && Boolean(data?.at_risk_count))) &&
      tick("accept_loss", t("change.acceptLoss"))}`;
}

/**
 * @param {LayoutChangeKind} kind @param {MemberView} member
 * @param {MemberView[]} newcomers @param {LayoutView} layout
 */
const order = (kind, member, newcomers, layout) => ask({
  title: t(`orderTitle.${kind}`, { name: nameOf(member) }),
  text: t(`orderText.${kind}`),
  fields: h(OrderFields, { kind, member, newcomers, layout }),
  confirm: t(`order.${kind}`),
  danger: kind === "remove",
  async run(values) {
    const more = { new_node: values.optional("new_node"), weight: values.number("weight") };
    const body = { kind, node: member.node, ...more, accept_loss: values.has("accept_loss") };
    const { phase } = await call("post", "/v1/cluster/layout/changes", { body });
    return t(phase === "done" ? "change.done" : "change.begun");
  },
});

/**
 * The orders that make sense for a node.
 * @param {MemberView} member @param {ClusterView} cluster @param {LayoutView} layout
 */
function orders(member, cluster, layout) {
  const newcomers = cluster.members.filter(({ role, state }) => role === "gateway" && state === "alive");
  const place = layout.members.find(({ node }) => node === member.node);
  const { role } = member;
  const [isUp, isDown] = [member.state === "alive", member.state === "dead"];
  const [isMember, hasOthers] = [role === "member", layout.members.length > 1];
  /** @type {(LayoutChangeKind | false)[]} */
  const kinds = [
    (role === "gateway" || role === "draining") && isUp && "join",
    isMember && isUp && hasOthers && "weights",
    isMember && isDown && !place?.resting && "rest",
    isMember && newcomers.length > 0 && "replace",
    (isMember || role === "joining") && isUp && hasOthers && "drain",
    role !== "gateway" && isDown && "remove",
  ];
  return kinds.filter((kind) => kind !== false).map((kind) => {
    const style = kind === "remove" ? "small danger" : "small";
    return button(t(`order.${kind}`), () => order(kind, member, newcomers, layout), style, nameOf(member));
  });
}

/** @param {LayoutChange} change */
const progress = (change) => card(
  { title: t("change.running"), lead: `${t(`order.${change.kind}`)}: ${nameOfId(change.node)}` },
  html`<div class="stack padded">
    <progress aria-label=${t("change.running")} max=${change.slots_total || 1} value=${change.slots_done} />
    <p><strong>${named("phase", change.phase)}</strong>${" "}
      ${t("change.progress", { done: change.slots_done, total: change.slots_total })}</p>
    ${change.waiting_for.length > 0 && note("info", html`<strong>${t("change.waiting")}</strong>
      ${change.waiting_for.map((text) => html`<p lang="en">${text}</p>`)}`)}
    ${atRisk(change)}
  </div>`);

/** @param {MemberView} member */
const scrubState = ({ scrubbed_at: at, scrub_remaining: n }) => html`
  ${at ? when(at) : html`<span class="muted">–</span>`}
  ${n > 0 && html`<p class="hint">${t("scrubbing", { n })}</p>`}`;

/** @param {ClusterView} cluster @param {LayoutView | undefined} layout */
function members(cluster, layout) {
  const place = (/** @type {MemberView} */ member) => layout?.members.find(({ node }) => node === member.node);
  return card({ title: t("nodes"), lead: layout && t("nodes.lead") }, html`<div class="members">
    ${table(t("nodes"), byName(cluster), (member) => member.node, [
      { head: t("node"), cell: (member) => html`<strong>${nameOf(member)}</strong>
        <p class="hint"><code>${member.node}</code>${member.node === cluster.node && ` · ${t("thisNode")}`}</p>` },
      { head: t("state"), cell: (member) => nodeBadges(member, place(member)?.resting) },
      { head: t("zone"), style: "wide", cell: (member) => member.zone || html`<span class="muted">–</span>` },
      { head: t("version"), style: "widest", cell: (member) => member.version },
      { head: t("streams"), style: "wide number", cell: (member) => count(member.streams) },
      { head: t("behind"), style: "wide number", cell: (member) => count(member.under_replicated, "alarm") },
      { head: t("scrubbed"), style: "widest", cell: scrubState },
      layout !== undefined && { head: t("weight"), style: "widest number", cell: (member) => place(member)?.weight },
      layout !== undefined && actionColumn((member) => orders(member, cluster, layout)),
    ])}</div>`);
}

function Workers() {
  const loaded = useLoad(() => call("get", "/v1/cluster/workers", {}), [], 5);
  return card({ title: t("workers"), lead: t("workers.lead") }, shown(loaded, ({ items }) =>
    table(t("workers"), items, (worker) => worker.name, [
      { head: t("name"), cell: ({ name, state, last_error: error }) => html`<span lang="en">${name}</span>
        ${state === "failing" && html`<p class="hint" lang="en">${error}</p>`}` },
      { head: t("state"), cell: ({ state }) => badge(named("worker", state), state === "failing" ? "warn" : "plain") },
      { head: t("workers.backlog"), style: "number", cell: (worker) => count(worker.backlog) },
      { head: t("workers.last"), style: "wide number", cell: ({ last_run_at: at }) => (at ? when(at) : "–") },
    ])));
}

export function ClusterPage() {
  const loaded = useLoad(async () => {
    const [cluster, layout] = await Promise.all([
      call("get", "/v1/cluster", {}),
      isAdmin() ? call("get", "/v1/cluster/layout", {}) : undefined,
    ]);
    return { cluster, layout };
  }, []);
  return html`${heading({ title: t("nav.cluster"), lead: t("cluster.lead") })}
    ${shown(loaded, ({ cluster, layout }) => html`
      ${cluster.problems.length > 0 && note("warn", html`<strong>${t("cluster.problems")}</strong>
        ${cluster.problems.map((problem) => html`<p lang="en">${problem}</p>`)}`)}
      ${layout?.change && progress(layout.change)}
      ${members(cluster, layout)}
      ${card({ title: t("details") }, facts([
        [t("id"), html`<code>${cluster.cluster_id}</code>`],
        [t("version"), cluster.version],
        [t("cluster.layout"), number(cluster.layout_version)],
        [t("setting.replicas"), layout?.replicas],
      ]))}
      ${layout && h(Workers, {})}`)}`;
}
