// Messages that are sent, received, or built to test a handler.
import assert from "node:assert/strict";
import { test } from "node:test";
import { decodeMessage, Message, Postpone, Retry } from "../dist/esm/message.js";
import { encodeBody, OutgoingMessage, sendOperation } from "../dist/esm/sends.js";

const NOON = new Date("2030-01-02T12:00:00Z");

function encoded(options) {
  const operation = sendOperation(new OutgoingMessage("tea", options), undefined);
  return JSON.parse(JSON.stringify(operation.encode()));
}

test("a body is text, bytes or JSON", () => {
  const bytes = new Uint8Array([1, 255, 0, 1]);

  assert.deepEqual(encodeBody("té"), { body: "té" });
  assert.deepEqual(encodeBody(bytes.subarray(1, 3)), { body_base64: "/wA=" });
  assert.deepEqual(encodeBody(bytes.buffer), { body_base64: "Af8AAQ==" });
  assert.deepEqual(encodeBody({ at: NOON, extras: {} }), {
    body: '{"at":"2030-01-02T12:00:00.000Z","extras":{}}',
    content_type: "application/json",
  });
});

test("a body that JSON would lose is rejected", () => {
  assert.throws(() => encodeBody(undefined), /must be a string, bytes or a JSON value/);
  assert.throws(() => encodeBody({ lines: [new Map([[1, 2]])] }), /Object\.fromEntries/);
  assert.throws(() => encodeBody(Promise.resolve()), /await it first/);
  assert.throws(() => encodeBody(new OutgoingMessage("tea")), /only a batch/);
});

test("options get the names and units of the API", () => {
  assert.deepEqual(encoded({ group: "table-4", ttl: 0.2, deliverAt: NOON, priority: undefined }), {
    body: "tea",
    group_id: "table-4",
    ttl_seconds: 1,
    deliver_at: "2030-01-02T12:00:00.000Z",
  });
});

test("an invalid time is named", () => {
  for (const ttl of [-1, Infinity, Number.NaN, "60"]) {
    assert.throws(() => encoded({ ttl }), /ttl must be/);
  }

  assert.throws(() => encoded({ deliverAt: new Date("soon") }), /deliverAt must be a valid Date/);
  assert.throws(() => encoded({ delay: 1, deliverAt: NOON }), /not both/);
});

test("idempotent generates one id unless there is one", () => {
  const operation = sendOperation(new OutgoingMessage("tea", { idempotent: true }), undefined);

  assert.equal(operation.encode().dedup_id, operation.dedupId);
  assert.notEqual(encoded({ idempotent: true }).dedup_id, operation.dedupId);
  assert.equal(encoded({ idempotent: true, dedupId: "order-17" }).dedup_id, "order-17");
});

test("a delivery is decoded without its receipt", () => {
  const delivery = {
    receipt: "secret",
    body_base64: "/wA=",
    group_id: "table-4",
    sent_at: NOON.toISOString(),
    dead_letter: { source_queue: "orders", dead_lettered_at: NOON.toISOString() },
    a_future_field: true,
  };

  const message = decodeMessage(delivery, new AbortController().signal);

  assert.deepEqual([[...message.body], message.group, message.sentAt], [[255, 0], "table-4", NOON]);
  assert.deepEqual([message.priority, message.suspect], [0, false]);
  assert.deepEqual(message.deadLetter.deadLetteredAt, NOON);
  assert.doesNotMatch(JSON.stringify(message), /secret/);
  assert.throws(() => message.text(), TypeError);
});

test("a built message is a first delivery", () => {
  const message = new Message({ item: "tea" }, { group: "table-4" });

  assert.deepEqual([message.json(), message.group], [{ item: "tea" }, "table-4"]);
  assert.deepEqual([message.receiveCount, message.signal.aborted], [1, false]);
  assert.throws(() => new Message("tea", { groupId: "table-4" }), /did you mean "group"/);
});

test("invalid JSON is not quoted", () => {
  const message = "the message body is not valid JSON";

  assert.throws(() => new Message("a secret recipe").json(), { message });
});

test("a handler's delay is converted to whole seconds", () => {
  assert.deepEqual([new Retry().delay, new Retry(0.2).delay], [undefined, 1]);
  assert.equal(new Postpone(new Date(0)).delay, 0);

  assert.throws(() => new Postpone(), RangeError);
  assert.throws(() => new Retry(-1), RangeError);
});
