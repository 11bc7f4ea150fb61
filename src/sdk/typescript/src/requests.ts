/** Builds the requests that are not batched: declarations, changes, and those of `request`. */

import { checkOptions } from "./options.js";
import { encodeJson } from "./sends.js";
import { ATTEMPT_TIMEOUT_MS, type Request } from "./transport.js";

const METHODS = ["GET", "POST", "PUT", "PATCH", "DELETE"] as const;
/** Only the characters that a URL allows. The first slash ends the name of the host. */
const PATH = /^\/(?!\/)[\w.~!$&'()*+,;=:@%/?-]*$/;
const DOT_SEGMENT = /\/(\.|%2e){1,2}(\/|$)/i;
/** Their responses never end, so every attempt would time out. */
const EVENT_STREAM = /^\/v1\/(events|(queues|topics\/[^/]+\/subscriptions)\/[^/]+\/stream)$/;
/** The routes that deduplicate by `Idempotency-Key`. Most others ignore it. */
const SEND_ROUTE = /\/(messages|raw-messages|runs)$/;
/** A repetition would lose the secret of a new webhook, or be refused after a change of password. */
const UNREPEATABLE_CHANGE = /\/push$|^\/v1\/users\/[^/]+$/;

export type Method = (typeof METHODS)[number];

export interface RequestOptions {
  /** The `Idempotency-Key` header, which makes a send or a publish safe to repeat. */
  idempotencyKey?: string | undefined;
  /** The `If-Match` header: the `etag` that the resource must still have. */
  ifMatch?: string | undefined;
  /** Whether to repeat the request after an attempt that may have taken effect. */
  safeToRepeat?: boolean | undefined;
}

/** A request that the library makes for one of its own methods. All of them are safe to repeat. */
export function ownRequest(
  method: "PUT" | "PATCH" | "DELETE",
  path: string,
  fields?: object,
  expectedField = "config",
): Request<unknown> {
  // A proxy's maintenance page can have the status 200.
  function parse(json: unknown): unknown {
    if (method === "DELETE" ? json === undefined : expectedField in Object(json)) return json;
    throw new TypeError("the response is not from the broker");
  }

  const body = fields ? JSON.stringify(fields) : "";
  return { method, path, body, timeoutMs: ATTEMPT_TIMEOUT_MS, parse };
}

/** A request to any route, whose arguments come from the application. */
export function generalRequest(
  methodName: string,
  path: string,
  body: unknown,
  options: RequestOptions,
): Request<unknown> {
  checkOptions("request", options, ["idempotencyKey", "ifMatch", "safeToRepeat"]);
  const method = METHODS.find((name) => name === String(methodName).toUpperCase());
  if (!method) throw new TypeError(`method must be one of ${METHODS.join(", ")}`);

  const route = checkPath(path);
  if (EVENT_STREAM.test(route)) {
    throw new TypeError("this route returns an event stream, not JSON; use an HTTP client for it");
  }

  const hasBody = body !== undefined && body !== null;
  if (hasBody && (method === "GET" || method === "DELETE")) {
    throw new TypeError(`a ${method} request has no body; put its parameters into the path`);
  }

  const isRepeatable = options.safeToRepeat ?? isSafeToRepeat(method, route, options);
  if (typeof isRepeatable !== "boolean") throw new TypeError("safeToRepeat must be true or false");

  return {
    method,
    path,
    body: hasBody ? encodeJson(body) : "",
    headers: {
      ...header("idempotency-key", "idempotencyKey", options.idempotencyKey),
      ...header("if-match", "ifMatch", options.ifMatch),
    },
    isRepeatable,
    // Cutting off an attempt that cannot be repeated would only make its outcome unknown.
    timeoutMs: isRepeatable ? ATTEMPT_TIMEOUT_MS : Infinity,
    parse: parseObject,
  };
}

/** Returns the path without its query. */
function checkPath(path: string): string {
  const [route = ""] = typeof path === "string" && PATH.test(path) ? path.split("?") : [];
  if (route && !DOT_SEGMENT.test(route)) return route;

  // The path is not quoted, because it may contain a receipt.
  throw new TypeError(
    "path must look like /v1/queues/orders?limit=10: without a host and without . or .. " +
      "segments, and with other characters percent-encoded",
  );
}

function isSafeToRepeat(method: Method, route: string, options: RequestOptions): boolean {
  switch (method) {
    case "GET":
      return true;
    case "POST":
      return options.idempotencyKey !== undefined && SEND_ROUTE.test(route);
    // It could delete what was created in between.
    case "DELETE":
      return false;
    // A repetition would fail its own precondition.
    default:
      return options.ifMatch === undefined && !UNREPEATABLE_CHANGE.test(route);
  }
}

function header(name: string, option: string, value: string | undefined): Record<string, string> {
  if (value === undefined) return {};
  if (typeof value === "string" && /^[!-~]([ -~]*[!-~])?$/.test(value)) return { [name]: value };
  throw new TypeError(`${option} must be a string of printable ASCII characters`);
}

function parseObject(json: unknown): unknown {
  if (json === undefined || Object.prototype.toString.call(json) === "[object Object]") return json;
  throw new TypeError("the response is not from the broker");
}
