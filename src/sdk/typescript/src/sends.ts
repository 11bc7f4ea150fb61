/** The wire format of sends and publishes. */

import { randomBytes } from "node:crypto";
import { types } from "node:util";
import type { Operation } from "./batcher.js";
import { toWholeSeconds } from "./time.js";

export interface SendOptions {
  /** Key-value metadata that you define. */
  attributes?: Record<string, string> | undefined;
  /** The types of the attributes: `String` (the default), `Number` or `Binary` (in base64). */
  attributeTypes?: Record<string, string> | undefined;
  /** The message group. The messages of a group are stored in the order of the calls. */
  group?: string | undefined;
  /** From 0 (the default) to 31. The highest is delivered first. */
  priority?: number | undefined;
  /** Seconds until the message becomes ready, rounded up. */
  delay?: number | undefined;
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

export function sendOperation(
  body: unknown,
  options: PublishOptions,
  traceparent: string | undefined,
): Operation {
  const dedupId =
    options.dedupId ?? (options.idempotent ? randomBytes(16).toString("hex") : undefined);
  const fields = {
    attributes: options.attributes && { ...options.attributes },
    attribute_types: options.attributeTypes && { ...options.attributeTypes },
    routing_key: options.routingKey,
    group_id: options.group,
    priority: options.priority,
    dedup_id: dedupId,
    delay_seconds: toWholeSeconds("delay", options.delay),
    ttl_seconds: toWholeSeconds("ttl", options.ttl),
    traceparent,
  };
  const encode = () => ({ ...fields, ...encodeBody(body) });
  return { encode, dedupId, group: options.group ?? undefined };
}

function encodeBody(body: unknown): Record<string, string> {
  if (typeof body === "string") return { body };
  if (types.isAnyArrayBuffer(body)) return encodeBody(new Uint8Array(body));
  if (ArrayBuffer.isView(body)) {
    const bytes = Buffer.from(body.buffer, body.byteOffset, body.byteLength);
    return { body_base64: bytes.toString("base64") };
  }
  const json: string | undefined = JSON.stringify(body);
  if (json === undefined) throw new TypeError("the body must be a string, bytes or a JSON value");
  return { body: json, content_type: "application/json" };
}
