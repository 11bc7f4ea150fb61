// Sends through a real client to a stand-in for the broker, which fails on purpose.
import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { connect, OutgoingMessage } from "../dist/esm/index.js";

/** Returns a repeatable replacement for `Math.random`. */
function seededRandom(seed) {
  let state = seed * 7919;
  return () => {
    state = (state * 48271) % 2147483647;
    return state / 2147483647;
  };
}

/** Stores each body once, and never leaves a gap in a group, like an ordered queue. */
class FakeBroker {
  stored = [];

  constructor(faultRate = 0, random = seededRandom(1)) {
    this.faultRate = faultRate;
    this.random = random;
  }

  connect() {
    // With several endpoints, a retry does not back off until it has tried them all.
    const endpoints = Array.from({ length: 50 }, (_, index) => `https://node-${index}`);
    const fetch = (_, { body }) => this.#respond(JSON.parse(body ?? "{}"));
    return connect({ endpoints, token: "key", timeout: 120, fetch });
  }

  async #respond({ messages = [] }) {
    // Concurrent requests are served in any order.
    await sleep(this.random() * 5);
    if (messages.some(({ body }) => body.endsWith("invalid"))) {
      const problem = { code: "validation-failed", detail: "invalid", retryable: false };
      return Response.json(problem, { status: 422 });
    }

    const failedGroups = new Set();
    const results = messages.map((message) => this.#store(message, failedGroups));
    if (this.random() < this.faultRate) throw new Error("the response was lost");
    return Response.json({ results }, { status: 201 });
  }

  #store({ body, group_id: group }, failedGroups) {
    if (this.random() < this.faultRate / 20) failedGroups.add(group);

    if (this.stored.includes(body)) return { status: "duplicate", id: body };
    if (failedGroups.has(group)) return { status: "failed", code: "overloaded", retryable: true };

    this.stored.push(body);
    return { status: "stored", id: body };
  }
}

/** The group of a message is the first letter of its body. */
function batch(bodies) {
  return bodies.map((body) => new OutgoingMessage(body, { group: body[0], dedupId: body }));
}

test("a send does not overtake a batch that was called before it", async () => {
  const broker = new FakeBroker();
  const client = await broker.connect();
  const bodies = Array.from({ length: 150 }, (_, number) => `a${number}`);

  const first = client.sendBatch("orders", batch(bodies));
  await Promise.all([first, client.send("orders", "a-last", { group: "a" })]);

  assert.deepEqual(broker.stored, [...bodies, "a-last"]);
  await client.close();
});

test("a message that cannot be encoded fails alone, and the results say so", async () => {
  const client = await new FakeBroker().connect();
  const invalid = [new OutgoingMessage(new Map()), new OutgoingMessage("tea", { delay: -1 })];

  const error = await client
    .sendBatch("orders", [...batch(["a1"]), ...invalid, ...batch(["a2"])])
    .catch((thrown) => thrown);

  const outcomes = error.results.map((result) => result.id ?? result.name);
  assert.deepEqual(outcomes, ["a1", "TypeError", "RangeError", "a2"]);
  await client.close();
});

for (const seed of [1, 2, 3, 4, 5]) {
  test(`groups stay in order through random faults, with the seed ${seed}`, async () => {
    const random = seededRandom(seed);
    const choose = (choices) => choices[Math.floor(random() * choices.length)];
    const bodies = Array.from(
      { length: 600 },
      (_, number) => `${choose("aaabc")}${number}${random() < 0.01 ? "invalid" : ""}`,
    );
    const broker = new FakeBroker(0.3, random);
    const client = await broker.connect();

    const remaining = batch(bodies);
    while (remaining.length > 0) {
      client.sendBatch("orders", remaining.splice(0, choose([1, 1, 7, 150]))).catch(() => {});
      await sleep(random() * 5);
    }
    await client.close();

    const byGroup = (list) => list.toSorted((a, b) => a[0].localeCompare(b[0]));
    const valid = bodies.filter((body) => !body.endsWith("invalid"));
    assert.deepEqual(byGroup(broker.stored), byGroup(valid));
  });
}
