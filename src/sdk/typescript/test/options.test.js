import assert from "node:assert/strict";
import { test } from "node:test";
import { Consumer } from "../dist/esm/consumer.js";
import { checkOptions, toCamelCase, toSnakeCase } from "../dist/esm/options.js";

const NAMES = ["dedupId", "delay", "group"];

test("an unknown option suggests the right one", () => {
  const suggestions = {
    dedup_id: "dedupId",
    jobId: "dedupId",
    delaySeconds: "delay",
    gruop: "group",
  };
  for (const [given, name] of Object.entries(suggestions)) {
    const message = `send has no option "${given}"; did you mean "${name}"?`;
    assert.throws(() => checkOptions("send", { [given]: 1 }, NAMES), { message });
  }
});

test("an unknown option without a similar one lists all", () => {
  assert.throws(() => checkOptions("send", { color: 1 }, NAMES), /are dedupId, delay, group/);
});

test("options must be an object", () => {
  for (const options of [null, 5, "group", [], new Map()]) {
    assert.throws(() => checkOptions("send", options, NAMES), /send takes an object/);
  }
});

test("names convert between camel case and snake case", () => {
  assert.equal(toSnakeCase("catchUpSeconds"), "catch_up_seconds");
  assert.equal(toCamelCase("catch_up_seconds"), "catchUpSeconds");
});

test("a batch cannot wait forever", () => {
  assert.throws(() => new Consumer({}, "consumeBatch", [], { maxWait: Infinity }), /maxWait/);
});
