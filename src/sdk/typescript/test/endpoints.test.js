import assert from "node:assert/strict";
import { test } from "node:test";
import { Endpoints } from "../dist/esm/endpoints.js";

/** Returns three endpoints, of which "a" is the current one. */
function threeEndpoints(t) {
  t.mock.method(Math, "random", () => 0);
  return new Endpoints(["a", "b", "c", "a"]);
}

function leaveInTurn(endpoints, count) {
  return Array.from({ length: count }, () => {
    endpoints.leave(endpoints.current);
    return endpoints.current;
  });
}

test("failovers visit each endpoint in turn", (t) => {
  assert.deepEqual(leaveInTurn(threeEndpoints(t), 4), ["b", "c", "a", "b"]);
});

test("a failover passes over tried endpoints until the round is over", (t) => {
  const endpoints = threeEndpoints(t);
  endpoints.leave("a", ["b"]);
  assert.equal(endpoints.current, "c");

  endpoints.leave("c", ["b", "a"]);
  assert.equal(endpoints.current, "a");
});

test("concurrent failures move the client only once", (t) => {
  const endpoints = threeEndpoints(t);
  endpoints.leave("a");
  endpoints.leave("a");
  endpoints.leaveSilent("a", "c");
  assert.equal(endpoints.current, "b");
});

test("failovers pass over a silent endpoint", (t) => {
  const endpoints = threeEndpoints(t);
  endpoints.leaveSilent("a", "c");
  assert.equal(endpoints.current, "c");
  assert.deepEqual(leaveInTurn(endpoints, 3), ["b", "c", "b"]);
});

test("a silent endpoint is usable once it responds", (t) => {
  const endpoints = threeEndpoints(t);
  endpoints.leaveSilent("a", "b");
  endpoints.recordResponse("a");
  assert.deepEqual([endpoints.usable, endpoints.current], [["a", "b", "c"], "b"]);
});

test("silence is forgotten after a while", (t) => {
  const endpoints = threeEndpoints(t);
  endpoints.leaveSilent("a", "b");

  const later = performance.now() + 31_000;
  t.mock.method(performance, "now", () => later);
  assert.deepEqual(endpoints.usable, ["a", "b", "c"]);
});

test("a silent endpoint is tried if no other responds", (t) => {
  const endpoints = threeEndpoints(t);
  endpoints.leaveSilent("a", "b");
  endpoints.recordNoResponse("b");
  assert.deepEqual(endpoints.usable, ["b", "c"]);

  endpoints.recordNoResponse("c");
  assert.deepEqual(endpoints.usable, ["a", "b", "c"]);
});
