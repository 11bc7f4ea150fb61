/**
 * Tells a node that has gone silent from one that is only slow.
 *
 * A frozen or disconnected node refuses no connection, so its requests would wait for their
 * timeouts. The monitor probes a node from which nothing has been heard for a while. The node is
 * silent only if it does not respond although another one does, which rules out the client and its
 * network as causes.
 */

import type { Endpoints } from "./endpoints.js";
import { Condition, now, Timer } from "./time.js";

/** For how long a node may be quiet before it is probed, while a request or a long poll is open. */
const QUIET_MS = 500;
const POLL_QUIET_MS = 3_000;
/** The head start of the probe of a quiet node, and the least time between two such probes. */
const PROBE_MS = 1_000;
export const PROBE_TIMEOUT_MS = 5_000;
const OTHER_PROBES_MAX = 3;
/** The least time that a quiet node still gets once another one has responded. */
const LAST_CHANCE_MS = 500;
/** An event loop that is later than this counts as having been blocked. */
const STALL_MS = 500;

/** Resolves to whether the endpoint has sent any response. Never rejects. */
export type Probe = (endpoint: string, signal: AbortSignal) => Promise<boolean>;

interface Watch {
  endpoint: string;
  startedAt: number;
  quietMs: number;
  onSilence(): void;
}

export class SilenceMonitor {
  readonly #endpoints: Endpoints;
  readonly #probe: Probe;
  readonly #watches = new Set<Watch>();
  readonly #heardAt = new Map<string, number>();
  /** At most one for each endpoint. It outlives a check, so that its connection can be reused. */
  readonly #probes = new Map<string, AbortController>();
  /** The endpoints that have responded since the current step of the check began to ask them. */
  readonly #responsive = new Set<string>();
  readonly #changed = new Condition();
  #timer: Timer | undefined;
  #timerDueAt = Infinity;
  /** Infinite while a check is in progress. */
  #nextCheckAt = -Infinity;
  #isClosed = false;

  constructor(endpoints: Endpoints, probe: Probe) {
    this.#endpoints = endpoints;
    this.#probe = probe;
  }

  /**
   * Watches one attempt, until the returned function is called. Calls `onSilence` at most once,
   * after the client has moved.
   */
  watch(endpoint: string, isLongPoll: boolean, onSilence: () => void): () => void {
    const quietMs = isLongPoll ? POLL_QUIET_MS : QUIET_MS;
    const watch = { endpoint, startedAt: now(), quietMs, onSilence };
    if (this.#endpoints.urls.length > 1) {
      this.#watches.add(watch);
      this.#wakeBy(this.#probeDueAt(watch));
    }

    return () => this.#unwatch(watch);
  }

  recordResponse(endpoint: string): void {
    this.#heardAt.set(endpoint, now());
    this.#endpoints.recordResponse(endpoint);
    this.#responsive.add(endpoint);
    this.#changed.notify();
  }

  close(): void {
    this.#isClosed = true;
    for (const watch of this.#watches) this.#unwatch(watch);
    this.#abortProbes();
    this.#changed.notify();
  }

  #unwatch(watch: Watch): void {
    this.#watches.delete(watch);
    if (this.#watches.size > 0) return;

    this.#timer?.cancel();
    this.#timerDueAt = Infinity;
  }

  /** Never postpones the timer, so that a busy client does not reset it for every request. */
  #wakeBy(dueAt: number): void {
    if (dueAt >= this.#timerDueAt) return;

    this.#timer?.cancel();
    this.#timerDueAt = dueAt;
    this.#timer = new Timer(dueAt - now(), () => {
      this.#timerDueAt = Infinity;
      this.#checkWhenDue();
    });
  }

  #checkWhenDue(): void {
    if (this.#watches.size === 0) return;

    const watch = [...this.#watches].reduce((first, other) =>
      this.#probeDueAt(other) < this.#probeDueAt(first) ? other : first,
    );
    const dueAt = Math.max(this.#probeDueAt(watch), this.#nextCheckAt);
    const startedAt = now();
    if (startedAt < dueAt) {
      this.#wakeBy(dueAt);
      return;
    }

    this.#nextCheckAt = Infinity;
    void this.#check(watch.endpoint).finally(() => {
      this.#nextCheckAt = startedAt + PROBE_MS;
      this.#checkWhenDue();
    });
  }

  #probeDueAt({ endpoint, startedAt, quietMs }: Watch): number {
    return Math.max(startedAt, this.#heardAt.get(endpoint) ?? startedAt) + quietMs;
  }

  /** Declares the endpoint silent, unless it responds to anything first. */
  async #check(quiet: string): Promise<void> {
    const isOver = () => this.#isClosed || this.#responsive.has(quiet);
    this.#startProbe(quiet);
    await this.#changed.wait(() => isOver() || !this.#probes.has(quiet), PROBE_MS);
    if (isOver()) return;

    const startedAt = now();
    const responsive = await this.#findResponsive(quiet, isOver);
    if (!responsive) return;

    // Whatever has delayed the other node's response may be delaying this one's too.
    const lastChanceMs = Math.max(LAST_CHANCE_MS, 2 * (now() - startedAt));
    const deadline = now() + lastChanceMs;
    await this.#changed.wait(isOver, lastChanceMs);

    // If the event loop was blocked, the response may be waiting to be read.
    if (!isOver() && now() - deadline < STALL_MS) this.#declareSilent(quiet, responsive);
  }

  /** Resolves to the first of some other endpoints that responds to a probe. */
  async #findResponsive(quiet: string, isOver: () => boolean): Promise<string | undefined> {
    const others = this.#endpoints.urls.filter((it) => it !== quiet);
    while (others.length > OTHER_PROBES_MAX) {
      others.splice(Math.floor(Math.random() * others.length), 1);
    }
    for (const url of others) this.#startProbe(url);

    const find = () => others.find((it) => this.#responsive.has(it));
    const haveAllEnded = () => !others.some((it) => this.#probes.has(it));
    await this.#changed.wait(() => isOver() || find() !== undefined || haveAllEnded());
    return find();
  }

  #startProbe(endpoint: string): void {
    this.#responsive.delete(endpoint);
    if (!this.#probes.has(endpoint)) void this.#runProbe(endpoint);
  }

  async #runProbe(endpoint: string): Promise<void> {
    const controller = new AbortController();
    const timer = new Timer(PROBE_TIMEOUT_MS, () => controller.abort());
    this.#probes.set(endpoint, controller);

    const hasResponded = await this.#probe(endpoint, controller.signal);
    timer.cancel();
    this.#probes.delete(endpoint);

    if (hasResponded) this.recordResponse(endpoint);
    else this.#changed.notify();
  }

  #abortProbes(): void {
    for (const controller of this.#probes.values()) controller.abort();
  }

  #declareSilent(silent: string, responsive: string): void {
    this.#endpoints.leaveSilent(silent, responsive);
    this.#abortProbes();

    for (const watch of [...this.#watches].filter((it) => it.endpoint === silent)) {
      this.#unwatch(watch);
      watch.onSilence();
    }
  }
}
