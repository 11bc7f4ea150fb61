// One message: its body, why it is where it is, and what can be done with it.
// Bodies come from strangers. They are only ever shown as text, and saved as plain bytes.
import { call } from "./api.js";
import { ask, Dialog, field, group, openDialog, tick } from "./forms.js";
import { h, html, useState } from "./lib.js";
import { badge, button, facts, note, shown } from "./parts.js";
import { useLoad } from "./state.js";
import { bytes, moment, named, relative, t, unturned } from "./text.js";
import { move, redrive } from "./transfer.js";
/** @import { BrowsedMessage } from "tertulia-api" */
/** @import { Source } from "./source.js" */

/** More would make the page slow; the download has all. */
const SHOWN_CHARACTERS = 100_000;
const SHOWN_BYTES = 4096;
const SHOWN_TOKENS = 10_000;

/** @param {BrowsedMessage} message */
function bytesOf({ body, body_base64: encoded }) {
  if (encoded === undefined) return new TextEncoder().encode(body);
  return Uint8Array.from(atob(encoded), (character) => character.charCodeAt(0));
}

/** @param {Uint8Array} data */
function textOf(data) {
  try {
    const text = new TextDecoder("utf-8", { fatal: true }).decode(data);
    return /[\0-\x08\x0e-\x1f]/.test(text) ? undefined : text;
  } catch {
    return undefined;
  }
}

/**
 * JSON with indents and colors, or nothing if it is none. It has a part for each token, and one more if it is cut.
 * It works on the text, because parsing would round large numbers and drop repeated keys.
 * @param {string | undefined} text
 */
function jsonView(text) {
  if (!text || text.length > SHOWN_CHARACTERS || !/^\s*[[{]/.test(text)) return undefined;
  try {
    JSON.parse(text);
  } catch {
    return undefined;
  }
  const tokens = text.match(/"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:]+/g) ?? [];
  let depth = 0;
  const line = () => `\n${"  ".repeat(Math.min(depth, 20))}`;
  return tokens.slice(0, SHOWN_TOKENS + 1).map((token, at) => {
    if (at === SHOWN_TOKENS) return "…";
    if (token === "{" || token === "[") return (depth += 1), token + line();
    if (token === "}" || token === "]") return (depth -= 1), line() + token;
    if (token === "," || token === ":") return token + (token === "," ? line() : " ");
    const kind = tokens[at + 1] === ":" ? "key" : token.startsWith('"') ? "string" : "literal";
    return html`<span class=${kind}>${unturned(token)}</span>`;
  });
}

/** @param {Uint8Array} data */
function hexView(data) {
  const width = matchMedia("(max-width: 760px)").matches ? 8 : 16;
  const hex = (/** @type {number} */ value, digits = 2) => value.toString(16).padStart(digits, "0");
  const lines = [];
  for (let at = 0; at < Math.min(data.length, SHOWN_BYTES); at += width) {
    const row = [...data.subarray(at, at + width)];
    const letters = row.map((byte) => (byte >= 32 && byte < 127 ? String.fromCharCode(byte) : "·")).join("");
    lines.push(`${hex(at, 4)}  ${row.map((byte) => hex(byte)).join(" ").padEnd(width * 3)} ${letters}`);
  }
  return lines.join("\n");
}

/** @param {string} id @param {Uint8Array<ArrayBuffer>} data */
function download(id, data) {
  const href = URL.createObjectURL(new Blob([data], { type: "application/octet-stream" }));
  Object.assign(document.createElement("a"), { href, download: `${id}.bin` }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}

/** @param {BrowsedMessage} message */
function formsOf(message) {
  const data = bytesOf(message);
  const text = message.body ?? textOf(data);
  const forms = { json: jsonView(text), text: text && unturned(text.slice(0, SHOWN_CHARACTERS)), bytes: hexView(data) };
  const isCut = {
    json: (forms.json?.length ?? 0) > SHOWN_TOKENS,
    text: (text?.length ?? 0) > SHOWN_CHARACTERS,
    bytes: data.length > SHOWN_BYTES,
  };
  return { data, forms, isCut };
}

/** @param {{message: BrowsedMessage}} body */
function Body({ message }) {
  const [{ data, forms, isCut }] = useState(() => formsOf(message));
  const offered = /** @type {const} */ (["json", "text", "bytes"]).filter((name) => forms[name] !== undefined);
  const [form, setForm] = useState(offered[0] ?? "bytes");
  return html`<div class="body">
    <div class="toolbar">
      <div class="segments" role="group" aria-label=${t("body.form")}>${offered.map((name) => html`<button
        type="button" aria-pressed=${name === form} onClick=${() => setForm(name)}>${t(`format.${name}`)}</button>`)}
      </div>
      <p class="muted">${bytes(data.length)}</p>
      ${button(t("body.download"), () => download(message.id, data), "small")}
    </div>
    <pre class=${form} tabindex="0" role="region" aria-label=${t("body")}>
      ${data.length ? forms[form] : t("body.empty")}</pre>
    ${isCut[form] && html`<p class="hint">${t("body.cut")}</p>`}
  </div>`;
}

/** Why a message is not delivered, and what would help. @param {BrowsedMessage} message @param {Source} source */
function why(message, { view }) {
  const { state, dead_letter: death, lease_expires_at: ends, ready_at: due, failure_count: n } = message;
  if (state === "leased") return t("why.leased", { name: message.leased_by ?? "?", when: ends ? relative(ends) : "" });
  if (state === "delayed") return t(n ? "why.backoff" : "why.delayed", { n, when: due ? relative(due) : "" });
  if (state === "dead") return t("why.dead", { reason: named("death", death?.reason ?? "max_failures") });
  if (view.config.paused) return t("obstacle.paused");
  if (death) return t("why.letter", { name: death.queue });
  if ("status" in view && view.status !== "active") return t("obstacle.suspended");
  if (message.group && view.config.ordering === "group") return t("why.group");
  if ((view.stats?.leased ?? 0) >= (view.config.max_in_flight ?? Infinity)) return t("obstacle.inFlight");
  return t(view.stats?.receivers_waiting || view.stats?.leased ? "why.turn" : "why.nobody");
}

/** @param {Source} source @param {string} id @param {() => void} [done] */
export function endLease({ calls }, id, done) {
  const outcomes = /** @type {const} */ (["handed_back", "failed", "poison"]);
  ask({
    title: t("lease.end"),
    text: t("lease.text"),
    fields: html`${group(t("lease.outcome"), outcomes.map((value) =>
      tick("outcome", t(`outcome.${value}`), { radio: true, value, checked: value === "handed_back" })))}
      ${field("reason", t("reason"), { hint: t("lease.reasonHint"), input: { maxlength: 1024 } })}`,
    confirm: t("lease.end"),
    async run(values) {
      await calls.endLease(id, { outcome: values.chosen("outcome", outcomes)[0], reason: values.optional("reason") });
      done?.();
      return t("lease.done");
    },
  });
}

/** @param {string} queue @param {string[]} ids @param {() => void} [done] */
export const deleteMessages = (queue, ids, done) => ask({
  title: t("message.deleteTitle", { n: ids.length }),
  text: t("message.deleteText"),
  confirm: t("delete"),
  danger: true,
  async run() {
    for (const message_id of ids) {
      await call("delete", "/v1/queues/{queue}/messages/{message_id}", { path: { queue, message_id } });
    }
    done?.();
    return t("purge.done", { n: ids.length });
  },
});

/** @param {string} queue @param {string} message_id @param {() => void} done */
const reschedule = (queue, message_id, done) => ask({
  title: t("reschedule"),
  text: t("reschedule.text"),
  fields: field("delay", t("reschedule.delay"), { value: 0, input: { type: "number", min: 0, required: true } }),
  confirm: t("reschedule"),
  async run(values) {
    const body = { delay_seconds: values.number("delay") };
    const path = { queue, message_id };
    const { ready_at } = await call("patch", "/v1/queues/{queue}/messages/{message_id}", { path, body });
    done();
    return t("reschedule.done", { time: moment(ready_at) });
  },
});

/** @param {BrowsedMessage} message @param {Source} source @param {() => void} close */
function actions({ id, state, dead_letter: death, receive_count: received }, source, close) {
  const { queue } = source;
  return html`<div class="bottom"><div class="actions">
    ${queue && button(t("delete"), () => deleteMessages(queue, [id], close), "danger")}
    ${queue && source.may("receive") && state !== "leased" &&
      button(t("move"), () => (close(), move(queue, [id])))}
    ${queue && state === "delayed" && !received && button(t("reschedule"), () => reschedule(queue, id, close))}
    ${state === "leased" && button(t("lease.end"), () => endLease(source, id, close), "primary")}
    ${state !== "leased" && (death || state === "dead") &&
      button(t("redrive"), () => (close(), redrive(source, [id])), "primary")}
  </div></div>`;
}

/** @param {string} state */
export const stateBadge = (state) =>
  badge(named("state", state), state === "dead" ? "bad" : state === "leased" ? "info" : "plain");

/** @param {{source: Source, id: string, close: () => void}} dialog */
function MessageDialog({ source, id, close }) {
  const loaded = useLoad(() => source.calls.message(id), [], Infinity);
  return h(Dialog, { title: t("message"), close, wide: true }, html`<div class="stack">${shown(loaded, (message) => {
    const { dead_letter: death, attributes } = message;
    const pairs = Object.entries(attributes).map((pair) => html`<code class="chip">${unturned(pair.join("="))}</code>`);
    return html`
      ${note("info", html`<strong>${t("why")}</strong><p>${why(message, source)}</p>
        <p class="hint">${t("why.broker")} <span lang="en">${message.explanation}</span></p>`)}
      ${h(Body, { message })}
      ${facts([
        [t("state"), stateBadge(message.state)],
        [t("sender"), message.sender],
        [t("sent"), moment(message.sent_at)],
        [t("contentType"), message.content_type],
        [t("receiveCount"), message.receive_count],
        [t("failures"), message.failure_count],
        [t("group"), unturned(message.group ?? "")],
        [t("routingKey"), message.routing_key],
        [t("topic"), message.topic],
        [t("dead.origin"), death?.queue],
        [t("dead.died"), death && moment(death.died_at)],
        [t("reason"), death && unturned([named("death", death.reason), death.detail].filter(Boolean).join(": "))],
        [t("attributes"), pairs.length > 0 && html`<div class="named">${pairs}</div>`],
        ["traceparent", message.traceparent],
        [t("id"), html`<code>${message.id}</code>`],
      ])}
      ${source.may("manage") && actions(message, source, close)}`;
  })}</div>`);
}

/** The start of a body, as the button that opens the message. @param {Source} source @param {BrowsedMessage} message */
export function preview(source, { id, body, body_base64: encoded, content_type: type }) {
  const size = encoded && Math.floor((encoded.replace(/=+$/, "").length * 3) / 4);
  const text = size ? `${type} · ${bytes(size)}` : body?.slice(0, 200).trim() || t("body.empty");
  return button(unturned(text), () => openDialog((close) => h(MessageDialog, { source, id, close })), "link preview");
}
