/** The wire format of sends and publishes. */

import { randomBytes } from "node:crypto";
import { types } from "node:util";
import type { Operation } from "./batcher.js";
import { checkOptions } from "./options.js";
import { toTimestamp, toWholeSeconds } from "./time.js";

/** The options that the message of a schedule has too. */
export const MESSAGE_OPTIONS = [
  "attributes",
  "attributeTypes",
  "routingKey",
  "group",
  "priority",
  "delay",
  "ttl",
] as const;
const SEND_OPTIONS = [...MESSAGE_OPTIONS, "deliverAt", "dedupId", "idempotent"] as const;

export interface SendOptions {
  /** Key-value metadata that you define. */
  attributes?: Record<string, string> | undefined;
  /** The types of the attributes: `String` (the default), `Number` or `Binary` (in base64). */
  attributeTypes?: Record<string, string> | undefined;
  /** The message group. An ordered group is stored in the order of the calls. */
  group?: string | undefined;
  /** From 0 (the default) to 31. The highest is delivered first. */
  priority?: number | undefined;
  /** Seconds until the message becomes ready, rounded up. */
  delay?: number | undefined;
  /** When the message becomes ready. Cannot be combined with `delay`. */
  deliverAt?: Date | undefined;
  /** Seconds until the message expires, rounded up. */
  ttl?: number | undefined;
  /** Messages with the same id are stored once within the deduplication window. */
  dedupId?: string | undefined;
  /** Generates a random `dedupId`, so that a retry cannot store the message twice. */
  idempotent?: boolean | undefined;
}

export interface PublishOptions extends SendOptions {
  /** The key that subscription filters match against, such as `orders.created`. */
  routingKey?: string | undefined;
}

/** A stored message. */
export interface SendResult {
  /** Its address in this queue, which `cancel` and `reschedule` take. */
  id: string;
  /** Its identity, which survives moves and restores. */
  uuid: string;
  /** Whether an earlier send with the same `dedupId` had already stored it. */
  duplicate: boolean;
}

/** A body with options, for `sendBatch` and `publishBatch`. */
export class OutgoingMessage {
  constructor(
    readonly body: unknown,
    readonly options: PublishOptions = {},
  ) {
    checkOptions("a message", options, SEND_OPTIONS);
  }
}

export function sendOperation(
  { body, options }: OutgoingMessage,
  traceparent: string | undefined,
): Operation {
  const dedupId =
    options.dedupId ?? (options.idempotent ? randomBytes(16).toString("hex") : undefined);
  const fields = { ...encodeOptions(options), dedup_id: dedupId, traceparent };
  const encode = () => ({ ...fields, ...encodeBody(body) });
  return {
    encode,
    dedupId,
    group: options.group ?? undefined,
    isRepeatable: dedupId !== undefined,
  };
}

export function encodeOptions(options: PublishOptions): object {
  if (options.delay !== undefined && options.deliverAt !== undefined) {
    throw new TypeError("pass either delay or deliverAt, not both");
  }
  return {
    attributes: options.attributes && { ...options.attributes },
    attribute_types: options.attributeTypes && { ...options.attributeTypes },
    routing_key: options.routingKey,
    group_id: options.group,
    priority: options.priority,
    delay_seconds: toWholeSeconds("delay", options.delay),
    deliver_at: toTimestamp("deliverAt", options.deliverAt),
    ttl_seconds: toWholeSeconds("ttl", options.ttl),
  };
}

export function encodeBody(body: unknown): {
  body?: string;
  body_base64?: string;
  content_type?: string;
} {
  if (body instanceof OutgoingMessage) {
    throw new TypeError("only a batch takes an OutgoingMessage; pass the body and its options");
  }
  if (typeof body === "string") return { body };
  if (types.isAnyArrayBuffer(body)) return encodeBody(new Uint8Array(body));
  if (ArrayBuffer.isView(body)) {
    const bytes = Buffer.from(body.buffer, body.byteOffset, body.byteLength);
    return { body_base64: bytes.toString("base64") };
  }
  return { body: encodeJson(body), content_type: "application/json" };
}

export function encodeJson(body: unknown): string {
  const json: string | undefined = JSON.stringify(body);
  if (json === undefined) throw new TypeError("the body must be a string, bytes or a JSON value");
  // A replacer is slow, so it runs only if something may have been lost.
  if (json.includes("{}")) JSON.stringify(body, rejectOpaque);
  return json;
}

const REMEDIES: Record<string, string> = {
  Blob: "send the result of `await blob.arrayBuffer()` as the body",
  Map: "convert it with Object.fromEntries",
  Promise: "await it first",
  Set: "convert it to an array",
};

/** Rejects the built-in objects whose contents JSON omits. */
function rejectOpaque(_key: string, value: unknown): unknown {
  const type = Object.prototype.toString.call(value).slice("[object ".length, -1);
  if (type === "Object" || type === "Array" || JSON.stringify(value) !== "{}") return value;
  const remedy = REMEDIES[type] ?? "convert it to a string, an array or a plain object";
  throw new TypeError(`the ${type} in the body would be sent as {}; ${remedy}`);
}
