// The only way to the broker. Method and path select the types of the OpenAPI document.
import { beat, setSession, state, update } from "./state.js";
/** @import { Answer, Method, Options, Path } from "tertulia-calls" */
/** @import { Problem } from "tertulia-api" */

const ANSWER_MS = 30_000;
/** Counts come every two seconds, so a stream that is silent for this long is broken. */
const SILENCE_MS = 15_000;
const PAUSE_MAX_MS = 10_000;

/** The broker has said no, or nothing. */
export class Refusal extends Error {
  /** @param {Pick<Problem, "code"> & Partial<Problem>} problem */
  constructor(problem) {
    super(problem.detail ?? problem.code);
    this.problem = problem;
  }
}

/** @param {unknown} error */
export const codeOf = (error) => (error instanceof Refusal ? error.problem.code : undefined);

/**
 * @param {string} method @param {string} pattern @param {AbortSignal} abort
 * @param {{path?: Record<string, string>, query?: object, header?: object, body?: unknown}} options
 */
async function request(method, pattern, abort, { path = {}, query = {}, header, body }) {
  const { token } = state;
  const given = Object.entries(query).filter(([, value]) => value !== undefined && value !== "");
  const address = pattern.replace(/{(\w+)}/g, (_, name) => encodeURIComponent(path[name] ?? ""));
  const answer = await fetch(address + (given.length ? `?${new URLSearchParams(given)}` : ""), {
    method: method.toUpperCase(),
    headers: {
      ...header,
      ...(token ? { authorization: `Bearer ${token}` } : {}),
      ...(body ? { "content-type": "application/json" } : {}),
    },
    body: body ? JSON.stringify(body) : undefined,
    // Without credentials of its own the browser does not ask for a password after a 401.
    credentials: "omit",
    cache: "no-store",
    signal: abort,
  }).catch(unreachable);
  if (answer.ok) return answer;
  const problem = await answer.json().catch(unreachable);
  if (problem.code === "unauthenticated" && token && token === state.token) setSession(undefined, true);
  throw new Refusal(problem);
}

/** @returns {never} */
function unreachable() {
  throw new Refusal({ code: "unreachable" });
}

/**
 * @template {Method} M
 * @template {Path<M>} P
 * @param {M} method @param {P} path @param {Options<M, P>} options
 * @returns {Promise<Answer<M, P>>}
 */
export async function call(method, path, options) {
  const answer = await request(method, path, AbortSignal.timeout(ANSWER_MS), /** @type {object} */ (options));
  const text = await answer.text().catch(unreachable);
  return text ? JSON.parse(text) : /** @type {any} */ (undefined);
}

/**
 * Follows a list through at most `pages` pages.
 * @template T
 * @param {(cursor?: string) => Promise<{items: T[], next_cursor?: string}>} page @param {number} pages
 */
export async function gather(page, pages = 20) {
  let { items, next_cursor: cursor } = await page();
  while (cursor && --pages > 0) {
    const next = await page(cursor);
    [items, cursor] = [items.concat(next.items), next.next_cursor];
  }
  return { items, more: Boolean(cursor) };
}

/** Waits, but not beyond `abort`. @param {number} ms @param {AbortSignal} abort @returns {Promise<unknown>} */
export function pause(ms, abort) {
  return new Promise((resolve) => {
    const end = () => (clearTimeout(timer), abort.removeEventListener("abort", end), resolve(undefined));
    const timer = setTimeout(end, abort.aborted ? 0 : ms);
    abort.addEventListener("abort", end);
  });
}

/** @param {string} block One server-sent event. */
function takeEvent(block) {
  const field = (/** @type {string} */ name) =>
    block.split("\n").filter((line) => line.startsWith(`${name}:`)).map((line) => line.slice(name.length + 1).trim());
  const [name] = field("event");
  if (name === "cluster") update({ cluster: JSON.parse(field("data").join("\n")) });
  if (name === "counts") {
    update({ totals: JSON.parse(field("data").join("\n")), connection: "live" });
    beat();
  }
}

/** Reads the event stream to its end. `EventSource` cannot send the token. @param {AbortSignal} abort */
async function readEvents(abort) {
  const silence = new AbortController();
  const watch = () => setTimeout(() => silence.abort(), SILENCE_MS);
  let timer = watch();
  try {
    const path = /** @satisfies {Path<"get">} */ ("/v1/events");
    const { body } = await request("get", path, AbortSignal.any([abort, silence.signal]), {});
    const reader = body?.pipeThrough(new TextDecoderStream()).getReader();
    let rest = "";
    for (let part = await reader?.read(); part && !part.done; part = await reader?.read()) {
      clearTimeout(timer);
      timer = watch();
      const blocks = (rest + part.value.replaceAll("\r", "")).split("\n\n");
      rest = blocks.pop() ?? "";
      blocks.forEach(takeEvent);
    }
  } finally {
    clearTimeout(timer);
    silence.abort();
  }
}

/**
 * Keeps the page live until `abort`. Pauses are random, so that pages do not all return at once.
 * @param {AbortSignal} abort
 */
export async function followEvents(abort) {
  for (let failures = 0; !abort.aborted; failures += 1) {
    // However the stream ends, the page says that it is not live, and tries again.
    await readEvents(abort).catch(() => {});
    if (abort.aborted) return;
    if (state.connection === "live") failures = 0;
    update({ connection: "lost" });
    await pause(Math.min(500 * 2 ** failures, PAUSE_MAX_MS) * (0.5 + Math.random() / 2), abort);
  }
}
