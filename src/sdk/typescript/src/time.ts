/** Timers and durations. Deadlines are milliseconds on the monotonic clock. */

/** Node.js fires a longer timer immediately. This is almost 25 days. */
const TIMER_MAX_MS = 2 ** 31 - 1;

export type Timer = ReturnType<typeof setTimeout>;

export function now(): number {
  return performance.now();
}

export function startTimer(ms: number, callback: () => void): Timer {
  return setTimeout(callback, Math.min(Math.max(Math.ceil(ms), 0), TIMER_MAX_MS));
}

/** Resolves after `ms`, or as soon as `signal` is aborted. Never rejects. */
export function sleep(ms: number, signal?: AbortSignal): Promise<void> {
  if (ms <= 0 || signal?.aborted) return Promise.resolve();
  return new Promise((resolve) => {
    const finish = () => {
      clearTimeout(timer);
      signal?.removeEventListener("abort", finish);
      resolve();
    };
    const timer = startTimer(ms, finish);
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
        clearTimeout(timer);
        this.#waiters.delete(check);
        resolve();
      };
      const check = () => isMet() && finish();
      const timer = timeoutMs === undefined ? undefined : startTimer(timeoutMs, finish);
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

/** Validates a duration and rounds it up, because the broker accepts only whole seconds. */
export function toWholeSeconds(name: string, seconds: number | undefined): number | undefined {
  if (seconds === undefined) return undefined;
  if (!Number.isFinite(seconds) || seconds < 0) {
    throw new RangeError(`${name} must be a finite, non-negative number of seconds`);
  }
  return Math.ceil(seconds);
}
