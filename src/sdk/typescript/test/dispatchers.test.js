// Runs a transport against stand-ins for the nodes "a", "b" and "c". It starts at "a".
import assert from "node:assert/strict";
import { test } from "node:test";
import { Dispatchers } from "../dist/esm/dispatchers.js";
import { fetchHttp } from "../dist/esm/http.js";
import { Retrier, Transport } from "../dist/esm/transport.js";

const SENDS = "/v1/queues/orders/messages";
const FORWARDS_PER_PROBE = 10;
const HOLD_MS = 10_000;
const AVOID_MS = 30_000;
const IDENTITY_MS = 3_600_000;
const RESOURCES_MAX = 1_024;
/** Enough requests to probe every endpoint. */
const MANY = 5 * FORWARDS_PER_PROBE;

/** The id of a node is its endpoint in uppercase. */
class Cluster {
  now = 0;
  /** The dispatcher, according to each node. */
  views = { a: "C", b: "C", c: "C" };
  ids = { a: "A", b: "B", c: "C" };
  down = new Set();
  stopping = new Set();
  /** Load balancers, whose requests reach another node than their probe did. */
  balancers = new Set();
  isProbeHanging = false;
  attempts = "";
  probes = "";

  constructor(t, endpoints = ["a", "b", "c"]) {
    t.mock.method(Math, "random", () => 0);
    t.mock.method(performance, "now", () => this.now);

    const fetch = (url, { signal }) =>
      url.endsWith("/readyz") ? this.#probe(url[0], signal) : this.#serve(url[0]);
    this.transport = new Transport({ endpoints, token: { value: "t" } }, fetchHttp(fetch));
    t.after(() => this.transport.close());
  }

  async #probe(node, signal) {
    this.probes += node;
    this.probeSignal = signal;
    if (this.isProbeHanging) {
      await new Promise((_, reject) => signal.addEventListener("abort", reject));
    }
    if (this.down.has(node)) throw new Error("refused");

    if (this.stopping.has(node)) return new Response("", { status: 503 });
    return new Response("", { headers: this.ids[node] ? { "x-node-id": this.ids[node] } : {} });
  }

  async #serve(node) {
    this.attempts += node;
    if (this.down.has(node)) throw new Error("refused");

    const headers = this.stopping.has(node) ? { "x-node-stopping": "true" } : {};
    const dispatcher = this.views[node];
    const isForwarded = this.balancers.has(node) || dispatcher !== this.ids[node];
    if (dispatcher && isForwarded) headers["x-dispatcher"] = dispatcher;
    return new Response("{}", { status: 201, headers });
  }

  /** Resolves to the endpoints of the attempts. */
  async send(count = 1, path = SENDS) {
    const request = { method: "POST", path, body: "", timeoutMs: 60_000, parse: () => "stored" };
    this.attempts = "";
    for (let index = 0; index < count; index++) {
      assert.equal(await new Retrier(this.transport).run(request, Infinity), "stored");
    }
    return this.attempts;
  }

  setDispatcher(node) {
    this.views = { a: node, b: node, c: node };
  }
}

test("only the requests of that queue move to its dispatcher", async (t) => {
  const cluster = new Cluster(t);
  await cluster.send(MANY);
  assert.equal(cluster.probes, "abc");

  for (const route of ["messages", "leases", "settlements"]) {
    assert.equal(await cluster.send(1, `/v1/queues/orders/${route}`), "c");
  }

  cluster.setDispatcher("B");
  assert.equal(await cluster.send(2, "/v1/topics/orders/messages"), "ab");
  assert.equal(cluster.probes, "abc");
});

test("a short-lived client does not probe", async (t) => {
  const cluster = new Cluster(t);
  await cluster.send(FORWARDS_PER_PROBE - 1);
  assert.equal(cluster.probes, "");
});

test("the only endpoint is never probed", async (t) => {
  const cluster = new Cluster(t, ["a"]);
  assert.deepEqual([await cluster.send(MANY), cluster.probes], ["a".repeat(MANY), ""]);
});

test("a broker that names no dispatcher is not probed", async (t) => {
  const cluster = new Cluster(t);
  cluster.setDispatcher(undefined);
  assert.deepEqual([await cluster.send(MANY), cluster.probes], ["a".repeat(MANY), ""]);
});

test("each endpoint is probed once if none is the dispatcher", async (t) => {
  const cluster = new Cluster(t);
  cluster.setDispatcher("Z");
  cluster.ids.b = undefined;

  await cluster.send(MANY);
  cluster.now += AVOID_MS;
  assert.deepEqual([await cluster.send(MANY), cluster.probes], ["a".repeat(MANY), "abc"]);
});

test("a replaced node is found eventually", async (t) => {
  const cluster = new Cluster(t);
  cluster.setDispatcher("Z");
  await cluster.send(MANY);

  cluster.ids.b = "Z";
  cluster.now += IDENTITY_MS;
  assert.match(await cluster.send(MANY), /b$/);
});

test("an endpoint that now reaches another node is left", async (t) => {
  const cluster = new Cluster(t);
  await cluster.send(MANY);
  cluster.ids = { a: "A", b: "C", c: "B" };
  assert.equal(await cluster.send(2), "ca");

  cluster.now += IDENTITY_MS;
  assert.match(await cluster.send(MANY), /b$/);
});

test("a load balancer is left and not probed again", async (t) => {
  const cluster = new Cluster(t);
  cluster.balancers.add("b");
  cluster.ids = { a: "A", b: "C", c: "B" };
  assert.match(await cluster.send(MANY), /^a+ba+$/);

  cluster.now += AVOID_MS;
  assert.deepEqual([await cluster.send(MANY), cluster.probes], ["a".repeat(MANY), "abc"]);
});

test("a hanging probe delays no request, is the only one, and ends with the client", async (t) => {
  const cluster = new Cluster(t);
  cluster.isProbeHanging = true;
  assert.deepEqual([await cluster.send(MANY), cluster.probes], ["a".repeat(MANY), "a"]);

  cluster.transport.close();
  assert.ok(cluster.probeSignal.aborted);
});

test("a dead endpoint does not take every probe of a slow client", async (t) => {
  const cluster = new Cluster(t);
  cluster.down.add("b");
  for (let round = 0; round < 4; round++) {
    await cluster.send(FORWARDS_PER_PROBE);
    cluster.now += AVOID_MS;
  }
  assert.equal(await cluster.send(), "c");
});

test("a failed dispatcher is avoided for a while although it is named", async (t) => {
  const cluster = new Cluster(t);
  await cluster.send(MANY);

  cluster.down.add("c");
  assert.equal(await cluster.send(), "ca");

  cluster.down.clear();
  assert.equal(await cluster.send(MANY), "a".repeat(MANY));

  cluster.now += AVOID_MS;
  assert.match(await cluster.send(MANY), /c$/);
});

test("the successor of a failed dispatcher is followed at once", async (t) => {
  const cluster = new Cluster(t);
  await cluster.send(MANY);
  cluster.down.add("c");
  cluster.setDispatcher("B");
  assert.equal(await cluster.send(3), "cabb");
});

test("a failover from the dispatcher tries each endpoint once", async (t) => {
  const cluster = new Cluster(t);
  cluster.setDispatcher("B");
  await cluster.send(MANY);
  cluster.down.add("a").add("b");
  assert.equal(await cluster.send(), "bac");
});

test("a silent dispatcher is left for the node that has responded", async (t) => {
  const cluster = new Cluster(t);
  await cluster.send(MANY);
  cluster.transport.endpoints.leaveSilent("c", "b");
  assert.equal(await cluster.send(MANY), "b".repeat(MANY));
});

test("a stopping dispatcher is left and not chosen again", async (t) => {
  const cluster = new Cluster(t);
  await cluster.send(MANY);
  cluster.stopping.add("c");
  assert.equal(await cluster.send(2), "ca");

  cluster.now += AVOID_MS;
  assert.deepEqual([await cluster.send(MANY), cluster.probes], ["a".repeat(MANY), "abcc"]);
});

test("nodes that name each other move the client only after a while", async (t) => {
  const cluster = new Cluster(t);
  await cluster.send(MANY);
  cluster.views.c = "B";
  assert.equal(await cluster.send(MANY), "c".repeat(MANY));

  cluster.now += HOLD_MS;
  assert.equal(await cluster.send(MANY), `c${"b".repeat(MANY - 1)}`);
});

test("a probe does not override a later failure", () => {
  const dispatchers = new Dispatchers(["a", "b"]);
  dispatchers.recordForward(SENDS, "B");
  dispatchers.avoid("b");
  dispatchers.recordIdentity("b", "B");
  assert.equal(dispatchers.endpointFor(SENDS), undefined);
});

test("the oldest queue is forgotten", () => {
  const dispatchers = new Dispatchers(["a", "b"]);
  dispatchers.recordIdentity("b", "B");

  const paths = Array.from({ length: RESOURCES_MAX + 1 }, (_, it) => `/v1/queues/${it}/messages`);
  for (const path of paths) dispatchers.recordForward(path, "B");
  assert.deepEqual(
    paths.filter((path) => !dispatchers.endpointFor(path)),
    [paths[0]],
  );
});
