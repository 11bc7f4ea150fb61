// Looking into a queue or subscription without taking anything: its messages, and who holds them.
import { html, useState } from "./lib.js";
import { deleteMessages, endLease, preview, stateBadge } from "./message.js";
import { actionColumn, button, card, count, empty, facts, shown, table, useChoice, usePages, when } from "./parts.js";
import { refresh, useLoad } from "./state.js";
import { number, t } from "./text.js";
import { move } from "./transfer.js";
/** @import { BrowsedMessage, MessageState } from "tertulia-api" */
/** @import { Source } from "./source.js" */

const MESSAGES_PAGE = 50;
const FILTERS = /** @type {const} */ ([undefined, "ready", "leased", "delayed", "dead"]);

/**
 * A page of messages. It does not refresh by itself: bodies are large, and rows would move under the pointer.
 * @param {Source} source @param {MessageState | undefined} state
 */
function useMessages(source, state) {
  const { cursor, footer } = usePages(state ?? "");
  const load = () => source.calls.browse({ state, cursor, include: "body", limit: MESSAGES_PAGE });
  return { loaded: useLoad(load, [state, cursor], Infinity), footer };
}

/** @param {{source: Source}} tab */
export function Messages({ source }) {
  const [state, setState] = useState(/** @type {MessageState | undefined} */ (undefined));
  const { loaded, footer } = useMessages(source, state);
  const choice = useChoice(loaded.data?.items.map(({ id }) => id) ?? []);
  const queue = source.may("manage") ? source.queue : undefined;
  return html`<div class="card">
    <div class="toolbar">
      <div class="segments" role="group" aria-label=${t("state")}>${FILTERS.map((name) => html`<button type="button"
        aria-pressed=${name === state} onClick=${() => setState(name)}>
        ${t(name ? `measure.${name}` : "all")}</button>`)}
      </div>
      <div class="actions">
        ${queue && choice.ids.length > 0 && [
          source.may("receive") &&
            button(t("move.chosen", { n: choice.ids.length }), () => move(queue, choice.ids), "small"),
          button(t("delete.chosen", { n: choice.ids.length }), () => deleteMessages(queue, choice.ids), "small danger"),
        ]}
        ${button(t("refresh"), refresh, "small")}
      </div>
    </div>
    ${shown(loaded, ({ items, next_cursor }) => html`
      ${items.length === 0 ? empty(t("messages.none"), t(next_cursor ? "messages.further" : "messages.noneText"))
        : table(t("messages"), items, ({ id }) => id, [
          queue !== undefined && choice.column(items),
          { head: t("body"), style: "grow", cell: (message) => preview(source, message) },
          { head: t("state"), style: "fit", cell: (message) => stateBadge(message.state) },
          { head: t("sender"), style: "wide fit", cell: (message) => message.sender },
          { head: t("failures"), style: "wide number", cell: (message) => count(message.failure_count) },
          { head: t("sent"), style: "wide number", cell: (message) => when(message.sent_at) },
        ])}
      ${footer(next_cursor, items.length > 0 && t("messages.untouched"))}`)}
  </div>`;
}

/** @param {BrowsedMessage[]} messages */
function holders(messages) {
  const held = new Map();
  for (const { leased_by: name = "?" } of messages) held.set(name, (held.get(name) ?? 0) + 1);
  return [...held].map(([name, n]) => `${name} (${number(n)})`).join(", ");
}

/** @param {{source: Source}} tab */
export function Consumers({ source }) {
  const { loaded, footer } = useMessages(source, "leased");
  const { stats } = source.view;
  const actions = button(t("refresh"), refresh, "small");
  return card({ title: t("consumers"), lead: t("consumers.lead"), actions }, html`
    ${facts([
      [t("receiversWaiting"), stats && number(stats.receivers_waiting)],
      [t("measure.leased"), stats && loaded.data?.next_cursor && number(stats.leased)],
      [t(loaded.data?.next_cursor ? "consumers.holdersHere" : "consumers.holders"), holders(loaded.data?.items ?? [])],
    ])}
    ${shown(loaded, ({ items, next_cursor }) => html`
      ${items.length === 0 ? empty(t("consumers.none"), t("consumers.noneText"))
        : table(t("consumers"), items, ({ id }) => id, [
          { head: t("body"), style: "grow", cell: (message) => preview(source, message) },
          { head: t("consumers.holder"), style: "fit", cell: (message) => message.leased_by },
          { head: t("receiveCount"), style: "wide number", cell: (message) => count(message.receive_count) },
          { head: t("lease.ends"), style: "wide number", cell: ({ lease_expires_at: ends }) => ends && when(ends) },
          source.may("manage") &&
            actionColumn(({ id }) => button(t("lease.end"), () => endLease(source, id), "small", id)),
        ])}
      ${footer(next_cursor)}`)}`);
}
