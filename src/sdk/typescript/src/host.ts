/** Detects the application around a consumer, and shares the process signals with it. */

import { Socket } from "node:net";
import { isMainThread } from "node:worker_threads";
import { Timer } from "./time.js";

const SIGNALS = ["SIGINT", "SIGTERM"] as const;
/** Operations that end by themselves, unlike sockets, timers, child processes and watchers. */
const TRANSIENT_RESOURCE = /Req|Immediate|WriteWrap|ShutdownWrap/;
/** How long the code after `consume` may run before a deferred signal terminates the process. */
const CLEANUP_TIMEOUT_MS = 5_000;

/** For each consumer's callback, its `standalone` option. */
const callbacks = new Map<() => void, boolean | undefined>();
/** A signal that would have ended the process if no consumer had listened to it. */
let deferredSignal: NodeJS.Signals | undefined;

function hasHostListener(signal: NodeJS.Signals): boolean {
  // The widely used `signal-exit` package acts only if there is no other listener.
  const passiveCount =
    (Reflect.get(globalThis, Symbol.for("signal-exit emitter"))?.count ?? 0) +
    (Reflect.get(process, "__signal_exit_emitter__")?.count ?? 0);
  return process.listeners(signal).filter((it) => it !== notify).length > passiveCount;
}

/** Looks for the signs of a host that a running handler would not cause. */
export function hasEvidentHost(): boolean {
  const hasServer = process.getActiveResourcesInfo?.().includes("TCPServerWrap");
  return hasServer || !isMainThread || SIGNALS.some(hasHostListener);
}

/** Whether only the library's timers and its watchdog keep the process alive. */
export function isAloneInProcess(): boolean {
  const outputCount = [process.stdout, process.stderr].filter((it) => it instanceof Socket).length;
  const resources = process.getActiveResourcesInfo?.() ?? [];
  const count = (kind: RegExp) => resources.filter((it) => kind.test(it)).length;
  const ownCount =
    Math.min(count(/Timeout/), Timer.count) +
    Math.min(count(/PipeWrap|TTYWrap/), outputCount) +
    Math.min(count(/MessagePort/), 1);
  // Bun and Deno do not report all resources.
  const isReliable = !process.versions.bun && !process.versions.deno;
  return isReliable && ownCount + count(TRANSIENT_RESOURCE) === resources.length;
}

function notify(signal: NodeJS.Signals): void {
  const isStandalone = [...callbacks.values()].every(Boolean);
  if (!isStandalone && !hasHostListener(signal)) deferredSignal = signal;
  for (const callback of callbacks.keys()) callback();
}

/** Calls `callback` on SIGINT and SIGTERM, until the returned function is called. */
export function onShutdownSignal(callback: () => void, standalone?: boolean): () => void {
  // The listener comes first, so that it can still see those that were added with `once`.
  if (callbacks.size === 0) for (const signal of SIGNALS) process.prependListener(signal, notify);
  callbacks.set(callback, standalone);
  return () => {
    callbacks.delete(callback);
    if (callbacks.size > 0) return;
    for (const signal of SIGNALS) process.off(signal, notify);
    const signal = deferredSignal;
    deferredSignal = undefined;
    // The timer fires only if the host does not end by itself.
    if (signal && !isAloneInProcess()) {
      setTimeout(() => process.kill(process.pid, signal), CLEANUP_TIMEOUT_MS).unref();
    }
  };
}
