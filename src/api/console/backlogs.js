// The tables of queues, topics and dead letters. The node searches, sorts and pages, so their size does not matter.
import { call } from "./api.js";
import { ask, nameField } from "./forms.js";
import { html, useEffect, useState } from "./lib.js";
import { badge, button, count, empty, heading, shown, table, usePages } from "./parts.js";
import { QUEUE_SETTINGS, readSettings, settingsFields, TOPIC_SETTINGS } from "./settings.js";
import { hrefOf } from "./source.js";
import { route, setQuery, state, useLoad } from "./state.js";
import { bytes, rate, span, t } from "./text.js";
/** @import { Backlog } from "tertulia-api" */
/** @import { Column } from "./parts.js" */

const PAGE = 50;
const SORTS = /** @type {const} */ (["name", "ready", "leased", "delayed", "dead", "oldest_age", "bytes"]);
/** @typedef {(typeof SORTS)[number]} Sort */

/** @param {Backlog} row */
const nameCell = (row) => html`<div class="named">
  <a href=${row.kind === "topic" ? `#/topics/${row.name}` : hrefOf(row.name)}>${row.name}</a>
  ${row.dead_letters > row.dead && badge(t("nav.dead"), "bad")}
  ${row.paused && badge(t("paused"), "warn")}${row.replicas_behind > 0 && badge(t("copiesBehind"), "warn")}</div>`;

/** The columns of counts. With `sort` their heads sort the table. @param {Sort} [sort] @returns {Column<Backlog>[]} */
export function backlogColumns(sort) {
  const uncounted = () => html`<span class="muted" title=${t("uncounted")}>–</span>`;
  /**
   * @param {Sort | undefined} by @param {string} text @param {string} style @param {Column<Backlog>["cell"]} cell
   * @returns {Column<Backlog>}
   */
  const column = (by, text, style, cell) => ({
    head: sort && by ? button(text, () => setQuery({ sort: by }), "sort") : text,
    sorted: sort && sort === by ? (by === "name" ? "ascending" : "descending") : undefined,
    // The column that sorts is always in sight.
    style: sort && sort === by ? style.replace(/wide\w*/, "") : style,
    cell: (row) => (by === "name" || row.age_ms !== undefined ? cell(row) : uncounted()),
  });
  return [
    column("name", t("name"), "", nameCell),
    column("ready", t("measure.ready"), "number", (row) => count(row.ready)),
    column("leased", t("measure.leased"), "number wide", (row) => count(row.leased)),
    column("delayed", t("measure.delayed"), "number widest", (row) => count(row.delayed)),
    column("dead", t("measure.dead"), "number", (row) => count(row.dead, "alarm")),
    column("oldest_age", t("measure.oldest_age_seconds"), "number wide", ({ oldest_age_seconds: age }) =>
      count(age, "", () => (age ? span(age) : "–"))),
    column(undefined, t("inPerSecond"), "number widest", (row) => count(row.in_per_second, "", rate)),
    column(undefined, t("outPerSecond"), "number widest", (row) => count(row.out_per_second, "", rate)),
    column("bytes", t("measure.bytes"), "number wide", (row) => count(row.bytes, "", bytes)),
  ];
}

/** How old counts are. Without a connection that is not known. @param {number} ms */
export const countedAgo = (ms) =>
  state.connection !== "lost" && t("countedAgo", { span: span(Math.max(1, ms / 1000)) });

/** @param {"queue" | "topic"} kind */
function create(kind) {
  const settings = kind === "queue" ? QUEUE_SETTINGS : TOPIC_SETTINGS;
  ask({
    title: t(`${kind}.new`),
    wide: true,
    fields: html`${nameField("name", t("name"))}
      <details><summary>${t("settings")}</summary>${settingsFields(settings)}</details>`,
    confirm: t("create"),
    async run(values) {
      const name = values.text("name");
      if (kind === "queue") {
        await call("put", "/v1/queues/{queue}", { path: { queue: name }, body: readSettings(QUEUE_SETTINGS, values) });
      } else {
        await call("put", "/v1/topics/{topic}", { path: { topic: name }, body: readSettings(TOPIC_SETTINGS, values) });
      }
      location.hash = `#/${kind}s/${name}`;
      return t("readyForUse", { name });
    },
  });
}

/** The field that searches, and what it holds once the typing rests. @param {string} label */
export function useSearch(label) {
  const typed = route().query.get("search") ?? "";
  const [search, setSearch] = useState(typed);
  useEffect(() => {
    const timer = setTimeout(() => setSearch(typed), 150);
    return () => clearTimeout(timer);
  }, [typed]);
  const input = html`<input type="search" aria-label=${label} placeholder=${label} value=${typed} maxlength="128"
    onInput=${(event) => setQuery({ search: event.currentTarget.value })} />`;
  // No name has other characters, and the node would refuse them.
  return { input, search: search.trim(), isPossible: /^[\w.-]*$/.test(search.trim()) };
}

/** @param {{kind: "queue" | "topic"}} page */
export function BacklogsPage({ kind }) {
  const sort = SORTS.find((name) => name === route().query.get("sort")) ?? "name";
  const { input, search, isPossible } = useSearch(t(`${kind}.search`));
  const { cursor, index, footer } = usePages(`${sort} ${search}`);
  const loaded = useLoad(async () => ({
    search,
    from: index * PAGE,
    page: isPossible ? await call("get", "/v1/backlogs", { query: { kind, search, sort, cursor, limit: PAGE } }) : null,
  }), [sort, search, cursor]);
  const title = t(`nav.${kind}s`);
  return html`
    ${heading({ title, lead: t(`${kind}.lead`), actions: button(t(`${kind}.new`), () => create(kind), "primary") })}
    <div class="card">
      <div class="toolbar">${input}
        <select class="narrow" aria-label=${t("sortBy")} value=${sort}
          onChange=${(event) => setQuery({ sort: event.currentTarget.value })}>
          ${SORTS.map((by) => html`<option value=${by}>${t(`sort.${by}`)}</option>`)}</select>
        ${loaded.data?.page?.items[0] && html`<p class="muted">${countedAgo(loaded.data.page.age_ms)}</p>`}
      </div>
      ${shown(loaded, ({ page, search, from }) => {
        if (!page?.total_count && search) return empty(t("noMatch"), t("noMatch.text", { search }));
        if (!page?.total_count) return empty(t(`${kind}.none`), t(`${kind}.noneText`));
        const hasGaps = page.items.some((row) => row.age_ms === undefined);
        const range = { from: from + 1, to: from + page.items.length, total: page.total_count };
        return html`${table(title, page.items, (row) => row.name, backlogColumns(sort))}
          ${footer(page.next_cursor, t("range", range) + (hasGaps ? ` · ${t("uncounted.dashes")}` : ""))}`;
      })}
    </div>`;
}

export function DeadLettersPage() {
  const { cursor, footer } = usePages("");
  const loaded = useLoad(
    () => call("get", "/v1/backlogs", { query: { sort: "dead_letters", cursor, limit: PAGE } }), [cursor]);
  return html`${heading({ title: t("nav.dead"), lead: t("dead.lead") })}
    <div class="card">${shown(loaded, ({ items, next_cursor, age_ms }) => {
      const rows = items.filter((row) => row.dead_letters > 0);
      const list = table(t("nav.dead"), rows, (row) => row.name, [
        { head: t("dead.where"), cell: (row) => html`<a href="${hrefOf(row.name)}/dead">${row.name}</a>` },
        { head: t("dead.kind"), style: "wide", cell: (row) =>
          t(row.dead_letters > row.dead ? "dead.collected" : "dead.own") },
        { head: t("owner"), style: "wide", cell: (row) => row.owner },
        { head: t("nav.dead"), style: "number", cell: (row) => count(row.dead_letters, "alarm") },
      ]);
      return html`${rows.length ? list : empty(t("dead.none"), t("dead.noneText"))}
        ${footer(rows.length === items.length ? next_cursor : undefined, rows.length > 0 && countedAgo(age_ms))}`;
    })}</div>`;
}
