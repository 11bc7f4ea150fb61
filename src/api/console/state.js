// What all pages share, and how a page keeps its data fresh.
import { useLayoutEffect, useState } from "./lib.js";
/** @import { View } from "./lib.js" */
/** @import { ClusterView, Sample, UserView } from "tertulia-api" */

/** A browser may forbid storage: then the console works, and forgets at a reload. */
export const kept = {
  /** @param {"sessionStorage" | "localStorage"} store @param {string} key */
  get(store, key) {
    try {
      return window[store].getItem(`tertulia.${key}`) ?? undefined;
    } catch {
      return undefined;
    }
  },
  /** @param {"sessionStorage" | "localStorage"} store @param {string} key @param {string | undefined} value */
  set(store, key, value) {
    try {
      if (value === undefined) window[store].removeItem(`tertulia.${key}`);
      else window[store].setItem(`tertulia.${key}`, value);
    } catch {
      // The value lives on in `state`.
    }
  },
};

const language = kept.get("localStorage", "language") ?? navigator.language;

export const state = {
  token: kept.get("sessionStorage", "token"),
  /** Whether the last session ended without the user's wish. */
  expired: false,
  me: /** @type {UserView | undefined} */ (undefined),
  cluster: /** @type {ClusterView | undefined} */ (undefined),
  totals: /** @type {Sample | undefined} */ (undefined),
  connection: /** @type {"connecting" | "live" | "lost"} */ ("connecting"),
  language: /** @type {"en" | "es"} */ (language.startsWith("es") ? "es" : "en"),
  theme: kept.get("localStorage", "theme") ?? "system",
  dialogs: /** @type {{id: number, view: View}[]} */ ([]),
  notice: /** @type {{text: string, error?: unknown} | undefined} */ (undefined),
};

const signals = new EventTarget();

/** Listens until the returned function is called. @param {"state" | "tick" | "change"} name @param {() => void} run */
export function on(name, run) {
  signals.addEventListener(name, run);
  return () => signals.removeEventListener(name, run);
}

/** The node has told new counts: what is live loads again. */
export const beat = () => signals.dispatchEvent(new Event("tick"));

/** The user has changed something, or asks for it: all that is shown loads again. */
export const refresh = () => signals.dispatchEvent(new Event("change"));

/** @param {Partial<typeof state>} patch */
export function update(patch) {
  Object.assign(state, patch);
  signals.dispatchEvent(new Event("state"));
}

/** @param {string | undefined} token @param {boolean} expired */
export function setSession(token, expired = false) {
  kept.set("sessionStorage", "token", token);
  const nothing = { me: undefined, cluster: undefined, totals: undefined, notice: undefined };
  update({ ...nothing, token, expired, dialogs: [], connection: "connecting" });
}

export const isAdmin = () => Boolean(state.me?.roles.includes("admin"));

/** @param {{owner: string}} thing */
export const isOwner = (thing) => isAdmin() || thing.owner === state.me?.username;

let noticeTimer = 0;

/** Tells how an action went. A failure stays until it is dismissed. @param {string} text @param {unknown} [error] */
export function notify(text, error) {
  clearTimeout(noticeTimer);
  update({ notice: { text, error } });
  if (!error) noticeTimer = setTimeout(() => update({ notice: undefined }), 8000);
}

/**
 * @template T
 * @typedef {{data?: T, error?: unknown}} Loaded
 */

/**
 * Loads now, after each change by the user, and with the node's counts, at most once in `seconds`.
 * Loads never overlap. While other `inputs` load, the former data stay, so that nothing flickers.
 * @template T
 * @param {() => Promise<T>} load @param {unknown[]} inputs @param {number} seconds
 * @returns {Loaded<T>}
 */
export function useLoad(load, inputs, seconds = 1) {
  const [result, setResult] = useState(/** @type {Loaded<T>} */ ({}));
  useLayoutEffect(() => {
    let [wanted, running, again, began] = [true, false, false, 0];
    async function run() {
      again = running;
      if (running) return;
      [running, began] = [true, performance.now()];
      try {
        const data = await load();
        if (wanted) setResult({ data });
      } catch (error) {
        if (wanted) setResult(({ data }) => ({ data, error }));
      }
      running = false;
      if (again && wanted) run();
    }
    const isDue = () => !running && !document.hidden && performance.now() - began >= seconds * 1000;
    const ends = [on("change", run), on("tick", () => isDue() && run())];
    run();
    return () => {
      wanted = false;
      ends.forEach((end) => end());
    };
  }, inputs);
  return result;
}

/** The parts of the address after `#/`, and its parameters. */
export function route() {
  const [path = "", query] = location.hash.replace(/^#\/?/, "").split("?");
  // Names need no escapes, so whatever has one names nothing.
  return { parts: path.split("/").filter(Boolean), query: new URLSearchParams(query) };
}

/** Changes parameters of the address without a step in the history. @param {Record<string, string>} values */
export function setQuery(values) {
  const { parts, query } = route();
  for (const [name, value] of Object.entries(values)) value ? query.set(name, value) : query.delete(name);
  history.replaceState(null, "", `#/${parts.join("/")}${query.size ? `?${query}` : ""}`);
  update({});
}
