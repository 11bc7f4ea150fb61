/// <reference lib="esnext.disposable" preserve="true" />

import { Batcher } from "./batcher.js";
import { resolveAccess } from "./config.js";
import {
  type ConsumeOptions,
  Consumer,
  type ConsumerContext,
  type Handler,
  type Subscription,
} from "./consumer.js";
import { OutcomeUnknown, TertuliaError } from "./errors.js";
import { type PublishOptions, type SendOptions, sendOperation } from "./sends.js";
import { now, toMilliseconds } from "./time.js";
import { captureTraceparent, loadOpenTelemetry, type Tracer } from "./tracing.js";
import { ATTEMPT_TIMEOUT_MS, Failure, pathSegment, Retrier, Transport } from "./transport.js";

const BATCH_SIZE_MAX = 100;

export interface ConnectOptions {
  /** Node URLs. Default: `TERTULIA_ENDPOINT`, the CLI's profile, or `https://localhost:7420`. */
  endpoints?: string | readonly string[] | undefined;
  /** An API key, a session token or an OIDC token. Default: `TERTULIA_TOKEN`, or the CLI's profile. */
  token?: string | undefined;
  /** Replaces the global `fetch`, for example to trust a CA. It must honor `signal`. */
  fetch?: typeof fetch | undefined;
  /** Seconds that a call may take, including its retries. Default: 30. */
  timeout?: number | undefined;
  /** Default: OpenTelemetry, if `@opentelemetry/api` is installed. */
  tracer?: Tracer | undefined;
}

/** The settings of a queue, as in the HTTP API but in camel case. */
export interface QueueConfig {
  leaseSeconds?: number;
  maxMessageBytes?: number;
  replicas?: number;
  retentionSeconds?: number;
  delaySeconds?: number;
  maxFailures?: number;
  backoffMinSeconds?: number;
  backoffMaxSeconds?: number;
  dedupWindowSeconds?: number;
  maxInFlight?: number;
  maxInFlightPerGroup?: number;
  rateLimitMessages?: number;
  rateLimitSeconds?: number;
  maxBytes?: number;
  ordering?: "best_effort" | "group" | "fair";
  deadLetterQueue?: string;
  paused?: boolean;
  maxRenewalSeconds?: number;
  deadLetterExpired?: boolean;
}

/**
 * Creates a client. It sends no request, so it succeeds even while the broker is down. Throws
 * `AuthenticationError` if there is no token.
 */
export async function connect(options: ConnectOptions = {}): Promise<Client> {
  if (typeof options !== "object" || Array.isArray(options)) {
    throw new TypeError("connect takes an options object, such as { endpoints: [url] }");
  }
  const { endpoints, token, timeout = 30 } = options;
  const timeoutMs = toMilliseconds("timeout", timeout);
  if (timeout === 0 || timeout === Infinity) {
    throw new RangeError("timeout must be finite and greater than 0");
  }
  const transport = new Transport(await resolveAccess(endpoints, token), options.fetch ?? fetch);
  const tracer = options.tracer ?? (await loadOpenTelemetry());
  return new Client({ transport, timeoutMs, tracer });
}

/** A client for one cluster. Share it: concurrent calls are combined into batch requests. */
export class Client {
  readonly #context: ConsumerContext;
  /** By path. A batcher is removed when it becomes idle. */
  readonly #batchers = new Map<string, Batcher>();
  readonly #consumers = new Map<Consumer, Promise<void>>();
  readonly #requests = new Set<Promise<unknown>>();
  #closing: Promise<void> | undefined;
  #isClosed = false;

  constructor(context: ConsumerContext) {
    this.#context = context;
  }

  /** Creates a queue unless it exists. Throws `Conflict` if it has different settings. */
  async ensureQueue(name: string, config: QueueConfig = {}): Promise<void> {
    if (this.#isClosed) throw closedError();
    const { transport, timeoutMs } = this.#context;
    const fields = Object.entries(config).map(([key, value]) => [toSnakeCase(key), value]);
    const request = new Retrier(transport).run(
      {
        method: "PUT",
        path: `/v1/queues/${pathSegment(name)}`,
        body: JSON.stringify(Object.fromEntries(fields)),
        timeoutMs: ATTEMPT_TIMEOUT_MS,
        parse: () => undefined,
      },
      now() + timeoutMs,
    );
    this.#requests.add(request);
    const result = await request;
    this.#requests.delete(request);
    if (!(result instanceof Failure)) return;
    const { error, isAmbiguous } = result;
    throw isAmbiguous && error.retryable ? new OutcomeUnknown(error) : error;
  }

  /**
   * Sends a message to a queue, and returns its id once it is durably stored. A string is sent as
   * text, bytes as binary data, and any other value as JSON. Do not modify the body until then.
   */
  async send(queue: string, body: unknown, options: SendOptions = {}): Promise<string> {
    return this.#submit(`/v1/queues/${pathSegment(queue)}/messages`, body, options);
  }

  /** Publishes a message to the matching subscriptions of a topic. Otherwise the same as `send`. */
  async publish(topic: string, body: unknown, options: PublishOptions = {}): Promise<string> {
    return this.#submit(`/v1/topics/${pathSegment(topic)}/messages`, body, options);
  }

  /**
   * Calls `handler` for each message of a queue or subscription, and extends the message's lease
   * while it runs. Resolves after a graceful shutdown. Rejects only if polling fails with an error
   * that cannot be retried, such as `AuthenticationError`, `PermissionDenied` or `NotFound`.
   */
  async consume(
    source: string | Subscription,
    handler: Handler,
    options: ConsumeOptions = {},
  ): Promise<void> {
    if (this.#closing) throw closedError();
    const consumer = new Consumer(this.#context, source, handler, options);
    const finished = consumer.run().finally(() => this.#consumers.delete(consumer));
    this.#consumers.set(consumer, finished);
    await finished;
  }

  /** Shuts down the consumers gracefully, then waits for pending sends. Never rejects. */
  close(): Promise<void> {
    this.#closing ??= this.#close();
    return this.#closing;
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  async #close(): Promise<void> {
    // Handlers may still send during the grace period.
    for (const consumer of this.#consumers.keys()) consumer.stop();
    if (this.#consumers.size > 0) await Promise.allSettled(this.#consumers.values());
    this.#isClosed = true;
    const flushes = [...this.#batchers.values()].map((batcher) => batcher.flush());
    await Promise.all([...flushes, ...this.#requests]);
  }

  async #submit(path: string, body: unknown, options: PublishOptions): Promise<string> {
    if (this.#isClosed) throw closedError();
    const { transport, timeoutMs, tracer } = this.#context;
    const message = sendOperation(body, options, captureTraceparent(tracer));
    const existing = this.#batchers.get(path);
    const batcher = existing ?? new Batcher(transport, path, "messages", BATCH_SIZE_MAX);
    const { result } = batcher.submit(message, now() + timeoutMs);
    if (!existing) void this.#keepWhileBusy(path, batcher);
    return (await result).id ?? "";
  }

  async #keepWhileBusy(path: string, batcher: Batcher): Promise<void> {
    this.#batchers.set(path, batcher);
    // A send can arrive between the end of a flush and the resumption of this function.
    while (!batcher.isIdle) await batcher.flush();
    this.#batchers.delete(path);
  }
}

function toSnakeCase(name: string): string {
  return name.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`);
}

function closedError(): TertuliaError {
  return new TertuliaError({ code: "closed", detail: "the client is closed; call connect again" });
}
