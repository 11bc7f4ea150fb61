/**
 * The receive loop: polls for messages, runs handlers, and shuts down gracefully.
 *
 * Each batch of acknowledgments is sent in a poll that does not wait, and that asks for as many
 * messages as it acknowledges. A long poll fills the capacity that these polls leave free.
 */

import { randomUUID } from "node:crypto";
import { type Attempt, Batcher, type Job, type Results } from "./batcher.js";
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
/** Also limits a batch of acknowledgments, which polls for as many messages as it settles. */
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
  /** The acknowledgments that its first attempt carries. */
  acks: Job[];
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
  /** The polls that may have leased messages and have no response yet. */
  readonly #openPolls = new Set<Poll>();
  /** The number of polls with acknowledgments that are being sent or retried. */
  #ackPollCount = 0;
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
    const { transport } = context;
    const path = `${this.#path}/settlements`;
    this.#leaseOwner = {
      acks: new Batcher(transport, path, "ack", POLL_SIZE_MAX, this.#sendAcks.bind(this)),
      extensions: new Batcher(transport, path, "extend", SETTLEMENT_SIZE_MAX),
      releases: new Batcher(transport, path, "release", SETTLEMENT_SIZE_MAX),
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
    try {
      await this.#receive();
    } finally {
      this.stop();
      await Promise.all([this.#requeueUnstarted(), this.#finishHandlers()]);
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
    let used = this.#prefetched.size + this.#running.size + this.#settling.size;
    // If an acknowledgment ends before its poll does, the poll may still bring a message for it.
    for (const poll of this.#openPolls) for (const ack of poll.acks) if (ack.isDone) used++;
    return this.#capacity - used;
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

  /** Polls until stopped. */
  async #receive(): Promise<void> {
    const { signal } = this.#stopping;
    for (;;) {
      await this.#changed.wait(() => this.#isStopping || this.#freeCapacity > 0);
      if (this.#isStopping) return;
      const size = Math.min(this.#freeCapacity, POLL_SIZE_MAX);
      // The response to another poll can arrive before this function resumes.
      if (size <= 0) continue;
      const startedAt = now();
      const result = await this.#poll({ key: randomUUID(), size, acks: [] }, POLL_WAIT_SECONDS);
      if (result instanceof Failure) {
        if (!this.#isStopping) throw result.error;
      } else if (result.length === 0) {
        await sleep(startedAt + EMPTY_POLL_INTERVAL_MS - now(), signal);
      }
    }
  }

  /** Retries one poll until it succeeds, fails permanently or the consumer stops. */
  async #poll(poll: Poll, waitSeconds: number): Promise<Delivery[] | Failure> {
    const request = this.#pollRequest(poll, waitSeconds);
    const retrier = new Retrier(this.#context.transport);
    const wasOpen = this.#openPolls.has(poll);
    let isRepeated = wasOpen;
    this.#openPolls.add(poll);
    const result = await retrier.run(request, Infinity, this.#stopping.signal, (error) => {
      isRepeated = true;
      this.#report(error);
    });
    if (!(result instanceof Failure)) this.#accept(poll, result, isRepeated);
    else if (!(this.#isStopping && (wasOpen || result.isAmbiguous))) this.#openPolls.delete(poll);
    return result;
  }

  /** Only the first attempt is a poll, so that a failing poll cannot hold up its acks. */
  async #sendAcks(
    acks: Job[],
    settlements: Request<Results>,
    attempt: Attempt,
  ): Promise<Results | Failure> {
    if (this.#isStopping || acks[0]?.lastError) return attempt(settlements);
    const poll = { key: randomUUID(), size: acks.length, acks };
    const request = this.#pollRequest(poll, 0, settlements.body);
    const parse = (json: unknown) => ({
      deliveries: request.parse(json),
      results: settlements.parse((json as { settlements: unknown }).settlements),
    });
    this.#openPolls.add(poll);
    this.#ackPollCount++;
    const response = await attempt({ ...request, parse });
    if (!(response instanceof Failure)) this.#accept(poll, response.deliveries, false);
    else if (response.isAmbiguous) void this.#recover(poll);
    else this.#openPolls.delete(poll);
    this.#ackPollCount--;
    this.#changed.notify();
    if (!(response instanceof Failure)) return response.results;
    return response.error.retryable ? response : attempt(settlements);
  }

  /** Gets the messages of a poll whose response was lost, once there is room for them. */
  async #recover(poll: Poll): Promise<void> {
    this.#ackPollCount++;
    await this.#changed.wait(() => this.#isStopping || poll.acks.every((ack) => ack.isDone));
    if (!this.#isStopping) {
      const result = await this.#poll(poll, 0);
      // If the error persists, the next long poll throws it.
      if (result instanceof Failure && !this.#isStopping) this.#report(result.error);
    }
    this.#ackPollCount--;
    this.#changed.notify();
  }

  #pollRequest({ key, size }: Poll, waitSeconds: number, settlements = ""): Request<Delivery[]> {
    const rest = settlements && `,"settlements":${settlements}`;
    return {
      method: "POST",
      path: `${this.#path}/leases`,
      body: `{"max_messages":${size},"wait_seconds":${waitSeconds}${rest}}`,
      headers: { "idempotency-key": key },
      timeoutMs: ATTEMPT_TIMEOUT_MS + waitSeconds * 1000,
      parse(json) {
        const { messages } = json as { messages: Delivery[] };
        if (messages.every((it) => it.receipt && it.lease_remaining_ms >= 0)) return messages;
        throw new TypeError("a message has no lease");
      },
    };
  }

  #accept(poll: Poll, deliveries: Delivery[], isRepeated: boolean): void {
    this.#openPolls.delete(poll);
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

  async #repeatAtShutdown(poll: Poll): Promise<void> {
    const request = { ...this.#pollRequest(poll, 0), timeoutMs: RECOVERY_TIMEOUT_MS / 2 };
    const deadline = now() + Math.min(this.#context.timeoutMs, RECOVERY_TIMEOUT_MS);
    const result = await new Retrier(this.#context.transport).run(request, deadline);
    if (result instanceof Failure) this.#report(result.error);
    else this.#accept(poll, result, true);
  }

  /** Ends the polls before it releases anything, or they would lease the same messages. */
  async #requeueUnstarted(): Promise<void> {
    await this.#changed.wait(() => this.#ackPollCount === 0);
    await Promise.all([...this.#openPolls].map((poll) => this.#repeatAtShutdown(poll)));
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
