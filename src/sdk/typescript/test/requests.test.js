// The requests that declare resources, and those of `request`.
import assert from "node:assert/strict";
import { test } from "node:test";
import { generalRequest, ownRequest } from "../dist/esm/requests.js";
import { encodeQueue, encodeSubscription, encodeWholeSchedule } from "../dist/esm/settings.js";

const asSent = (fields) => JSON.parse(JSON.stringify(fields));

test("settings are converted to snake case, but the keys of attributes are not", () => {
  const filter = { routingKey: "orders.*", attributes: { tableId: "4" } };

  assert.deepEqual(asSent(encodeQueue({ leaseSeconds: 60, owner: "ana" })), { lease_seconds: 60 });
  assert.deepEqual(asSent(encodeSubscription({ filter })), {
    filter: { routing_key: "orders.*", attributes: { tableId: "4" } },
  });
});

test("the whole definition of a schedule has the defaults, but leaves a pause alone", () => {
  assert.deepEqual(asSent(encodeWholeSchedule({ cron: "@daily", body: "tea", ttl: 60 })), {
    cron: "@daily",
    time_zone: "UTC",
    catch_up_seconds: 300,
    message: { body: "tea", ttl_seconds: 60 },
  });
});

test("a proxy's response is not taken for the broker's", () => {
  assert.throws(() => ownRequest("PUT", "/v1/queues/orders", {}).parse({ status: "maintenance" }));
  assert.throws(() => ownRequest("DELETE", "/v1/queues/orders").parse({}));
  assert.throws(() => generalRequest("GET", "/v1/queues", undefined, {}).parse("maintenance"));
});

test("only safe requests are repeated", () => {
  const cases = [
    ["get", "", {}, true],
    ["PUT", "", {}, true],
    ["PUT", "", { safeToRepeat: false }, false],
    ["PUT", "/push?a=b", {}, false],
    ["PATCH", "", {}, true],
    ["PATCH", "", { ifMatch: '"7"' }, false],
    ["POST", "/messages", {}, false],
    ["POST", "/messages?durability=all", { idempotencyKey: "k" }, true],
    ["POST", "/redrives?a=/messages", { idempotencyKey: "k" }, false],
    ["DELETE", "/messages", { idempotencyKey: "k" }, false],
    ["DELETE", "", { safeToRepeat: true }, true],
  ];

  for (const [method, route, options, expected] of cases) {
    const request = generalRequest(method, `/v1/queues/orders${route}`, undefined, options);
    assert.equal(request.isRepeatable, expected, `${method} ${route}`);
  }
});

test("a change of a user is not repeated", () => {
  assert.ok(!generalRequest("PATCH", "/v1/users/ana", { password: "secret" }, {}).isRepeatable);
  assert.ok(generalRequest("PUT", "/v1/users/ana/grants/orders/ben", {}, {}).isRepeatable);
});

test("a valid path is unchanged", () => {
  for (const path of ["/v1/queues/a..b", "/v1/queues?prefix=../", "/v1/grants/a%2A"]) {
    assert.equal(generalRequest("GET", path, undefined, {}).path, path);
  }
});

test("a path that could lead elsewhere is rejected", () => {
  for (const path of ["v1", "@host/", "//host", "/\\host", "/v1/.", "/%2e./x", "/v1\n", "/é", 1]) {
    assert.throws(() => generalRequest("GET", path, undefined, {}), /path must/);
  }
});

test("an event stream is rejected", () => {
  const paths = ["/v1/events?a=b", "/v1/queues/a/stream", "/v1/topics/a/subscriptions/b/stream"];
  for (const path of paths) {
    assert.throws(() => generalRequest("GET", path, undefined, {}), /not JSON/);
  }

  assert.ok(generalRequest("GET", "/v1/queues/stream", undefined, {}));
});

test("an invalid argument is named", () => {
  const cases = [
    ["TRACE", undefined, {}, /method must/],
    ["DELETE", {}, {}, /has no body/],
    ["POST", { set: new Map() }, {}, /Map/],
    ["POST", undefined, { idempotencyKey: "" }, /idempotencyKey must/],
    ["POST", undefined, { safeToRepeat: "no" }, /safeToRepeat must/],
    ["POST", undefined, { headers: {} }, /no option "headers"/],
  ];

  for (const [method, body, options, pattern] of cases) {
    assert.throws(() => generalRequest(method, "/v1/queues", body, options), pattern);
  }
});
