/** Runs handlers, keeps a bad job from harming the others, and shuts down gracefully. */

import { AsyncResource } from "node:async_hooks";
import { setMaxListeners } from "node:events";
import { AbandonedLease } from "./abandoned.js";
import { Capacity } from "./capacity.js";
import { HandlerStuck, TertuliaError } from "./errors.js";
import { describe, describeFailure } from "./failures.js";
import { exit, onShutdownSignal } from "./host.js";
import { HAND_BACK, type Lease, leaseLost, type Outcome, type Release } from "./lease.js";
import { createLivenessFile, showLiveness } from "./liveness.js";
import { type Message, Postpone, Reject, Retry } from "./message.js";
import { checkOptions } from "./options.js";
import { type Handler, Receiver, type Source, type Subscription } from "./receiver.js";
import { Condition, now, Timer, toMilliseconds } from "./time.js";
import { type TracingOptions, traceHandler } from "./tracing.js";
import { queuePath, subscriptionPath, type Transport } from "./transport.js";
import { handlerCount, type Limits } from "./watchdog.js";

/** The least time that a cancelled handler gets to stop. */
const CANCELLATION_TIMEOUT_MS = 2_000;
/** For how long a message is handed back if it has to wait for the handler of another consumer. */
const CONFLICT_DELAY_SECONDS = 5;
/** How long after one suspect the next is likely, because a crash leaves several. */
const SUSPECTS_EXPECTED_MS = 60_000;
/** How long the code after `consume` may run in a standalone worker that has abandoned a handler. */
const EXIT_TIMEOUT_MS = 2_000;

/** Handlers by the name of their queue, or by `topic/subscription`. */
export type Handlers = Readonly<Record<string, Handler>>;

export interface ConsumeOptions {
  /** The maximum number of handlers that run at the same time. Default: 1. */
  concurrency?: number | undefined;
  /** How many more messages to lease before a handler is free. Default: 0. */
  prefetch?: number | undefined;
  /** Seconds after which a handler is cancelled and its delivery fails. Default: 1800. */
  maxProcessing?: number | undefined;
  /** Seconds that running handlers get to finish during shutdown, or once cancelled. Default: 25. */
  grace?: number | undefined;
  /** Starts a graceful shutdown. Without it, SIGINT and SIGTERM do. */
  stop?: AbortSignal | undefined;
  /**
   * Whether the process is only a worker. The library then ends the process if a handler keeps it
   * from exiting, or blocks the event loop for good. Default: false.
   */
  standalone?: boolean | undefined;
  /** A file that is touched every five seconds, unless the process is stuck. */
  livenessFile?: string | undefined;
  /** Receives the errors that do not stop the consumer. Default: write to standard error. */
  onError?: ((error: unknown, message?: Message) => unknown) | undefined;
}

export interface ConsumerContext extends TracingOptions {
  transport: Transport;
  timeoutMs: number;
  scheduler: Scheduler;
  hasCustomFetch: boolean;
}

/** A running handler. */
interface Run {
  lease: Lease;
  groupKey: string | undefined;
  /** Enforces `maxProcessing`, and after that, the grace period. */
  timer: Timer;
  /** `overdue`: it has timed out. `stuck`: its consumer has given up on it. */
  state: "healthy" | "overdue" | "stuck";
  /** The outcome, if the handler no longer decides it. */
  failure?: Release;
  startedAt: number;
  /** Holds the message if the handler has outlived its consumer. */
  abandoned?: AbandonedLease;
}

/** The handlers of all clients, by message. A stuck one outlives its consumer. */
const runs = new Map<string, Run>();
/** The number of running consumers of all clients. */
let consumerCount = 0;

/** The state that the consumers of one client share. Notify it after every change. */
export class Scheduler extends Condition {
  readonly consumers = new Set<Consumer>();
  readonly receivers = new Set<Receiver>();
  /**
   * A message that may have crashed a worker. Until it is settled, no poll or other handler starts.
   * Open polls are awaited, because an aborted one can go on leasing messages behind a proxy.
   */
  suspect: Lease | undefined;
  #lastSuspectAt = -Infinity;
  #isNotified = false;

  get expectsSuspects(): boolean {
    return now() < this.#lastSuspectAt + SUSPECTS_EXPECTED_MS;
  }

  override notify(): void {
    if (this.#isNotified) return;
    this.#isNotified = true;

    queueMicrotask(() => {
      this.#isNotified = false;
      if (!this.suspect) this.#isolateNextSuspect();
      for (const consumer of this.consumers) consumer.startHandlers();
      super.notify();
    });
  }

  /** Lets other jobs run again, if `lease` is the suspect. */
  endIsolation(lease: Lease): void {
    if (this.suspect !== lease) return;
    this.suspect = undefined;
    this.#lastSuspectAt = now();
  }

  #isolateNextSuspect(): void {
    for (const consumer of this.consumers) this.suspect ??= consumer.findSuspect();
    if (!this.suspect) return;

    const { message, source } = this.suspect;
    console.warn(
      `tertulia: message ${message.uuid} from ${source.name} runs alone, because it may have ` +
        "crashed a worker: an earlier delivery was never settled. Other jobs wait until it ends",
    );
  }
}

export class Consumer {
  readonly capacity: Capacity;
  readonly limits: Limits;
  readonly #context: ConsumerContext;
  readonly #scheduler: Scheduler;
  readonly #sources: Source[];
  readonly #options: ConsumeOptions;
  readonly #concurrency: number;
  readonly #stopping = new AbortController();
  readonly #prefetched = new Set<Lease>();
  readonly #running = new Map<Lease, Run>();
  /** Handlers run in the async context of `consume`, whatever has notified the scheduler. */
  readonly #scope = new AsyncResource("tertulia");
  #error: unknown;
  #isStopRequested = false;
  #isGraceSkipped = false;
  #signalCount = 0;

  constructor(context: ConsumerContext, sources: Source[], options: ConsumeOptions = {}) {
    checkOptions("consume", options, [
      "concurrency",
      "prefetch",
      "maxProcessing",
      "grace",
      "stop",
      "standalone",
      "livenessFile",
      "onError",
    ]);
    const { concurrency = 1, prefetch = 0, maxProcessing = 1800, grace = 25 } = options;
    this.#context = context;
    this.#scheduler = context.scheduler;
    this.#sources = sources;
    this.#options = options;
    this.#concurrency = requireInteger("concurrency", concurrency, 1);
    this.capacity = new Capacity(concurrency + requireInteger("prefetch", prefetch, 0), 1);
    if (maxProcessing === 0) throw new RangeError("maxProcessing must be greater than 0");
    this.limits = {
      maxProcessingMs: toMilliseconds("maxProcessing", maxProcessing),
      graceMs: toMilliseconds("grace", grace),
      standalone: requireBoolean("standalone", options.standalone ?? false),
      livenessFile: createLivenessFile(options.livenessFile),
    };
    // Every receiver listens to it.
    setMaxListeners(Infinity, this.stopping);
  }

  get stopping(): AbortSignal {
    return this.#stopping.signal;
  }

  /** Starts a graceful shutdown, after which `run` throws `error`, if there is one. */
  stop(error?: unknown): void {
    this.#error ??= error;
    this.#isStopRequested ||= !error;
    this.#stopping.abort();
    this.#scheduler.notify();
  }

  /** Consumes until stopped. After an error that cannot be retried, shuts down and throws it. */
  async run(): Promise<void> {
    const stopListening = this.#listenForStop();
    const stopLiveness = showLiveness(this.limits.livenessFile);
    const receivers = this.#sources.map((source) => new Receiver(this.#context, this, source));
    this.#scheduler.consumers.add(this);
    consumerCount++;
    for (const receiver of receivers) this.#scheduler.receivers.add(receiver);
    await Promise.all(receivers.map((it) => it.run().catch((error) => this.stop(error))));
    const graceEndsAt = now() + this.limits.graceMs;
    await Promise.all([this.#handBackUnstarted(receivers), this.#finishHandlers()]);
    await this.#finishSettlements(receivers, graceEndsAt);
    await Promise.all(receivers.map((it) => it.close()));
    for (const receiver of receivers) this.#scheduler.receivers.delete(receiver);
    this.#scheduler.consumers.delete(this);
    this.#scheduler.notify();
    stopListening();
    stopLiveness();
    consumerCount--;
    if (this.limits.standalone && runs.size > 0) {
      setTimeout(() => this.#exitIfAbandoned(), EXIT_TIMEOUT_MS).unref();
    }
    if (this.#error) throw this.#error;
  }

  #exitIfAbandoned(): void {
    if (consumerCount > 0 || runs.size === 0) return;
    exit(this.#exitStatus, "a cancelled handler is still running");
  }

  get #exitStatus(): number {
    return this.#error ? 1 : 0;
  }

  #onSignal(): void {
    this.#isGraceSkipped = ++this.#signalCount > 1;
    this.stop();
  }

  #listenForStop(): () => void {
    const { stop } = this.#options;
    if (!stop) {
      return onShutdownSignal({
        standalone: this.limits.standalone,
        onSignal: () => this.#onSignal(),
        exitStatus: () => this.#exitStatus,
      });
    }
    const onAbort = () => this.stop();
    if (stop.aborted) this.stop();
    stop.addEventListener("abort", onAbort);
    return () => stop.removeEventListener("abort", onAbort);
  }

  /** Takes a new lease. If there is no room for it, hands it back and returns false. */
  accept(lease: Lease): boolean {
    const { id, uuid, fencingToken } = lease.message;
    const earlier = runs.get(this.#key(lease, uuid))?.lease;
    if (earlier?.message.id === id && earlier.message.fencingToken < fencingToken) {
      earlier.lose(leaseLost("its lease has ended"));
    }

    const hasRoom = this.#prefetched.size + this.#running.size < this.capacity.limit;
    if (hasRoom) this.#prefetched.add(lease);
    else this.#settle(lease, HAND_BACK);
    return hasRoom;
  }

  /** Reacts to the loss of a lease. A running handler keeps its time limit. */
  discard(lease: Lease): void {
    if (!this.#running.has(lease)) this.#settle(lease, HAND_BACK);
  }

  findSuspect(): Lease | undefined {
    if (this.stopping.aborted) return undefined;
    return [...this.#prefetched].find((lease) => lease.message.suspect);
  }

  startHandlers(): void {
    const { suspect, receivers } = this.#scheduler;
    for (const lease of this.#prefetched) {
      if (this.stopping.aborted) return;
      if (!suspect) {
        if (this.#running.size >= this.#concurrency) return;
        this.#tryStart(lease);
      } else if (lease !== suspect) {
        this.#settle(lease, HAND_BACK);
      } else if ([...receivers].every((it) => it.holdsOnly(lease))) {
        this.#tryStart(lease);
      }
    }
  }

  /** Qualifies a uuid or a group, which are unique only within one queue. */
  #key({ source }: Lease, name: string): string {
    return `${this.#context.transport.endpoints}${source.path} ${name}`;
  }

  #tryStart(lease: Lease): void {
    const { message, orderedGroup } = lease;
    const copy = runs.get(this.#key(lease, message.uuid));
    const groupKey = orderedGroup && this.#key(lease, orderedGroup);
    const conflict =
      copy ?? (groupKey && [...runs.values()].find((it) => it.groupKey === groupKey));

    if (!lease.isHeld) {
      lease.expire();
    } else if (!conflict) {
      void this.#scope.runInAsyncScope(() => this.#process(lease, groupKey));
    } else if (copy?.state === "stuck") {
      const reason = "the handler of an earlier delivery is still running in this worker";
      this.#settle(lease, { outcome: "failed", reason });
    } else if (!this.#running.has(conflict.lease)) {
      this.#settle(lease, { ...HAND_BACK, delaySeconds: CONFLICT_DELAY_SECONDS });
    }
  }

  /** A handler keeps its slot and its lease until it stops, even if it has been cancelled. */
  async #process(lease: Lease, groupKey: string | undefined): Promise<void> {
    const key = this.#key(lease, lease.message.uuid);
    const timer = new Timer(this.limits.maxProcessingMs, () => this.#timeOut(run));
    const run: Run = { lease, groupKey, timer, state: "healthy", startedAt: now() };
    this.#prefetched.delete(lease);
    this.#running.set(lease, run);
    lease.start();
    runs.set(key, run);
    handlerCount[0] = runs.size;
    const outcome = await this.#callHandler(lease);
    run.timer.cancel();
    runs.delete(key);
    handlerCount[0] = runs.size;
    void run.abandoned?.settle(run.failure ?? outcome);
    this.#settle(lease, run.failure ?? outcome);
  }

  async #callHandler({ message, source }: Lease): Promise<Outcome> {
    const { name, handler } = source;
    try {
      await traceHandler(this.#context, name, message, () => handler(message));
      return "ack";
    } catch (error) {
      if (error instanceof Postpone) return { outcome: "requeue", delaySeconds: error.delay };
      if (error instanceof Reject) return { outcome: "poison", reason: error.message };
      if (error instanceof Retry) {
        return { outcome: "failed", reason: describeFailure(error), delaySeconds: error.delay };
      }
      // A handler that was asked to stop has not failed.
      if (message.signal.aborted) return HAND_BACK;
      this.report(error, message);
      return { outcome: "failed", reason: describeFailure(error) };
    }
  }

  #timeOut(run: Run): void {
    const reason = `the handler exceeded maxProcessing (${this.limits.maxProcessingMs / 1000} s)`;
    const error = leaseLost(reason);
    run.failure = { outcome: "failed", reason };
    this.#expectStop(run);
    run.lease.cancel(error);
    this.report(error, run.lease.message);
  }

  /** Gives a cancelled handler the grace period, and then shuts the consumer down. */
  #expectStop(run: Run): void {
    this.#enter(run, "overdue");
    run.timer = new Timer(Math.max(this.limits.graceMs, CANCELLATION_TIMEOUT_MS), () => {
      this.#enter(run, "stuck");
      this.stop(new HandlerStuck(run.lease.source.name, run.lease.message.uuid));
    });
  }

  #enter(run: Run, state: "overdue" | "stuck"): void {
    run.state = state;
    run.timer.cancel();
  }

  #settle(lease: Lease, outcome: Outcome): void {
    this.#prefetched.delete(lease);
    this.#running.delete(lease);
    void lease.settle(outcome).then(() => {
      this.#scheduler.endIsolation(lease);
      this.#scheduler.notify();
    });
    this.#scheduler.notify();
  }

  /** Ends the polls before it hands anything back, or they would lease the same messages. */
  async #handBackUnstarted(receivers: Receiver[]): Promise<void> {
    await Promise.all(receivers.map((it) => it.endPolls()));
    for (const lease of this.#prefetched) this.#settle(lease, HAND_BACK);
  }

  async #finishHandlers(): Promise<void> {
    const isDone = () => [...this.#running.values()].every((run) => run.state === "stuck");
    await this.#scheduler.wait(() => isDone() || this.#isGraceSkipped, this.limits.graceMs);
    const reason = new DOMException("the consumer is shutting down", "AbortError");
    for (const lease of this.#running.keys()) lease.cancel(reason);
    // A stuck handler must not cost its neighbors a failure. Their `maxProcessing` ends this wait.
    if (this.#error instanceof HandlerStuck) {
      await this.#scheduler.wait(() => isDone() || this.#isStopRequested);
    }
    await this.#scheduler.wait(isDone, CANCELLATION_TIMEOUT_MS);
    this.#abandonHandlers();
  }

  /** Leaves the remaining handlers running, and has their leases extended until they end. */
  #abandonHandlers(): void {
    const { maxProcessingMs, graceMs } = this.limits;
    const kept = [...this.#running.values()].filter(
      (it) => it.state !== "stuck" && it.lease.isHeld,
    );
    for (const run of kept) {
      const deadline = run.startedAt + maxProcessingMs + graceMs;
      run.abandoned = new AbandonedLease(this.#context, run.lease, this.limits, deadline);
    }

    // For the leases that are kept, this only frees their slots.
    for (const [lease, run] of this.#running) {
      this.#enter(run, "stuck");
      this.#settle(lease, run.failure ?? HAND_BACK);
    }

    if (kept.length > 0) {
      console.warn(
        `tertulia: ${kept.length} handler(s) did not stop at shutdown; if the process exits ` +
          "before they end, their messages are delivered again without a failure",
      );
    }
  }

  /** Settlements get the timeout of a call, or the rest of the grace period if that is longer. */
  async #finishSettlements(receivers: Receiver[], graceEndsAt: number): Promise<void> {
    const isDone = () => receivers.every((receiver) => receiver.isSettled);
    await this.#scheduler.wait(isDone, this.#context.timeoutMs);
    await this.#scheduler.wait(() => isDone() || this.#isGraceSkipped, graceEndsAt - now());
  }

  report(error: unknown, message?: Message): void {
    const onError = this.#options.onError ?? logError;
    // A failing callback must not stop the consumer, whether it throws or rejects.
    (async () => onError(error, message))().catch((failure) => logError(failure, message));
  }
}

/** Accepts the arguments of both forms of `consume`. */
export function parseConsume([first, second, third]: unknown[]): [Source[], ConsumeOptions] {
  if (typeof first === "string") return [[parseSource(first, second)], third as ConsumeOptions];
  if (typeof second === "function") {
    checkOptions("the source", first as Subscription, ["topic", "subscription"]);
    const { topic = "", subscription = "" } = first as Subscription;
    return [[parseSource(`${topic}/${subscription}`, second)], third as ConsumeOptions];
  }
  const sources = Object.entries(first ?? {}).map((entry) => parseSource(...entry));
  if (sources.length > 0) return [sources, second as ConsumeOptions];
  throw new TypeError("consume takes a queue and a handler, or an object of handlers by queue");
}

function parseSource(name: string, handler: unknown): Source {
  if (typeof handler !== "function")
    throw new TypeError(`the handler of ${name} must be a function`);
  return { name, ...locate(name), handler: handler as Handler };
}

/** Resolves the name of a queue, or `topic/subscription`. */
export function locate(name: string): Pick<Source, "path" | "topic"> {
  const slash = name.indexOf("/");
  const topic = slash < 0 ? undefined : name.slice(0, slash);
  const path =
    topic === undefined ? queuePath(name) : subscriptionPath(topic, name.slice(slash + 1));
  return { path, topic };
}

function requireBoolean(name: string, value: boolean): boolean {
  if (typeof value === "boolean") return value;
  throw new TypeError(`${name} must be true or false`);
}

function requireInteger(name: string, value: number, min: number): number {
  if (Number.isSafeInteger(value) && value >= min) return value;
  throw new RangeError(`${name} must be an integer of at least ${min}`);
}

/** Omits the error's other properties, which often hold requests and their credentials. */
function logError(error: unknown, message?: Message): void {
  const subject = message ? `message ${message.uuid}: ` : "";
  const stack = error instanceof Error && !(error instanceof TertuliaError) && error.stack;
  console.error(`tertulia: ${subject}${stack || describe(error)}`);
}
