/** What a handler receives, and what it can throw. */

import { toWholeSeconds } from "./time.js";

/** A message as the broker sends it. */
export interface Delivery {
  id: string;
  receipt: string;
  body?: string;
  body_base64?: string;
  content_type: string;
  attributes: Record<string, string>;
  attribute_types?: Record<string, string>;
  routing_key?: string;
  group_id?: string;
  priority?: number;
  scheduled_at?: string;
  receive_count: number;
  failure_count: number;
  fencing_token: number;
  lease_remaining_ms: number;
  traceparent?: string;
}

/** A received message. */
export class Message {
  readonly id: string;
  readonly body: Uint8Array;
  readonly contentType: string;
  readonly attributes: Readonly<Record<string, string>>;
  /** The types of the attributes that are not plain strings. A `Binary` value is in base64. */
  readonly attributeTypes: Readonly<Record<string, string>>;
  readonly routingKey: string | undefined;
  readonly group: string | undefined;
  readonly priority: number;
  /** The time of the tick, if a schedule sent the message. */
  readonly scheduledAt: Date | undefined;
  /** How often the message has been leased. Above 1, it may already have been processed. */
  readonly receiveCount: number;
  /** How many deliveries have failed. */
  readonly failureCount: number;
  /** Increases with every lease. Store it with your result, and reject lower tokens. */
  readonly fencingToken: number;
  readonly traceparent: string | undefined;
  /** Aborted when the lease is lost, or when `maxProcessing` or the grace period has elapsed. */
  readonly signal: AbortSignal;

  constructor(delivery: Delivery, signal: AbortSignal) {
    this.id = delivery.id;
    this.body =
      typeof delivery.body === "string"
        ? Buffer.from(delivery.body)
        : Buffer.from(delivery.body_base64 ?? "", "base64");
    this.contentType = delivery.content_type;
    this.attributes = delivery.attributes;
    this.attributeTypes = delivery.attribute_types ?? {};
    this.routingKey = delivery.routing_key;
    this.group = delivery.group_id;
    this.priority = delivery.priority ?? 0;
    this.scheduledAt = delivery.scheduled_at ? new Date(delivery.scheduled_at) : undefined;
    this.receiveCount = delivery.receive_count;
    this.failureCount = delivery.failure_count;
    this.fencingToken = delivery.fencing_token;
    this.traceparent = delivery.traceparent;
    this.signal = signal;
  }

  /** Decodes the body as UTF-8. Throws a `TypeError` if it is not valid UTF-8. */
  text(): string {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(this.body);
  }

  /** Parses the body as JSON. The result is not validated against `T`. */
  // biome-ignore lint/suspicious/noExplicitAny: the same default as `JSON.parse`
  json<T = any>(): T {
    try {
      return JSON.parse(this.text());
    } catch {
      // The parser's message would quote the body.
      throw new SyntaxError("the message body is not valid JSON");
    }
  }
}

/** Throw this from a handler to count a failure and retry the message after `delay` seconds. */
export class Retry extends Error {
  override readonly name = "Retry";
  /** In whole seconds. Without it, the queue's backoff applies. */
  readonly delay: number | undefined;

  constructor(delay?: number) {
    super("the handler requested a retry");
    this.delay = toWholeSeconds("delay", delay);
  }
}

/** Throw this from a handler to dead-letter the message immediately. */
export class Reject extends Error {
  override readonly name = "Reject";

  constructor(readonly reason: string) {
    super(reason);
  }
}
