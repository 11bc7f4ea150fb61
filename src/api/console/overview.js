// The first page: what needs attention, the totals, and the nodes.
import { call } from "./api.js";
import { backlogColumns, countedAgo } from "./backlogs.js";
import { byName, nameOf, nodeBadges } from "./cluster.js";
import { Curves, tiles } from "./curves.js";
import { h, html } from "./lib.js";
import { card, empty, heading, icon, note, shown, table } from "./parts.js";
import { hrefOf, STUCK_SECONDS } from "./source.js";
import { state, useLoad } from "./state.js";
import { span, t } from "./text.js";
/** @import { Backlog, ClusterView, MemberView } from "tertulia-api" */
/** @typedef {{tone: "bad" | "warn" | "info", title: string, step: string, href: string, link: string}} Concern */

/** Concerns of one kind that are named; a link leads to the others. */
const NAMED = 3;
/** Rows that are searched for stuck messages, and rows of the table. */
const [OLDEST, DEEPEST] = [50, 5];
/** Copies lag for moments all the time. */
const BEHIND_SECONDS = 30;

/** @param {MemberView} member @returns {Concern[]} */
function nodeConcerns(member) {
  const { state: status, disk, clock_ahead_seconds: ahead, streams_to_copy: toCopy } = member;
  /**
   * @param {"dead" | "suspect" | "full" | "low" | "damaged" | "ahead" | "late" | "behind" | "copying" | "changing"
   *   | "outside"} kind
   * @param {Concern["tone"]} tone @param {number} n
   */
  const concern = (kind, tone, n = 0) => ({
    tone,
    title: t(`concern.${kind}`, { name: nameOf(member), n, span: span(Math.abs(ahead)) }),
    step: t(`step.${kind}`),
    href: "#/cluster",
    link: t("open.cluster"),
  });
  if (member.role === "gateway") return status === "alive" ? [concern("outside", "info")] : [];
  if (status === "dead") return [concern("dead", "bad")];
  return [
    status === "suspect" && concern("suspect", "warn"),
    disk === "full" && concern("full", "bad"),
    disk === "low" && concern("low", "warn"),
    member.damaged && concern("damaged", "bad"),
    ahead !== 0 && concern(ahead > 0 ? "ahead" : "late", "warn"),
    toCopy > 0 && concern("copying", "info", toCopy),
    !toCopy && member.role !== "member" && concern("changing", "info"),
    status === "alive" && !toCopy && member.under_replicated_seconds >= BEHIND_SECONDS &&
      concern("behind", "warn", member.under_replicated),
  ].filter((found) => found !== false);
}

/** @param {ClusterView | undefined} cluster @returns {Concern[]} */
function clusterConcerns(cluster) {
  const found = cluster?.members.flatMap(nodeConcerns) ?? [];
  if (!cluster || cluster.healthy || found.length > 0) return found;
  if (cluster.members.some((member) => member.under_replicated > 0)) return [];
  // The node knows of a problem that no field tells. The page of the cluster has its words.
  const [title, step, link] = [t("concern.other"), t("step.other"), t("open.cluster")];
  return [{ tone: "info", title, step, href: "#/cluster", link }];
}

/** @param {Backlog[]} oldest @param {Backlog[]} deadest @returns {Concern[]} */
function backlogConcerns(oldest, deadest) {
  const waiting = oldest.filter((row) => row.ready > 0 && row.dead_letters === row.dead)
    .filter((row) => row.paused || row.oldest_age_seconds >= STUCK_SECONDS);
  const dead = deadest.filter((row) => row.dead_letters > 0);
  /** @param {Backlog} row @returns {Concern} */
  function stuck(row) {
    const kind = row.paused ? "paused" : row.leased || row.receivers_waiting || row.out_per_second ? "slow" : "idle";
    const title = t(`concern.${kind}`, { name: row.name, n: row.ready, span: span(row.oldest_age_seconds) });
    const href = hrefOf(row.name) + (kind === "slow" ? "/consumers" : "");
    return { tone: "warn", title, step: t(`step.${kind}`), href, link: t("open") };
  }
  /** @param {Backlog} row @returns {Concern} */
  const letters = ({ name, dead_letters: n }) => ({
    tone: "warn",
    title: t("concern.letters", { name, n }),
    step: t("step.letters"),
    href: `${hrefOf(name)}/dead`,
    link: t("dead.review"),
  });
  /** @param {Backlog[]} rows @param {"moreWaiting" | "moreLetters"} kind @param {string} href @returns {Concern[]} */
  const others = (rows, kind, href) =>
    (rows.length > NAMED ? [{ tone: "info", title: t(`concern.${kind}`), step: "", href, link: t("showAll") }] : []);
  return [
    ...waiting.slice(0, NAMED).map(stuck), ...dead.slice(0, NAMED).map(letters),
    ...others(waiting, "moreWaiting", "#/queues?sort=oldest_age"), ...others(dead, "moreLetters", "#/dead"),
  ];
}

/** The gravest first. @param {Concern[]} concerns */
function attention(concerns) {
  if (concerns.length === 0) return note("good", html`<strong>${t("allWell")}</strong><p>${t("allWell.text")}</p>`);
  const ordered = ["bad", "warn", "info"].flatMap((tone) => concerns.filter((concern) => concern.tone === tone));
  return card({ title: t("attention") }, html`<ul class="rows concerns">
    ${ordered.map(({ tone, title, step, href, link }, at) => html`<li key=${href + at} class=${tone}>
      ${icon(tone)}<div><strong>${title}</strong><p class="muted">${step}</p></div>
      <a class="button small" href=${href} aria-label="${link}: ${title}">${link}</a></li>`)}</ul>`);
}

/** @param {ClusterView} cluster */
const nodes = (cluster) => card({ title: t("nodes") }, html`<ul class="rows">
  ${byName(cluster).map((member) => html`<li key=${member.node}>
    <div>${nameOf(member)}${member.zone && html`<p class="hint">${t("zone")} ${member.zone}</p>`}</div>
    ${nodeBadges(member)}</li>`)}</ul>`);

/** @param {"oldest_age" | "dead_letters" | "ready"} sort @param {number} limit */
const firstBy = (sort, limit) => call("get", "/v1/backlogs", { query: { sort, limit } });

/** @param {Backlog[]} rows The deepest first. */
function deepestCard(rows) {
  const columns = backlogColumns().filter(({ style }) => !style?.includes("widest")).slice(0, 5);
  const all = html`<a href="#/queues?sort=ready">${t("showAll")}</a>`;
  const begin = html`<a href="#/queues">${t("open.queues")}</a>`;
  const waiting = rows.filter((row) => row.ready > 0);
  const nothing = rows[0]
    ? empty(t("deepest.none"), t("deepest.noneText"))
    : empty(t("queue.none"), t("queue.noneText"), begin);
  return card({ title: t("deepest"), actions: rows[0] && all },
    waiting.length ? table(t("deepest"), waiting, (row) => row.name, columns) : nothing);
}

const loadLists = () =>
  Promise.all([firstBy("oldest_age", OLDEST), firstBy("dead_letters", NAMED + 1), firstBy("ready", DEEPEST)]);

export function OverviewPage() {
  const loaded = useLoad(loadLists, []);
  const { cluster, totals } = state;
  const [oldest, , deepest] = loaded.data ?? [];
  return html`${heading({ title: t("nav.overview"), lead: oldest?.items[0] && countedAgo(oldest.age_ms) })}
    ${shown(loaded, ([oldest, deadest]) => {
      const concerns = [...clusterConcerns(cluster), ...backlogConcerns(oldest.items, deadest.items)];
      // That all is well is said only of what is seen.
      return (concerns.length > 0 || (cluster && state.connection === "live")) && attention(concerns);
    })}
    ${tiles(totals)}
    ${h(Curves, null)}
    <div class="split">
      ${deepest && deepestCard(deepest.items)}
      ${cluster && nodes(cluster)}
    </div>`;
}
