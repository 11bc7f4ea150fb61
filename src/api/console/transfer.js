// Redriving and moving: many requests in a row, at a pace, with progress and a way to stop.
import { call, pause } from "./api.js";
import { Dialog, field, nameField, openDialog, submitButton, useSubmit } from "./forms.js";
import { h, html, useLayoutEffect, useRef, useState } from "./lib.js";
import { button, failure } from "./parts.js";
import { refresh } from "./state.js";
import { t } from "./text.js";
/** @import { RedriveRequest, RedriveResult } from "tertulia-api" */
/** @import { Values } from "./forms.js" */
/** @import { View } from "./lib.js" */
/** @import { Source } from "./source.js" */
/** @typedef {{moved: number, skipped: number, whole: number}} Progress */

/** Messages in one request. */
const BATCH = 100;

/**
 * Takes the messages with these ids, or all, and reports after each request.
 * @param {(wish: RedriveRequest) => Promise<RedriveResult>} step @param {string[] | undefined} ids
 * @param {number} pace Messages in a second. @param {AbortSignal} stop @param {(progress: Progress) => void} report
 */
async function transfer(step, ids, pace, stop, report) {
  const batch = Math.min(Math.ceil(pace / 10), BATCH);
  const began = performance.now();
  let [moved, skipped, whole] = [0, 0, ids?.length ?? Infinity];
  for (let at = 0; !stop.aborted; at += batch) {
    const wish = ids ? { message_ids: ids.slice(at, at + batch) } : { max_messages: Math.min(batch, whole - moved) };
    const answer = await step(wish);
    moved += answer.moved_count;
    skipped = answer.skipped_count + (ids ? skipped : 0);
    // Messages that come or die meanwhile must not keep this going for ever.
    if (!ids) whole = Math.min(whole, moved + answer.remaining_count);
    report({ moved, skipped, whole });
    if (ids ? at + batch >= ids.length : moved >= whole || answer.moved_count === 0) return;
    await pause(began + (moved * 1000) / pace - performance.now(), stop);
  }
}

/**
 * @param {{kind: "redrive" | "move", title: string, ids?: string[], fields?: View, close: () => void,
 *   step: (wish: RedriveRequest, values: Values) => Promise<RedriveResult>}} dialog
 */
function Transfer({ kind, title, ids, fields, step, close }) {
  const [progress, setProgress] = useState(/** @type {Progress | undefined} */ (undefined));
  const stop = useRef(new AbortController());
  const form = useRef(/** @type {HTMLFormElement | null} */ (null));
  const { busy, error, submit } = useSubmit(async (values) => {
    stop.current = new AbortController();
    setProgress(undefined);
    const pace = values.number("pace") ?? Infinity;
    await transfer((wish) => step(wish, values), ids, pace, stop.current.signal, setProgress).finally(refresh);
  });
  const phase = busy ? "running" : progress && !error ? "over" : "asking";
  // What goes on unseen could not be stopped, so closing stops.
  useLayoutEffect(() => () => stop.current.abort(), []);
  useLayoutEffect(() => {
    if (busy || progress || error) form.current?.querySelector("button")?.focus();
  }, [phase]);
  const { moved = 0, skipped = 0, whole = 0 } = progress ?? {};
  const said = busy ? t("progress", { moved, whole }) : t(`${kind}.done`, { n: moved });
  const heading = phase === "asking" ? title : t(`${kind}.running`);
  return h(Dialog, { title: heading, close }, html`<form ref=${form} class="stack" onSubmit=${submit}>
    <div class="stack" hidden=${phase !== "asking"}>
      <p>${t(`${kind}.text`)}</p>${fields}
      ${ids?.length !== 1 && field("pace", t("pace"), { hint: t("pace.hint"), input: { type: "number", min: 1 } })}
    </div>
    ${phase !== "asking" && html`<progress aria-label=${heading} max=${whole || 1} value=${moved} />`}
    <div class="banner" role="status">
      ${progress && html`<p><strong>${said}</strong></p>`}
      ${!busy && skipped > 0 && html`<p>${t(`${kind}.skipped`, { n: skipped })}</p>`}
      ${!busy && !ids && whole > moved && html`<p>${t("progress.left", { n: whole - moved })}</p>`}
    </div>
    <div class="bottom">${failure(error)}<div class="actions" key=${phase}>
      ${phase === "asking" && [button(t("cancel"), close), submitButton(t(kind), false)]}
      ${phase === "running" && button(t("stop"), () => stop.current.abort())}
      ${phase === "over" && button(t("done"), close, "primary")}
    </div></div>
  </form>`);
}

/** Sends these dead letters, or all, back to where they died. @param {Source} source @param {string[]} [ids] */
export function redrive({ name, calls }, ids) {
  const title = ids ? t("redrive.title", { n: ids.length }) : t("redrive.titleAll", { name });
  openDialog((close) => h(Transfer, { kind: "redrive", title, ids, step: calls.redrive, close }));
}

/** Moves these messages, or all, to another queue. @param {string} queue @param {string[]} [ids] */
export function move(queue, ids) {
  openDialog((close) => h(Transfer, {
    kind: "move",
    title: ids ? t("move.title", { n: ids.length }) : t("move.titleAll", { name: queue }),
    ids,
    fields: nameField("to", t("move.to"), t("move.toHint")),
    step: (wish, values) =>
      call("post", "/v1/queues/{queue}/moves", { path: { queue }, body: { ...wish, to: values.text("to") } }),
    close,
  }));
}
