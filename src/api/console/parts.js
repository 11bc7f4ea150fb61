// Small pieces that all pages are made of.
import { Refusal } from "./api.js";
import { html, useState } from "./lib.js";
import { moment, named, number, relative, t } from "./text.js";
/** @import { View } from "./lib.js" */
/** @import { Loaded } from "./state.js" */
/** @typedef {"good" | "warn" | "bad" | "info" | "plain"} Tone */

const ICONS = {
  overview: "M3 12h4l3-8 4 16 3-8h4",
  queues: "M4 6h16M4 12h16M4 18h10",
  topics: "M3 12h18M9 12c4 0 3-7 8-7h4M9 12c4 0 3 7 8 7h4",
  dead: "M9 14 4 9l5-5M4 9h10a6 6 0 0 1 0 12h-3",
  people: "M12 12a4 4 0 1 0 0-8 4 4 0 0 0 0 8M4 21c0-4 3-6 8-6s8 2 8 6",
  cluster: "M4 4h16v6H4zM4 14h16v6H4zM8 7h.01M8 17h.01",
  good: "M12 21a9 9 0 1 0 0-18 9 9 0 0 0 0 18M8 12l3 3 5-6",
  warn: "M12 4 2.5 20h19zM12 10v4M12 17h.01",
  bad: "M12 21a9 9 0 1 0 0-18 9 9 0 0 0 0 18M12 7v6M12 16.5h.01",
  info: "M12 21a9 9 0 1 0 0-18 9 9 0 0 0 0 18M12 11v6M12 7.5h.01",
  plain: "M3 13h5l2 3h4l2-3h5M3 13l3-8h12l3 8v6H3z",
  close: "M6 6l12 12M18 6 6 18",
};

/** @param {keyof typeof ICONS} name */
export const icon = (name) => html`<svg class="icon" viewBox="0 0 24 24" aria-hidden="true">
  <path d=${ICONS[name]} /></svg>`;

/** @param {string} text @param {Tone} tone */
export const badge = (text, tone = "plain") => html`<span class="badge ${tone}">${text}</span>`;

/** @param {string} text @param {() => unknown} run @param {string} style @param {string} [subject] */
export const button = (text, run, style = "", subject) => html`<button type="button" class=${style}
  aria-label=${subject && `${text}: ${subject}`} onClick=${() => run()}>${text}</button>`;

/** @param {string} time */
export const when = (time) => html`<time datetime=${time} title=${moment(time)}>${relative(time)}</time>`;

/** A number in a table. Zero is pale, so that the others stand out. @param {number} value @param {string} style */
export const count = (value, style = "", format = number) =>
  html`<span class=${value ? style : "muted"}>${format(value)}</span>`;

/** @param {string} title @param {string} text @param {View} [action] */
export const empty = (title, text, action) => html`<div class="empty">
  ${icon("plain")}<strong>${title}</strong><p>${text}</p>${action}</div>`;

/** @param {Tone} tone @param {View} content @param {View} [action] */
export const note = (tone, content, action) => html`<div class="note ${tone}">
  ${icon(tone)}<div>${content}</div>${action}</div>`;

/** Why something failed: our sentence, and beneath it the broker's own words. @param {unknown} error */
export function failure(error) {
  if (!error) return null;
  if (!(error instanceof Refusal)) {
    return html`<div role="alert">${note("bad", error instanceof Error ? error.message : String(error))}</div>`;
  }
  const { code, detail, errors = [], outcome } = error.problem;
  const sentence = named("problem", code, t("refused"));
  const faults = errors.filter(({ message }) => !detail?.includes(message));
  // For these the broker only repeats the sentence, or names a parameter for which the dialog has a choice.
  const isSaid = ["not-empty", "still-owns", "message-not-found"].includes(code) ||
    `${detail}.`.toLowerCase() === sentence.toLowerCase();
  return html`<div role="alert">${note("bad", html`
    <strong>${sentence}</strong>
    ${outcome === "unknown" && html`<p>${t("outcomeUnknown")}</p>`}
    ${detail && !isSaid && html`<p lang="en">${detail}</p>`}
    ${faults.map(({ field, message }) => html`<p lang="en"><code>${field}</code> ${message}</p>`)}`)}</div>`;
}

/**
 * Shows data once they are there. If a later load fails, the former data stay below the reason.
 * @template T
 * @param {Loaded<T>} loaded @param {(data: T) => View} show
 */
export function shown({ data, error }, show) {
  const waiting = !error && html`<p class="loading">${t("loading")}</p>`;
  return html`${failure(error)}${data === undefined ? waiting : show(data)}`;
}

/**
 * The top of a page.
 * @param {{title: string, lead?: View, badges?: View, trail?: [string, string][], actions?: View}} page
 */
export function heading({ title, lead, badges, trail, actions }) {
  document.title = `${title} · Tertulia`;
  return html`<header class="heading">
    <div>
      ${trail && html`<nav class="trail" aria-label=${t("trail")}>
        ${trail.map(([text, href]) => html`<a href=${href}>${text}</a>`)}</nav>`}
      <div class="title"><h1>${title}</h1>${badges}</div>
      ${lead && html`<p class="muted">${lead}</p>`}
    </div>
    ${actions && html`<div class="actions">${actions}</div>`}
  </header>`;
}

/** @param {{title: string, lead?: View, actions?: View}} head @param {View} content */
export const card = ({ title, lead, actions }, content) => html`<section class="card">
  <header>
    <div><h2>${title}</h2>${lead && html`<p class="muted">${lead}</p>`}</div>
    ${actions && html`<div class="actions">${actions}</div>`}
  </header>
  ${content}
</section>`;

/** @typedef {{id: string, text: string, count?: number, view: () => View}} Tab */

/**
 * The parts of a page, each with an address of its own. The first is the default.
 * @param {string} base @param {string | undefined} chosen @param {(Tab | false)[]} offered
 */
export function tabs(base, chosen, offered) {
  const all = offered.filter((tab) => tab !== false);
  const current = all.find(({ id }) => id === chosen) ?? all[0];
  return html`<nav class="tabs" aria-label=${t("sections")}>
      ${all.map((tab) => html`<a key=${tab.id} href="${base}/${tab.id}" aria-current=${tab === current && "page"}>
        ${tab.text}${tab.count ? html` <span class="badge plain">${number(tab.count)}</span>` : null}</a>`)}
    </nav>
    <div class="stack" key=${current?.id}>${current?.view()}</div>`;
}

/**
 * `style` may have `number`, `fit`, `wide` (not on a telephone) and `widest` (only on a large screen).
 * @template T
 * @typedef {{head: View, cell: (row: T) => View, style?: string, sorted?: "ascending" | "descending"}} Column
 */

/**
 * @template T
 * @param {string} label @param {T[]} rows @param {(row: T) => string} key @param {(Column<T> | false)[]} offered
 */
export function table(label, rows, key, offered) {
  const columns = offered.filter((column) => column !== false);
  return html`<table aria-label=${label}>
    <thead><tr>${columns.map(({ head, style, sorted }) =>
      html`<th scope="col" class=${style} aria-sort=${sorted}>${head}</th>`)}</tr></thead>
    <tbody>${rows.map((row) => html`<tr key=${key(row)}>
      ${columns.map(({ cell, style }) => html`<td class=${style}>${cell(row)}</td>`)}</tr>`)}</tbody>
  </table>`;
}

/** Text for screen readers alone. @param {string} text */
export const unseen = (text) => html`<span class="unseen">${text}</span>`;

/** @template T @param {(row: T) => View} buttons @returns {Column<T>} */
export const actionColumn = (buttons) => ({
  head: unseen(t("actions")),
  cell: (row) => html`<div class="actions">${buttons(row)}</div>`,
  style: "end",
});

/** Names and their values; what has no value is left out. @param {[string, View][]} pairs */
export const facts = (pairs) => html`<dl class="facts">${pairs
  .filter(([, value]) => value || value === 0)
  .map(([name, value]) => html`<div><dt>${name}</dt><dd>${value}</dd></div>`)}</dl>`;

/** Pages of a list. It begins anew when `subject` changes. @param {string} subject */
export function usePages(subject) {
  const [at, setAt] = useState({ subject, cursors: /** @type {string[]} */ ([]) });
  const cursors = at.subject === subject ? at.cursors : [];
  /** @param {string} text @param {string[] | false} to */
  const step = (text, to) => html`<button type="button" class="small" aria-disabled=${!to}
    onClick=${() => to && setAt({ subject, cursors: to })}>${text}</button>`;
  return {
    cursor: cursors.at(-1),
    index: cursors.length,
    /** @param {string | undefined} next @param {View} [summary] */
    footer(next, summary) {
      const steps = (next || cursors.length > 0) && html`<div class="actions">
        ${step(t("previous"), cursors.length > 0 && cursors.slice(0, -1))}
        ${step(t("next"), next !== undefined && [...cursors, next])}</div>`;
      return (steps || summary) && html`<footer><p class="muted">${summary}</p>${steps}</footer>`;
    },
  };
}

/** Rows that the user has ticked. Those that are not listed any more do not count. @param {string[]} listed */
export function useChoice(listed) {
  const [ticked, setTicked] = useState(/** @type {Set<string>} */ (new Set()));
  /** @param {string} label @param {string[]} ids */
  function box(label, ids) {
    const all = ids.length > 0 && ids.every((id) => ticked.has(id));
    const toggled = () => new Set(all ? [...ticked].filter((id) => !ids.includes(id)) : [...ticked, ...ids]);
    return html`<input type="checkbox" aria-label=${label} checked=${all}
      indeterminate=${!all && ids.some((id) => ticked.has(id))} onChange=${() => setTicked(toggled())} />`;
  }
  return {
    ids: listed.filter((id) => ticked.has(id)),
    /** @param {{id: string}[]} rows @returns {Column<{id: string}>} */
    column: (rows) => ({
      head: html`${unseen(t("choice"))}${box(t("chooseAll"), rows.map(({ id }) => id))}`,
      cell: ({ id }) => box(t("choose", { id }), [id]),
      style: "fit",
    }),
  };
}
