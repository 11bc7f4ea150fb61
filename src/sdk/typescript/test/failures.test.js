// The reason that is stored when a handler throws.
import assert from "node:assert/strict";
import { test } from "node:test";
import { runInNewContext } from "node:vm";
import { describeFailure } from "../dist/esm/failures.js";

const headings = (reason) => reason.split("\n").filter((line) => !line.startsWith("  at "));

function recurse(depth) {
  return depth ? recurse(depth - 1) : new RangeError("no customer");
}

function wrap(depth, text = "") {
  return depth ? new Error(`level ${depth}${text}`, { cause: wrap(depth - 1, text) }) : recurse(20);
}

test("the first line has no location, and the innermost frames follow it", () => {
  const [first, ...frames] = describeFailure(recurse(50)).split("\n");

  assert.equal(first, "RangeError: no customer");
  assert.equal(frames.length, 6);
  for (const frame of frames) assert.match(frame, /^ {2}at recurse \(.*failures\.test\.js:\d+\)$/);
});

test("a long chain keeps the direct cause and the root cause", () => {
  assert.deepEqual(headings(describeFailure(wrap(5))), [
    "Error: level 5",
    "Caused by: Error: level 4",
    "Caused by: RangeError: no customer",
  ]);
});

test("long texts leave room for the causes, and no character is cut in half", () => {
  const reason = describeFailure(wrap(2, "🧉".repeat(5000)));

  assert.equal([...reason].length, 1024);
  assert.ok(reason.isWellFormed());
  assert.equal(headings(reason).at(-1), "Caused by: RangeError: no customer");
});

test("a frame of the application survives those of a library", () => {
  const error = new Error("timeout");
  const library = "\n    at query (/srv/node_modules/pg/client.js:1:1)".repeat(9);
  error.stack = `Error: timeout${library}\n    at bill (/srv/shop/billing.js:31:5)`;

  assert.equal(describeFailure(error).split("\n").at(-1), "  at bill (srv/shop/billing.js:31)");
});

test("anything can be thrown", () => {
  class CardDeclined extends Error {}
  const cyclic = new Error("cyclic");
  cyclic.cause = cyclic;

  const cases = [
    ["out of tea", "Error: out of tea"],
    [undefined, "Error: undefined"],
    [Object.create(null), "Error: the thrown value cannot be converted to a string"],
    [new CardDeclined("expired"), "CardDeclined: expired"],
    [runInNewContext("new TypeError('from another realm')"), "TypeError: from another realm"],
    [cyclic, "Error: cyclic"],
  ];
  for (const [thrown, heading] of cases) {
    assert.deepEqual(headings(describeFailure(thrown)), [heading]);
  }
});
