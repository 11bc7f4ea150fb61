// The dead letters of a queue or subscription, grouped by why they died.
import { gather } from "./api.js";
import { h, html, useState } from "./lib.js";
import { deleteMessages, preview } from "./message.js";
import { button, empty, note, shown, table, useChoice, when } from "./parts.js";
import { hrefOf } from "./source.js";
import { refresh, useLoad } from "./state.js";
import { named, number, t, unturned } from "./text.js";
import { redrive } from "./transfer.js";
/** @import { BrowsedMessage } from "tertulia-api" */
/** @import { Source } from "./source.js" */

/** Grouping reads messages, so it stops after so many pages of so many. */
const [PAGES, LETTERS_PAGE] = [4, 250];
/** Rows of a group, and groups, that are shown at first. */
const [ROWS, GROUPS] = [5, 20];

/** Those that died here, and those that other queues have put here. @param {Source} source */
async function loadLetters({ calls, queue, may }) {
  if (!may("browse")) return { letters: [], more: false };
  const shared = /** @type {const} */ ({ include: "body", limit: LETTERS_PAGE });
  const own = await gather((cursor) => calls.browse({ ...shared, state: "dead", cursor }), PAGES);
  const collected = queue === undefined ? { items: [], more: false } : await gather(async (cursor) => {
    const page = await calls.browse({ ...shared, cursor });
    const items = page.items.filter((message) => message.dead_letter && message.state !== "dead");
    // A page without letters is that of an ordinary queue, which is not read on.
    return { items, next_cursor: items.length ? page.next_cursor : undefined };
  }, PAGES);
  return { letters: [...collected.items, ...own.items], more: own.more || collected.more };
}

/** The largest group first. @param {BrowsedMessage[]} letters */
function grouped(letters) {
  /** @type {Map<string, BrowsedMessage[]>} */
  const groups = new Map();
  for (const letter of letters) {
    const key = JSON.stringify([letter.dead_letter?.queue, letter.dead_letter?.reason, letter.dead_letter?.detail]);
    groups.set(key, groups.get(key) ?? []).get(key)?.push(letter);
  }
  return [...groups].sort(([, one], [, other]) => other.length - one.length);
}

/** @param {{source: Source, letters: BrowsedMessage[], choice: ReturnType<typeof useChoice>}} group */
function Reason({ source, letters, choice }) {
  const [limit, setLimit] = useState(ROWS);
  const death = letters[0]?.dead_letter;
  const reason = named("death", death?.reason ?? "max_failures");
  const title = unturned(death?.detail || reason);
  const rows = letters.slice(0, limit);
  const ids = letters.map(({ id }) => id);
  const origin = death && death.queue !== source.view.name && death.queue !== source.name &&
    html`${t("dead.origin")} <a href=${hrefOf(death.queue)}>${death.queue}</a>`;
  return html`<section class="card reason">
    <header>
      <div>
        <div class="title"><h2>${title}</h2><span class="badge bad">${number(letters.length)}</span></div>
        <p class="muted">${death?.detail && reason}${death?.detail && origin && " · "}${origin}</p>
      </div>
      ${source.may("manage") && button(t("redrive.group", { n: ids.length }), () => redrive(source, ids), "", title)}
    </header>
    ${table(title, rows, ({ id }) => id, [
      source.may("manage") && choice.column(rows),
      { head: t("body"), style: "grow", cell: (letter) => preview(source, letter) },
      { head: t("sender"), style: "wide fit", cell: (letter) => letter.sender },
      { head: t("dead.died"), style: "number", cell: ({ dead_letter: info }) => info && when(info.died_at) },
    ])}
    ${letters.length > limit && html`<footer>
      <p class="muted">${t("range", { from: 1, to: limit, total: letters.length })}</p>
      ${button(t("showMore"), () => setLimit(limit + 50), "small", title)}</footer>`}
  </section>`;
}

/** @param {{source: Source, letters: number}} tab `letters` is the live count. */
export function DeadLetters({ source, letters: total }) {
  const loaded = useLoad(() => loadLetters(source), [], Infinity);
  const choice = useChoice(loaded.data?.letters.map(({ id }) => id) ?? []);
  const [limit, setLimit] = useState(GROUPS);
  const { queue, view: { config } } = source;
  const n = choice.ids.length;
  return shown(loaded, ({ letters, more }) => {
    const groups = grouped(letters);
    const counts = [t("dead.count", { n: letters.length }), t("dead.reasons", { n: groups.length })];
    const elsewhere = config.dead_letter &&
      html`<a href="${hrefOf(config.dead_letter)}/dead">${t("dead.elsewhere", { name: config.dead_letter })}</a>`;
    return html`
      <div class="toolbar">
        <p>${letters.length > 0 && counts.join(" · ")}</p>
        <div class="actions">
          ${source.may("browse") && button(t("refresh"), refresh)}
          ${n > 0 && queue && button(t("delete.chosen", { n }), () => deleteMessages(queue, choice.ids), "danger")}
          ${n > 0 && button(t("redrive.chosen", { n }), () => redrive(source, choice.ids))}
          ${source.may("manage") && total + letters.length > 0 &&
            button(t("redrive.all"), () => redrive(source), "primary")}
        </div>
      </div>
      ${more && note("info", t("dead.more", { n: letters.length }))}
      ${letters.length === 0 && html`<div class="card">${total > 0
        ? empty(t("dead.count", { n: total }), t(source.may("browse") ? "dead.unlisted" : "dead.hidden"))
        : empty(t("dead.none"), t("dead.noneText"), elsewhere)}</div>`}
      ${groups.slice(0, limit).map(([key, letters]) => h(Reason, { key, source, letters, choice }))}
      ${groups.length > limit && html`<div>${button(t("dead.moreReasons"), () => setLimit(limit + GROUPS))}</div>`}`;
  });
}
