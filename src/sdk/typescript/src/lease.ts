/** Keeps the lease of one message alive until it is settled, lost or abandoned. */

import type { Batcher, Job } from "./batcher.js";
import { LeaseLost, OutcomeUnknown } from "./errors.js";
import { type Delivery, Message } from "./message.js";
import { now, startTimer, type Timer } from "./time.js";

/** The broker stores no more than this, and a huge reason would exceed the request limit. */
const REASON_LENGTH_MAX = 1_024;
const EXTENSION_TIMEOUT_MIN_MS = 1_000;

export interface Release {
  outcome: "requeue" | "failed" | "poison";
  reason?: string | undefined;
  delaySeconds?: number | undefined;
}

export interface LeaseOwner {
  /** Each action has its own requests, so that slow acknowledgments cannot delay extensions. */
  acks: Batcher;
  extensions: Batcher;
  releases: Batcher;
  /** How long an acknowledgment or a release is retried. */
  timeoutMs: number;
  report(error: unknown, message: Message): void;
  onLost(lease: Lease): void;
}

/** `closed`: the message has been settled or abandoned, and nothing more is sent for it. */
type State = "held" | "lost" | "closed";

export class Lease {
  readonly message: Message;
  readonly #owner: LeaseOwner;
  readonly #receipt: string;
  readonly #seconds: number;
  readonly #cancellation = new AbortController();
  #state: State = "held";
  #expiresAt = 0;
  #extensionTimer: Timer | undefined;
  #expiryTimer: Timer | undefined;
  #extension: Job | undefined;
  #extensionError: unknown;
  #settled: Promise<void> | undefined;

  /** Starts extending the lease by `seconds` at a time. */
  constructor(owner: LeaseOwner, delivery: Delivery, seconds: number) {
    this.message = new Message(delivery, this.#cancellation.signal);
    this.#owner = owner;
    this.#receipt = delivery.receipt;
    this.#seconds = seconds;
    this.#schedule(delivery.lease_remaining_ms);
  }

  /** Also checks the clock, because timers are late after the event loop has been blocked. */
  get isHeld(): boolean {
    return this.#state === "held" && now() < this.#expiresAt;
  }

  /** Asks the handler to stop. */
  cancel(reason: Error): void {
    this.#cancellation.abort(reason);
  }

  /** Stops extending the lease and lets it expire. */
  abandon(): void {
    this.#leave("closed");
  }

  /**
   * Acknowledges or releases the message. Only the first call has an effect, and all calls resolve
   * when it is complete. Errors are reported, not thrown.
   */
  settle(outcome: "ack" | Release): Promise<void> {
    this.#settled ??= this.#settle(outcome);
    return this.#settled;
  }

  async #settle(outcome: "ack" | Release): Promise<void> {
    const state = this.#state;
    this.#leave("closed");
    // The broker may accept a late acknowledgment, but a lost lease needs no release.
    if (state === "closed" || (state === "lost" && outcome !== "ack")) return;
    const { acks, releases, timeoutMs } = this.#owner;
    const encode = () =>
      outcome === "ack" ? this.#receipt : encodeRelease(this.#receipt, outcome);
    try {
      await (outcome === "ack" ? acks : releases).submit({ encode }, now() + timeoutMs).result;
    } catch (error) {
      const lost = asLeaseLost(error);
      // A repeated release finds that its own first attempt has ended the lease.
      const isExpected = lost && (state === "lost" || (outcome !== "ack" && lost !== error));
      if (!isExpected) this.#owner.report(lost ?? error, this.message);
    }
  }

  #schedule(remainingMs: number): void {
    clearTimeout(this.#expiryTimer);
    this.#expiresAt = now() + remainingMs;
    this.#extensionTimer = startTimer(remainingMs / 3, () => void this.#extend());
    this.#expiryTimer = startTimer(remainingMs, () => this.expire());
  }

  async #extend(): Promise<void> {
    const encode = () => ({ receipt: this.#receipt, lease_seconds: this.#seconds });
    // If a node hangs, there must be time to try another before the lease expires.
    const timeoutMs = Math.max((this.#seconds * 1000) / 3, EXTENSION_TIMEOUT_MIN_MS);
    this.#extension = this.#owner.extensions.submit({ encode, timeoutMs }, this.#expiresAt);
    try {
      const remainingMs = (await this.#extension.result).lease_remaining_ms;
      if (this.#state === "held") this.#schedule(remainingMs ?? this.#seconds * 1000);
    } catch (error) {
      // After any other error, the lease is still valid until the expiry timer fires.
      const lost = asLeaseLost(error);
      if (lost) this.#lose(lost);
      else this.#extensionError = error;
    }
  }

  /** Treats the lease as lost because its time has run out. */
  expire(): void {
    const reason =
      "its lease expired; check that the broker is reachable and that no handler blocks the " +
      "event loop";
    this.#lose(leaseLost(reason, this.#extensionError));
  }

  #lose(error: LeaseLost): void {
    if (this.#state !== "held") return;
    this.#leave("lost");
    this.cancel(error);
    this.#owner.report(error, this.message);
    this.#owner.onLost(this);
  }

  #leave(state: Exclude<State, "held">): void {
    this.#state = state;
    clearTimeout(this.#extensionTimer);
    clearTimeout(this.#expiryTimer);
    this.#extension?.fail();
  }
}

function encodeRelease(receipt: string, { outcome, reason, delaySeconds }: Release): object {
  return {
    receipt,
    outcome,
    reason: reason && truncate(reason),
    delay_seconds: delaySeconds,
  };
}

/** Counts code points, as the broker does. Each takes at most two UTF-16 units. */
function truncate(reason: string): string {
  return [...reason.slice(0, 2 * REASON_LENGTH_MAX)].slice(0, REASON_LENGTH_MAX).join("");
}

export function leaseLost(reason: string, cause?: unknown): LeaseLost {
  const detail = `the message may be delivered again, because ${reason}`;
  return new LeaseLost({ code: "lease-lost", detail, cause });
}

/** A lost lease is definite even if an earlier attempt got no response. */
function asLeaseLost(error: unknown): LeaseLost | undefined {
  const last = error instanceof OutcomeUnknown ? error.cause : error;
  return last instanceof LeaseLost ? last : undefined;
}
