import assert from "node:assert/strict";
import { test } from "node:test";
import { createError, OutcomeUnknown } from "../dist/esm/errors.js";

function classify(fields) {
  const { name, retryable } = createError({ code: "a-future-code", detail: "", ...fields });
  return [name, retryable];
}

test("the class and the default for retrying follow the status", () => {
  const expected = {
    401: ["AuthenticationError", false],
    403: ["PermissionDenied", false],
    404: ["NotFound", false],
    408: ["Unavailable", true],
    409: ["Conflict", false],
    418: ["TertuliaError", false],
    422: ["InvalidRequest", false],
    429: ["RateLimited", true],
    503: ["Unavailable", true],
  };

  for (const [status, result] of Object.entries(expected)) {
    assert.deepEqual(classify({ status: Number(status) }), result);
  }
});

test("the entry of a batch is classified by its code", () => {
  assert.deepEqual(classify({ code: "too-large" }), ["InvalidRequest", false]);
  assert.deepEqual(classify({ code: "quota-exceeded" }), ["RateLimited", true]);
  assert.deepEqual(classify({ code: "lease-lost" }), ["LeaseLost", false]);
  assert.deepEqual(classify({ code: "constructor" }), ["TertuliaError", false]);
});

test("the broker decides whether an error is retryable", () => {
  assert.deepEqual(classify({ status: 429, retryable: false }), ["RateLimited", false]);
});

test("an unknown outcome keeps its cause, and says whether a retry is safe", () => {
  const cause = createError({ code: "overloaded", detail: "no majority", requestId: "r1" });

  const error = new OutcomeUnknown(cause, "order-17");

  assert.deepEqual([error.name, error.dedupId, error.cause], ["OutcomeUnknown", "order-17", cause]);
  assert.match(error.message, /dedupId.*no majority \(overloaded, request r1\)$/);
  assert.match(new OutcomeUnknown(cause).message, /may apply it twice/);
});
