/** What a handler receives, and what it can throw. */

import { randomUUID } from "node:crypto";
import { checkOptions } from "./options.js";
import { encodeBody } from "./sends.js";
import { toWholeSeconds } from "./time.js";

/** A message as the broker sends it. */
export interface Delivery {
  id: string;
  uuid: string;
  sequence_number: string;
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
  aws_trace_header?: string;
  subject?: string;
  dedup_id?: string;
  sender: string;
  sent_at: string;
  first_received_at: string;
  lease_expires_at?: string;
  topic?: string;
  suspect?: boolean;
  ordered?: boolean;
  dead_letter?: {
    source_queue: string;
    reason: string;
    detail?: string;
    dead_lettered_at: string;
    receive_count: number;
    first_received_at?: string;
  };
}

/** Where a message in a dead-letter queue came from, and why. */
export interface DeadLetter {
  sourceQueue: string;
  reason: string;
  detail?: string | undefined;
  deadLetteredAt: Date;
  receiveCount: number;
  firstReceivedAt?: Date | undefined;
}

type FieldName = Exclude<keyof Message, "body" | "text" | "json" | "fail" | "failure">;
export type MessageFields = { [Name in FieldName]?: Message[Name] | undefined };

/** A received message. To test a handler, build one from a body. */
export class Message {
  /** Its address in this queue. It changes when the message moves. */
  readonly id: string;
  /** Its identity, which survives dead-lettering, moves and restores. Use it for idempotency. */
  readonly uuid: string;
  readonly body: Uint8Array;
  readonly contentType: string;
  readonly attributes: Readonly<Record<string, string>> = {};
  /** The types of the attributes that are not plain strings. A `Binary` value is in base64. */
  readonly attributeTypes: Readonly<Record<string, string>> = {};
  readonly routingKey: string | undefined = undefined;
  readonly group: string | undefined = undefined;
  /** A decimal number that increases with the order of the messages in a group. */
  readonly sequenceNumber: string = "0";
  readonly priority: number = 0;
  readonly dedupId: string | undefined = undefined;
  readonly sender: string = "";
  /** The topic that it was published to. */
  readonly topic: string | undefined = undefined;
  readonly sentAt: Date = new Date();
  readonly firstReceivedAt: Date = this.sentAt;
  /** The time of the tick, if a schedule sent the message. */
  readonly scheduledAt: Date | undefined = undefined;
  /** When the lease would have expired without extensions. */
  readonly leaseExpiresAt: Date | undefined = undefined;
  /** How often the message has been leased. Above 1, it may already have been processed. */
  readonly receiveCount: number = 1;
  /** How many deliveries have failed. */
  readonly failureCount: number = 0;
  /** Whether there is evidence that it crashes its worker. It then runs alone. */
  readonly suspect: boolean = false;
  /** Increases with every lease. Store it with your result, and reject lower tokens. */
  readonly fencingToken: number = 1;
  readonly deadLetter: DeadLetter | undefined = undefined;
  readonly traceparent: string | undefined = undefined;
  readonly awsTraceHeader: string | undefined = undefined;
  readonly subject: string | undefined = undefined;
  /** Aborted when the lease is lost, or when `maxProcessing` or the grace period has elapsed. */
  readonly signal: AbortSignal;
  #failure: unknown;

  /** Encodes `body` as `send` does. The other fields default to those of a first delivery. */
  constructor(body: unknown, fields: MessageFields = {}) {
    const encoded = Buffer.isBuffer(body) ? {} : encodeBody(body);
    const isText = encoded.body !== undefined;
    this.body = Buffer.isBuffer(body) ? body : decodeBody(encoded);
    this.contentType =
      encoded.content_type ?? (isText ? "text/plain;charset=utf-8" : "application/octet-stream");
    this.uuid = fields.uuid ?? randomUUID();
    this.id = this.uuid;
    this.signal = fields.signal ?? new AbortController().signal;
    const names = Object.keys(this).filter((name) => name !== "body") as FieldName[];
    checkOptions("Message", fields, names);
    for (const name of names) if (fields[name] !== undefined) Reflect.set(this, name, fields[name]);
  }

  /** The error that was passed to `fail`, if any. */
  get failure(): unknown {
    return this.#failure;
  }

  /**
   * Fails only this message of a batch, as if its handler had thrown `error`, which may be a `Retry`,
   * `Postpone` or `Reject`. It takes effect when the handler ends.
   */
  fail(error: unknown): void {
    if (error === undefined)
      throw new TypeError("fail needs the error that the message failed with");
    this.#failure = error;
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

export function decodeMessage(delivery: Delivery, signal: AbortSignal, topic?: string): Message {
  const origin = delivery.dead_letter;
  return new Message(decodeBody(delivery), {
    id: delivery.id,
    uuid: delivery.uuid,
    group: delivery.group_id,
    contentType: delivery.content_type,
    attributes: delivery.attributes,
    attributeTypes: delivery.attribute_types,
    routingKey: delivery.routing_key,
    sequenceNumber: delivery.sequence_number,
    priority: delivery.priority,
    dedupId: delivery.dedup_id,
    sender: delivery.sender,
    topic: delivery.topic ?? topic,
    sentAt: toDate(delivery.sent_at),
    firstReceivedAt: toDate(delivery.first_received_at),
    scheduledAt: toDate(delivery.scheduled_at),
    leaseExpiresAt: toDate(delivery.lease_expires_at),
    receiveCount: delivery.receive_count,
    failureCount: delivery.failure_count,
    suspect: delivery.suspect,
    fencingToken: delivery.fencing_token,
    traceparent: delivery.traceparent,
    awsTraceHeader: delivery.aws_trace_header,
    subject: delivery.subject,
    deadLetter: origin && {
      sourceQueue: origin.source_queue,
      reason: origin.reason,
      detail: origin.detail,
      deadLetteredAt: new Date(origin.dead_lettered_at),
      receiveCount: origin.receive_count,
      firstReceivedAt: toDate(origin.first_received_at),
    },
    signal,
  });
}

function decodeBody({ body, body_base64 }: Pick<Delivery, "body" | "body_base64">): Buffer {
  return typeof body === "string" ? Buffer.from(body) : Buffer.from(body_base64 ?? "", "base64");
}

function toDate(timestamp: string | undefined): Date | undefined {
  return timestamp ? new Date(timestamp) : undefined;
}

/** Throw this from a handler to run the message again later, without counting a failure. */
export class Postpone extends Error {
  override readonly name = "Postpone";
  /** In whole seconds. */
  readonly delay: number;

  /** Takes a number of seconds, or the time at which the message becomes ready again. */
  constructor(delay: number | Date) {
    super("the handler postponed the message");
    const seconds =
      typeof delay === "object" ? Math.max(delay.getTime() - Date.now(), 0) / 1000 : delay;
    this.delay = toWholeSeconds("delay", seconds ?? Number.NaN) as number;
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
