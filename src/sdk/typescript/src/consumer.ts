/** The receive loop: polls for messages, runs handlers, and shuts down gracefully. */

import { randomUUID } from "node:crypto";
import { Batcher } from "./batcher.js";
import { TertuliaError } from "./errors.js";
import { Lease, type LeaseOwner, leaseLost, type Release } from "./lease.js";
import { type Delivery, type Message, Reject, Retry } from "./message.js";
import { onShutdownSignal } from "./signals.js";
import { Condition, now, sleep, startTimer, toMilliseconds } from "./time.js";
import type { Tracer } from "./tracing.js";
import {
  ATTEMPT_TIMEOUT_MS,
  Failure,
  pathSegment,
  type Request,
  Retrier,
  type Transport,
} from "./transport.js";

const POLL_WAIT_SECONDS = 20;
const POLL_SIZE_MAX = 100;
const SETTLEMENT_SIZE_MAX = 1_000;
/** A node that is stopping answers polls at once, which must not cause a busy loop. */
const EMPTY_POLL_INTERVAL_MS = 100;
/** How long shutdown tries to recover the messages of the poll that it aborted. */
const RECOVERY_TIMEOUT_MS = 10_000;
/** How long shutdown waits for cancelled handlers to stop. */
const CANCELLATION_TIMEOUT_MS = 2_000;

export interface Subscription {
  topic: string;
  subscription: string;
}

/** Processes a message. Returning acknowledges it, and throwing counts as a failed delivery. */
export type Handler = (message: Message) => unknown;

export interface ConsumeOptions {
  /** The maximum number of handlers that run at the same time. Default: 1. */
  concurrency?: number | undefined;
  /** How many more messages to lease before a handler is free. Default: 0. */
  prefetch?: number | undefined;
  /** Seconds after which a handler is cancelled and its delivery fails. Default: 1800. */
  maxProcessing?: number | undefined;
  /** Seconds that running handlers get to finish during shutdown. Default: 25. */
  grace?: number | undefined;
  /** Starts a graceful shutdown. Without it, SIGINT and SIGTERM do. */
  stop?: AbortSignal | undefined;
  /** Receives the errors that do not stop the consumer. Default: write to standard error. */
  onError?: ((error: unknown, message?: Message) => unknown) | undefined;
}

export interface ConsumerContext {
  transport: Transport;
  timeoutMs: number;
  tracer: Tracer | undefined;
}

/** A poll keeps its key and size across retries, so that any node returns the same messages. */
interface Poll {
  key: string;
  size: number;
}

export class Consumer {
  readonly #context: ConsumerContext;
  readonly #path: string;
  readonly #handler: Handler;
  readonly #options: ConsumeOptions;
  readonly #concurrency: number;
  readonly #capacity: number;
  readonly #maxProcessingMs: number;
  readonly #graceMs: number;
  readonly #leaseOwner: LeaseOwner;
  readonly #stopping = new AbortController();
  readonly #changed = new Condition();
  /** A message is in exactly one of these three sets, and counts toward the capacity meanwhile. */
  readonly #prefetched = new Set<Lease>();
  readonly #running = new Set<Lease>();
  readonly #settling = new Set<Lease>();
  /** The queue's lease duration, as far as the polls have revealed it. */
  #leaseSeconds = 1;
  #isGraceSkipped = false;

  constructor(
    context: ConsumerContext,
    source: string | Subscription,
    handler: Handler,
    options: ConsumeOptions,
  ) {
    const { concurrency = 1, prefetch = 0, maxProcessing = 1800, grace = 25 } = options;
    if (typeof handler !== "function") throw new TypeError("the handler must be a function");
    this.#context = context;
    this.#path = sourcePath(source);
    this.#handler = handler;
    this.#options = options;
    this.#concurrency = requireInteger("concurrency", concurrency, 1);
    this.#capacity = concurrency + requireInteger("prefetch", prefetch, 0);
    this.#maxProcessingMs = toMilliseconds("maxProcessing", maxProcessing);
    if (maxProcessing === 0) throw new RangeError("maxProcessing must be greater than 0");
    this.#graceMs = toMilliseconds("grace", grace);
    const batcher = (action: string) =>
      new Batcher(context.transport, `${this.#path}/settlements`, action, SETTLEMENT_SIZE_MAX);
    this.#leaseOwner = {
      acks: batcher("ack"),
      extensions: batcher("extend"),
      releases: batcher("release"),
      timeoutMs: context.timeoutMs,
      report: (error, message) => this.#report(error, message),
      onLost: (lease) => {
        this.#prefetched.delete(lease);
        this.#changed.notify();
      },
    };
  }

  stop(): void {
    this.#stopping.abort();
    this.#changed.notify();
  }

  /** Consumes until stopped. After an error that cannot be retried, shuts down and throws it. */
  async run(): Promise<void> {
    const stopListening = this.#listenForStop();
    let interrupted: Poll | undefined;
    try {
      interrupted = await this.#receive();
    } finally {
      this.stop();
      await Promise.all([this.#requeueUnstarted(interrupted), this.#finishHandlers()]);
      await this.#changed.wait(() => this.#settling.size === 0);
      // Only operations that are no longer needed can still be in flight.
      const { acks, extensions, releases } = this.#leaseOwner;
      for (const batcher of [acks, extensions, releases]) batcher.abort();
      stopListening();
    }
  }

  get #isStopping(): boolean {
    return this.#stopping.signal.aborted;
  }

  get #freeCapacity(): number {
    return this.#capacity - this.#prefetched.size - this.#running.size - this.#settling.size;
  }

  #listenForStop(): () => void {
    const { stop } = this.#options;
    if (!stop) {
      let signalCount = 0;
      return onShutdownSignal(() => {
        this.#isGraceSkipped = ++signalCount > 1;
        this.stop();
      });
    }
    const onAbort = () => this.stop();
    if (stop.aborted) this.stop();
    stop.addEventListener("abort", onAbort);
    return () => stop.removeEventListener("abort", onAbort);
  }

  /** Polls until stopped. Returns the last poll if it may have leased messages. */
  async #receive(): Promise<Poll | undefined> {
    const { signal } = this.#stopping;
    for (;;) {
      await this.#changed.wait(() => this.#isStopping || this.#freeCapacity > 0);
      if (this.#isStopping) return undefined;
      const poll = { key: randomUUID(), size: Math.min(this.#freeCapacity, POLL_SIZE_MAX) };
      const request = this.#pollRequest(poll, POLL_WAIT_SECONDS);
      const startedAt = now();
      const retrier = new Retrier(this.#context.transport);
      let isRepeated = false;
      const result = await retrier.run(request, Infinity, signal, (error) => {
        isRepeated = true;
        this.#report(error);
      });
      if (result instanceof Failure) {
        if (!this.#isStopping) throw result.error;
        return result.isAmbiguous ? poll : undefined;
      }
      this.#accept(result, isRepeated);
      if (result.length === 0) await sleep(startedAt + EMPTY_POLL_INTERVAL_MS - now(), signal);
    }
  }

  #pollRequest({ key, size }: Poll, waitSeconds: number): Request<Delivery[]> {
    return {
      method: "POST",
      path: `${this.#path}/leases`,
      body: JSON.stringify({ max_messages: size, wait_seconds: waitSeconds }),
      headers: { "idempotency-key": key },
      timeoutMs: ATTEMPT_TIMEOUT_MS + waitSeconds * 1000,
      parse(json) {
        const { messages } = json as { messages: Delivery[] };
        if (messages.every((it) => it.receipt && it.lease_remaining_ms >= 0)) return messages;
        throw new TypeError("a message has no lease");
      },
    };
  }

  #accept(deliveries: Delivery[], isRepeated: boolean): void {
    for (const delivery of deliveries) {
      const seconds = Math.ceil(delivery.lease_remaining_ms / 1000);
      // A repeated poll returns leases that are partly used, and so understates their duration.
      this.#leaseSeconds = Math.max(seconds, isRepeated ? this.#leaseSeconds : 1);
      this.#prefetched.add(new Lease(this.#leaseOwner, delivery, this.#leaseSeconds));
    }
    this.#startHandlers();
  }

  #startHandlers(): void {
    for (const lease of this.#prefetched) {
      if (this.#isStopping || this.#running.size >= this.#concurrency) return;
      if (lease.isHeld) {
        this.#prefetched.delete(lease);
        this.#running.add(lease);
        void this.#process(lease);
      } else {
        lease.expire();
      }
    }
  }

  /** A handler keeps its slot until it stops, even if it ignores its cancellation. */
  async #process(lease: Lease): Promise<void> {
    const timer = startTimer(this.#maxProcessingMs, () => this.#timeOut(lease));
    // A cancelled handler may never stop, and its timer must not outlive the consumer.
    lease.message.signal.addEventListener("abort", () => clearTimeout(timer));
    const outcome = await this.#callHandler(lease.message);
    clearTimeout(timer);
    this.#running.delete(lease);
    void this.#settle(lease, outcome);
    this.#startHandlers();
    this.#changed.notify();
  }

  async #callHandler(message: Message): Promise<"ack" | Release> {
    const { tracer } = this.#context;
    const { traceparent, signal } = message;
    const handler = this.#handler;
    const run = () => handler(message);
    try {
      await (tracer && traceparent ? tracer.restore(traceparent, run) : run());
      return "ack";
    } catch (error) {
      if (error instanceof Reject) return { outcome: "poison", reason: error.message };
      if (error instanceof Retry) {
        return { outcome: "failed", reason: describe(error), delaySeconds: error.delay };
      }
      // A handler that was asked to stop has not failed.
      if (signal.aborted) return { outcome: "requeue" };
      this.#report(error, message);
      return { outcome: "failed", reason: describe(error) };
    }
  }

  #timeOut(lease: Lease): void {
    const reason = `the handler exceeded maxProcessing (${this.#maxProcessingMs / 1000} s)`;
    const error = leaseLost(reason);
    void lease.settle({ outcome: "failed", reason });
    lease.cancel(error);
    this.#report(error, lease.message);
  }

  async #settle(lease: Lease, outcome: "ack" | Release): Promise<void> {
    this.#settling.add(lease);
    await lease.settle(outcome);
    this.#settling.delete(lease);
    this.#changed.notify();
  }

  /** Recovers the poll before it releases anything, or the poll would lease the same messages. */
  async #requeueUnstarted(interrupted: Poll | undefined): Promise<void> {
    if (interrupted) {
      const request = { ...this.#pollRequest(interrupted, 0), timeoutMs: RECOVERY_TIMEOUT_MS / 2 };
      const deadline = now() + Math.min(this.#context.timeoutMs, RECOVERY_TIMEOUT_MS);
      const result = await new Retrier(this.#context.transport).run(request, deadline);
      if (result instanceof Failure) this.#report(result.error);
      else this.#accept(result, true);
    }
    for (const lease of this.#prefetched) void this.#settle(lease, { outcome: "requeue" });
    this.#prefetched.clear();
  }

  async #finishHandlers(): Promise<void> {
    await this.#changed.wait(() => this.#running.size === 0 || this.#isGraceSkipped, this.#graceMs);
    const reason = new DOMException("the consumer is shutting down", "AbortError");
    for (const lease of this.#running) lease.cancel(reason);
    await this.#changed.wait(() => this.#running.size === 0, CANCELLATION_TIMEOUT_MS);
    for (const lease of this.#running) {
      // The handler may yet have effects, so its lease is left to expire.
      if (lease.isHeld) {
        const error = leaseLost("its handler was still running at shutdown");
        this.#report(error, lease.message);
      }
      lease.abandon();
      // Sends nothing new, but waits for the release of a handler that has timed out.
      void this.#settle(lease, { outcome: "requeue" });
    }
  }

  #report(error: unknown, message?: Message): void {
    const onError = this.#options.onError ?? logError;
    // A failing callback must not stop the consumer, whether it throws or rejects.
    (async () => onError(error, message))().catch((failure) => logError(failure, message));
  }
}

function sourcePath(source: string | Subscription): string {
  if (typeof source !== "object") return `/v1/queues/${pathSegment(source)}`;
  return `/v1/topics/${pathSegment(source.topic)}/subscriptions/${pathSegment(source.subscription)}`;
}

function requireInteger(name: string, value: number, min: number): number {
  if (Number.isSafeInteger(value) && value >= min) return value;
  throw new RangeError(`${name} must be an integer of at least ${min}`);
}

/** Formats any thrown value as `Type: message`. */
function describe(error: unknown): string {
  try {
    if (!(error instanceof Error)) return `Error: ${String(error)}`;
    return `${error.name === "Error" ? error.constructor.name : error.name}: ${error.message}`;
  } catch {
    return "Error: the thrown value cannot be converted to a string";
  }
}

/** Omits the error's other properties, which often hold requests and their credentials. */
function logError(error: unknown, message?: Message): void {
  const subject = message ? `message ${message.id}: ` : "";
  const stack = error instanceof Error && !(error instanceof TertuliaError) && error.stack;
  console.error(`tertulia: ${subject}${stack || describe(error)}`);
}
