/**
 * Timers and durations. Deadlines are milliseconds on a monotonic clock that stops while the event
 * loop is blocked, so that one handler cannot use up the time of other handlers and calls.
 */

import { types } from "node:util";

/** Node.js fires a longer timer immediately. This is almost 25 days. */
const TIMER_MAX_MS = 2 ** 31 - 1;

/** For how many milliseconds the event loop has been blocked. The watchdog thread adds to it. */
export const blockedTime = new Float64Array(new SharedArrayBuffer(8));

function blockedMs(): number {
  return blockedTime[0] as number;
}

export function now(): number {
  return performance.now() - blockedMs();
}

export class Timer {
  #timeout: ReturnType<typeof setTimeout> | undefined;

  /** The `real` clock also runs while the event loop is blocked, as the broker's does. */
  constructor(ms: number, callback: () => void, clock?: "real") {
    const start = (delayMs: number) => {
      const blockedBeforeMs = blockedMs();
      const dueAt = now() + delayMs;
      const fire = () => {
        if (!clock && blockedMs() > blockedBeforeMs) return start(dueAt - now());
        callback();
      };
      this.#timeout = setTimeout(fire, Math.min(Math.max(Math.ceil(delayMs), 0), TIMER_MAX_MS));
    };
    start(ms);
  }

  cancel(): void {
    clearTimeout(this.#timeout);
  }
}

/** Resolves after `ms`, or as soon as `signal` is aborted. Never rejects. */
export function sleep(ms: number, signal?: AbortSignal): Promise<void> {
  if (ms <= 0 || signal?.aborted) return Promise.resolve();
  return new Promise((resolve) => {
    const finish = () => {
      timer.cancel();
      signal?.removeEventListener("abort", finish);
      resolve();
    };
    const timer = new Timer(ms, finish);
    signal?.addEventListener("abort", finish);
  });
}

/** Lets one task wait until another has changed their shared state. */
export class Condition {
  readonly #waiters = new Set<() => void>();

  notify(): void {
    for (const check of this.#waiters) check();
  }

  /** Resolves once `isMet` returns true after a notification, or after `timeoutMs`. */
  wait(isMet: () => boolean, timeoutMs?: number): Promise<void> {
    if (isMet()) return Promise.resolve();
    return new Promise((resolve) => {
      const finish = () => {
        timer?.cancel();
        this.#waiters.delete(check);
        resolve();
      };
      const check = () => isMet() && finish();
      const timer = timeoutMs === undefined ? undefined : new Timer(timeoutMs, finish);
      this.#waiters.add(check);
    });
  }
}

/** Validates a duration in seconds and converts it to milliseconds. */
export function toMilliseconds(name: string, seconds: number): number {
  if (typeof seconds !== "number" || !(seconds >= 0)) {
    throw new RangeError(`${name} must be a non-negative number of seconds`);
  }
  return seconds * 1000;
}

export function toTimestamp(name: string, date: Date | undefined): string | undefined {
  if (date === undefined) return undefined;
  if (types.isDate(date) && !Number.isNaN(date.getTime())) return date.toISOString();
  throw new TypeError(`${name} must be a valid Date`);
}

/** Validates a duration and rounds it up, because the broker accepts only whole seconds. */
export function toWholeSeconds(name: string, seconds: number | undefined): number | undefined {
  if (seconds === undefined) return undefined;
  if (!Number.isFinite(seconds) || seconds < 0) {
    throw new RangeError(`${name} must be a finite, non-negative number of seconds`);
  }
  return Math.ceil(seconds);
}
