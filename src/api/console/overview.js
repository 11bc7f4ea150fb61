// The overview page: issues that need attention, totals and nodes.
import { call } from "./api.js";
import { Charts, statTiles } from "./charts.js";
import { membersByName, nodeBadges, nodeName } from "./cluster.js";
import { card, emptyState, icon, note, pageHeader, table, whenLoaded } from "./components.js";
import { h, html } from "./lib.js";
import { deadLetterCount, sourceHref, STUCK_SECONDS } from "./source.js";
import { state, useLoad } from "./state.js";
import { formatStatsAge, statsColumns } from "./stats.js";
import { formatDuration, t } from "./text.js";
/** @import { ClusterView, MemberView, ResourceStats } from "tertulia-api" */
/** @typedef {{tone: "bad" | "warn" | "info", title: string, remedy: string, href: string, link: string}} Issue */

/** Maximum number of issues listed per kind. A link leads to the rest. */
const MAX_LISTED_ISSUES = 3;
/** Number of rows scanned for stuck messages, and number of rows in the backlog table. */
const [STUCK_SCAN_ROWS, BACKLOG_ROWS] = [50, 5];

/**
 * @param {MemberView} member
 * @returns {Issue[]}
 */
function nodeIssues(member) {
  const { state: status, disk, clock_offset_seconds: offset, replicas_pending: pending } = member;
  /**
   * @param {"down" | "suspect" | "diskFull" | "diskLow" | "corrupt" | "clockAhead" | "clockBehind" | "lagging"
   *   | "replicating" | "changing" | "nonMember"} kind
   * @param {Issue["tone"]} tone
   * @param {number} n
   */
  const issue = (kind, tone, n = 0) => ({
    tone,
    title: t(`issue.${kind}`, { name: nodeName(member), n, span: formatDuration(Math.abs(offset)) }),
    remedy: t(`remedy.${kind}`),
    href: "#/cluster",
    link: t("open.cluster"),
  });
  if (member.role === "non_member") return status === "alive" ? [issue("nonMember", "info")] : [];
  if (status === "dead") return [issue("down", "bad")];
  return [
    status === "suspect" && issue("suspect", "warn"),
    disk === "full" && issue("diskFull", "bad"),
    disk === "low" && issue("diskLow", "warn"),
    member.corrupt && issue("corrupt", "bad"),
    offset !== 0 && issue(offset > 0 ? "clockAhead" : "clockBehind", "warn"),
    pending > 0 && issue("replicating", "info", pending),
    !pending && member.role !== "member" && issue("changing", "info"),
    status === "alive" && !pending && member.under_replicated > 0 && issue("lagging", "warn", member.under_replicated),
  ].filter((found) => found !== false);
}

/**
 * @param {ClusterView | undefined} cluster
 * @returns {Issue[]}
 */
function clusterIssues(cluster) {
  const found = cluster?.members.flatMap(nodeIssues) ?? [];
  if (!cluster || cluster.healthy || found.length > 0) return found;
  // The node reports a problem that no member field explains. The cluster page shows its description.
  const [title, remedy, link] = [t("issue.other"), t("remedy.other"), t("open.cluster")];
  return [{ tone: "info", title, remedy, href: "#/cluster", link }];
}

/**
 * @param {ResourceStats[]} oldest
 * @param {ResourceStats[]} mostDead
 * @returns {Issue[]}
 */
function backlogIssues(oldest, mostDead) {
  const waiting = oldest.filter((row) => row.ready > 0 && !row.is_dead_letter_queue)
    .filter((row) => row.paused || row.oldest_age_seconds >= STUCK_SECONDS);
  const dead = mostDead.filter((row) => deadLetterCount(row) > 0);
  /**
   * @param {ResourceStats} row
   * @returns {Issue}
   */
  function stuckIssue(row) {
    const kind = row.paused ? "paused" : row.leased || row.consumers_waiting || row.out_per_second ? "slow" : "idle";
    const title = t(`issue.${kind}`, { name: row.name, n: row.ready, span: formatDuration(row.oldest_age_seconds) });
    const href = sourceHref(row.name) + (kind === "slow" ? "/consumers" : "");
    return { tone: "warn", title, remedy: t(`remedy.${kind}`), href, link: t("open") };
  }
  /**
   * @param {ResourceStats} row
   * @returns {Issue}
   */
  const deadLetterIssue = (row) => ({
    tone: "warn",
    title: t("issue.deadLetters", { name: row.name, n: deadLetterCount(row) }),
    remedy: t("remedy.deadLetters"),
    href: `${sourceHref(row.name)}/dead`,
    link: t("dead.review"),
  });
  /**
   * @param {ResourceStats[]} rows
   * @param {"moreWaiting" | "moreDeadLetters"} kind
   * @param {string} href
   * @returns {Issue[]}
   */
  const overflowIssue = (rows, kind, href) =>
    (rows.length > MAX_LISTED_ISSUES
      ? [{ tone: "info", title: t(`issue.${kind}`), remedy: "", href, link: t("showAll") }]
      : []);
  return [
    ...waiting.slice(0, MAX_LISTED_ISSUES).map(stuckIssue),
    ...dead.slice(0, MAX_LISTED_ISSUES).map(deadLetterIssue),
    ...overflowIssue(waiting, "moreWaiting", "#/queues?sort=oldest_age"),
    ...overflowIssue(dead, "moreDeadLetters", "#/dead"),
  ];
}

/**
 * Lists issues, most severe first.
 * @param {Issue[]} issues
 */
function issuesCard(issues) {
  if (issues.length === 0) return note("good", html`<strong>${t("noIssues")}</strong><p>${t("noIssues.text")}</p>`);
  const ordered = ["bad", "warn", "info"].flatMap((tone) => issues.filter((issue) => issue.tone === tone));
  return card({ title: t("attention") }, html`<ul class="rows issues">
    ${ordered.map(({ tone, title, remedy, href, link }, index) => html`<li key=${href + index} class=${tone}>
      ${icon(tone)}<div><strong>${title}</strong><p class="muted">${remedy}</p></div>
      <a class="button small" href=${href} aria-label="${link}: ${title}">${link}</a></li>`)}</ul>`);
}

/** @param {ClusterView} cluster */
const nodesCard = (cluster) => card({ title: t("nodes") }, html`<ul class="rows">
  ${membersByName(cluster).map((member) => html`<li key=${member.node}>
    <div>${nodeName(member)}${member.zone && html`<p class="hint">${t("zone")} ${member.zone}</p>`}</div>
    ${nodeBadges(member)}</li>`)}</ul>`);

/**
 * @param {"oldest_age" | "dead_letters" | "ready"} sort
 * @param {number} limit
 */
const fetchTopStats = (sort, limit) => call("get", "/v1/stats", { query: { sort, limit } });

/** @param {ResourceStats[]} rows Sorted by ready messages, descending. */
function largestBacklogsCard(rows) {
  const columns = statsColumns().filter(({ style }) => !style?.includes("widest")).slice(0, 5);
  const showAllLink = html`<a href="#/queues?sort=ready">${t("showAll")}</a>`;
  const queuesLink = html`<a href="#/queues">${t("open.queues")}</a>`;
  const waiting = rows.filter((row) => row.ready > 0);
  const placeholder = rows[0]
    ? emptyState(t("largestBacklogs.none"), t("largestBacklogs.noneText"))
    : emptyState(t("queue.none"), t("queue.noneText"), queuesLink);
  return card({ title: t("largestBacklogs"), actions: rows[0] && showAllLink },
    waiting.length ? table(t("largestBacklogs"), waiting, (row) => row.name, columns) : placeholder);
}

const loadOverviewStats = () => Promise.all([
  fetchTopStats("oldest_age", STUCK_SCAN_ROWS),
  fetchTopStats("dead_letters", MAX_LISTED_ISSUES + 1),
  fetchTopStats("ready", BACKLOG_ROWS),
]);

export function OverviewPage() {
  const loaded = useLoad(loadOverviewStats, []);
  const { cluster, totals } = state;
  const [oldest, , largest] = loaded.data ?? [];
  return html`${pageHeader({ title: t("nav.overview"), lead: oldest?.items[0] && formatStatsAge(oldest.stats_age_ms) })}
    ${whenLoaded(loaded, ([oldest, mostDead]) => {
      const issues = [...clusterIssues(cluster), ...backlogIssues(oldest.items, mostDead.items)];
      // Report "no issues" only while the cluster state is live.
      return (issues.length > 0 || (cluster && state.connection === "live")) && issuesCard(issues);
    })}
    ${statTiles(totals)}
    ${h(Charts, null)}
    <div class="split">
      ${largest && largestBacklogsCard(largest.items)}
      ${cluster && nodesCard(cluster)}
    </div>`;
}
