// Runs the TypeScript client for the driver: `adapter.mjs SOCKET`. See driver.py for the protocol.
import { once } from "node:events";
import { createConnection } from "node:net";
import { createInterface } from "node:readline";
import { setImmediate } from "node:timers/promises";
import { connect, Reject, Retry, TertuliaError } from "tertulia";

const otel = await import("@opentelemetry/api").catch(() => undefined);
if (otel) {
  const { AsyncLocalStorageContextManager } = await import("@opentelemetry/context-async-hooks");
  const { W3CTraceContextPropagator } = await import("@opentelemetry/core");
  otel.context.setGlobalContextManager(new AsyncLocalStorageContextManager().enable());
  otel.propagation.setGlobalPropagator(new W3CTraceContextPropagator());
}

const driver = createConnection(process.argv[2]);
const emit = (event, fields) => driver.write(`${JSON.stringify({ event, ...fields })}\n`);
const stop = new AbortController();
const finish = new AbortController();
const finished = once(finish.signal, "abort");
const running = new Set();
const requests = new Set();
const realClock = { setTimeout, clearTimeout };
const pausedTimers = new Map();
// The timeouts of calls and attempts are longer.
const BACKOFF_MAX_MS = 5000;
let client;
let pausedAt;

function camelCase(options) {
  const rename = (name) => name.replace(/_(.)/g, (_, letter) => letter.toUpperCase());
  return Object.fromEntries(Object.entries(options).map(([name, value]) => [rename(name), value]));
}

function describe(error) {
  const { name, message, code, status, requestId, retryable, dedupId } = error;
  return { type: name, text: message, code, status, request_id: requestId, retryable, dedup_id: dedupId };
}

function report(error) {
  if (!(error instanceof TertuliaError)) throw error;
  return { error: describe(error) };
}

function bodyOf({ body, base64, observed_size: size }) {
  if (size === undefined) return base64 === undefined ? body : Buffer.from(base64, "base64");
  return {
    toJSON() {
      emit("encoded");
      return { padding: "x".repeat(size) };
    },
  };
}

function trackedFetch(url, options) {
  const request = fetch(url, options).finally(() => requests.delete(request));
  requests.add(request);
  return request;
}

async function handle(message, defaultAction) {
  const { id, contentType, attributes, group = null, priority, failureCount, signal } = message;
  const action = attributes.action ?? defaultAction;
  const carrier = { traceparent: null };
  otel?.propagation.inject(otel.context.active(), carrier);
  running.add(message);
  try {
    emit("handling", {
      id, content_type: contentType, attributes, group, priority, failure_count: failureCount, ...carrier,
      attribute_types: message.attributeTypes,
      scheduled_at: message.scheduledAt?.toISOString() ?? null,
      base64: Buffer.from(message.body).toString("base64"),
      json: contentType === "application/json" ? message.json() : null,
      running: running.size,
    });
    if (action === "raise") throw new RangeError(`é${"🧉".repeat(4999)}`);
    if (action === "retry" && failureCount === 0) throw new Retry(2);
    if (action === "postpone") throw new Retry(1e30);
    if (action === "reject") throw new Reject("out of coffee");
    if (action === "ignore") await finished;
    if (action === "wait") {
      await Promise.race([finished, once(signal, "abort")]);
      signal.throwIfAborted();
    }
  } finally {
    running.delete(message);
    if (signal.aborted) emit("cancelled", { id });
  }
}

const commands = {
  async connect({ options }) {
    try {
      client = await connect({ ...options, fetch: trackedFetch });
      emit("connected");
    } catch (error) {
      emit("connected", report(error));
    }
  },

  async call({ tag, method, target, calls, parallel }) {
    const results = [];
    async function work(_, first) {
      for (let index = first; index < calls.length; index += parallel) {
        const { options, traceparent } = calls[index];
        const run = () => client[method](target, bodyOf(calls[index]), camelCase(options));
        const id = traceparent ? otel.context.with(otel.propagation.extract(otel.ROOT_CONTEXT, { traceparent }), run) : run();
        results[index] = await id.then((id) => ({ id }), report);
      }
    }
    const workers = Array.from({ length: parallel }, work);
    emit("started", { tag });
    await Promise.all(workers);
    emit("returned", { tag, results });
  },

  async consume({ source, action, signals, options }) {
    const consumed = client.consume(
      typeof source === "string" ? source : { topic: source[0], subscription: source[1] },
      (message) => handle(message, action),
      {
        ...camelCase(options),
        stop: signals ? undefined : stop.signal,
        onError: (error, message) => emit("error", { ...describe(error), id: message?.id }),
      },
    );
    emit("stopped", await consumed.catch(report));
  },

  finish: () => finish.abort(),
  stop: () => stop.abort(),

  // Affects only the timers that the library starts from now on, and not those of `fetch`.
  pause() {
    pausedAt = performance.now();
    performance.now = () => pausedAt;
    globalThis.setTimeout = (callback, ms, ...rest) => {
      const caller = new Error().stack.split("\n")[2];
      if (!caller?.includes("/node_modules/tertulia/")) return realClock.setTimeout(callback, ms, ...rest);
      const placeholder = realClock.setTimeout(() => {}, 2 ** 31 - 1);
      pausedTimers.set(placeholder, { callback, dueAt: pausedAt + ms });
      if (ms <= BACKOFF_MAX_MS) emit("sleeping");
      return placeholder;
    };
    globalThis.clearTimeout = (timer) => {
      pausedTimers.delete(timer);
      realClock.clearTimeout(timer);
    };
    emit("paused");
  },

  advance({ seconds }) {
    pausedAt += seconds * 1000;
    for (const [timer, { callback, dueAt }] of pausedTimers) {
      if (dueAt > pausedAt) continue;
      clearTimeout(timer);
      callback();
    }
  },

  // Idle connections belong to the global pool of `fetch`, and do not keep the process alive.
  async close() {
    Object.assign(globalThis, realClock);
    delete performance.now;
    await client.close();
    await setImmediate();
    const leaks = [
      ...process.getActiveResourcesInfo().filter((kind) => kind === "Timeout"),
      ...["SIGINT", "SIGTERM"].filter((signal) => process.listenerCount(signal) > 0),
      ...[...requests].map(() => "request"),
    ];
    emit("closed", { leaks, ...(await client.send("closed", "").catch(report)) });
    driver.end();
    driver.unref();
  },
};

createInterface({ input: driver }).on("line", (line) => {
  const command = JSON.parse(line);
  commands[command.command](command);
});
