/** HTTP requests, failover between nodes, and backoff. */

import type { Access } from "./config.js";
import { Endpoints } from "./endpoints.js";
import {
  AuthenticationError,
  createError,
  type FieldError,
  InvalidRequest,
  type TertuliaError,
  Unavailable,
} from "./errors.js";
import type { Http, HttpRequest, HttpResponse, NetworkError, Progress } from "./http.js";
import { PROBE_TIMEOUT_MS, SilenceMonitor } from "./silence.js";
import { now, sleep, Timer } from "./time.js";

/** How long a node has to respond, not counting the upload or the wait of a long poll. */
export const ATTEMPT_TIMEOUT_MS = 15_000;
/** The slowest upload that the timeout allows for, about 256 KiB per second. */
const UPLOAD_BYTES_PER_MS = 256;
const BACKOFF_MIN_MS = 100;
const BACKOFF_MAX_MS = 5_000;
const RETRY_AFTER_MAX_MS = 3_600_000;
/** A retry with less time would probably be cut off, which would make its outcome unknown. */
const RETRY_TIME_MIN_MS = 250;
/** How long a call waits for a rejected token to be renewed. */
const TOKEN_RENEWAL_TIMEOUT_MS = 10_000;
const UNEXPECTED = "unexpected-response";
const UNTRUSTED = "untrusted-certificate";
/** The codes with which OpenSSL and BoringSSL reject a certificate. */
const CERTIFICATE_ERROR =
  /CERT|CRL|CONSTRAINT|^UNABLE_TO_|^INVALID_(CA|PURPOSE)$|_VIOLATION$|^(PATH_LENGTH|HOSTNAME)_|^UNSPECIFIED$/;
const TLS_ERROR = /^ERR_(SSL|TLS|OSSL|BORINGSSL)|^EPROTO$/;

export interface Request<T> {
  method: "GET" | "POST" | "PUT" | "PATCH" | "DELETE";
  path: string;
  /** JSON text. */
  body: string;
  headers?: Record<string, string>;
  /** Replaces the HTTP client of the transport. */
  http?(): Http | undefined;
  /**
   * Whether a second copy does no harm, which is the default. If not, an attempt that has been
   * written keeps waiting for a silent node, and `Retrier.run` makes no other after one that may
   * have taken effect.
   */
  isRepeatable?: boolean;
  /** Called if it does keep waiting, after the client has moved to another node. */
  onStranded?(): void;
  isLongPoll?: boolean;
  /** The timeout of one attempt. */
  timeoutMs: number;
  /** Extracts the result from a successful response. Throws if the response is malformed. */
  parse(json: unknown): T;
}

/** A failed attempt, or a failed entry of a batch. */
export class Failure {
  constructor(
    readonly error: TertuliaError,
    /** Whether the attempt may have taken effect. */
    readonly isAmbiguous: boolean,
    readonly retryAfterMs = 0,
  ) {}
}

/** The connection settings and the preferred nodes, which all calls of a client share. */
export class Transport {
  /** Whether a request has succeeded, which shows that the client is configured correctly. */
  hasConnected = false;
  readonly endpoints: Endpoints;
  readonly #http: Http;
  readonly #monitor: SilenceMonitor;
  /** The search for a dispatcher has at most one probe in flight. */
  #identifying: AbortController | undefined;

  constructor(
    readonly access: Access,
    http: Http,
  ) {
    this.endpoints = new Endpoints(access.endpoints);
    this.#http = http;
    this.#monitor = new SilenceMonitor(this.endpoints, this.#probe.bind(this));
  }

  close(): void {
    this.#monitor.close();
    this.#identifying?.abort();
  }

  /** Makes one attempt. Never rejects. */
  async send<T>(
    endpoint: string,
    request: Request<T>,
    deadline: number,
    stop?: AbortSignal,
  ): Promise<T | Failure> {
    const controller = new AbortController();
    const progress: Progress = { isConnecting: false };

    const abort = () => controller.abort();
    const timeoutMs = request.timeoutMs + request.body.length / UPLOAD_BYTES_PER_MS;
    const timer = new Timer(Math.min(timeoutMs, deadline - now()), abort);
    stop?.addEventListener("abort", abort);
    const unwatch = this.#monitor.watch(endpoint, request.isLongPoll ?? false, () => {
      if (request.isRepeatable !== false || progress.isConnecting) abort();
      else request.onStranded?.();
    });

    const http = request.http?.() ?? this.#http;
    const response = await http(this.#address(endpoint, request), controller.signal, progress);
    timer.cancel();
    stop?.removeEventListener("abort", abort);
    unwatch();

    if ("status" in response) return this.#receive(endpoint, request, response);
    if (!stop?.aborted) this.endpoints.recordNoResponse(endpoint);
    if (!controller.signal.aborted) return connectionFailure(endpoint, response, progress);
    return unreachable("timeout", `${endpoint} did not respond in time`, !progress.isConnecting);
  }

  #address(endpoint: string, request: Request<unknown>): HttpRequest {
    const { method, path, body } = request;
    const headers = { ...request.headers, authorization: `Bearer ${this.access.token.value}` };
    const isConsumer = /\/(leases|settlements|heartbeats)$/.test(path);
    if (isConsumer) Object.assign(headers, this.access.workerHeaders);
    return { url: endpoint + path, method, headers, body };
  }

  #receive<T>(endpoint: string, request: Request<T>, response: HttpResponse): T | Failure {
    this.#monitor.recordResponse(endpoint);
    this.#followDispatcher(endpoint, request.path, response);

    const result = parseResponse(endpoint, request, response);
    if (!(result instanceof Failure)) {
      this.hasConnected = true;
      this.endpoints.recordSuccess(endpoint);
    }
    return result;
  }

  #followDispatcher(endpoint: string, path: string, { headers }: HttpResponse): void {
    const { dispatchers } = this.endpoints;
    if (headers.isNodeStopping) dispatchers.avoid(endpoint);
    if (!headers.dispatcher) return;

    dispatchers.checkIdentity(endpoint, headers.dispatcher);
    dispatchers.recordForward(path, headers.dispatcher);
    const url = !this.#identifying && dispatchers.nextProbe(headers.dispatcher);
    if (url) void this.#identify(url);
  }

  async #identify(endpoint: string): Promise<void> {
    const controller = new AbortController();
    const timer = new Timer(PROBE_TIMEOUT_MS, () => controller.abort());
    this.#identifying = controller;

    const request = { url: `${endpoint}/readyz`, method: "GET", headers: {}, body: "" };
    const response = await this.#http(request, controller.signal);
    timer.cancel();
    this.#identifying = undefined;

    const { dispatchers } = this.endpoints;
    if ("status" in response && response.status < 500) {
      dispatchers.recordIdentity(endpoint, response.headers.nodeId);
    } else {
      dispatchers.avoid(endpoint);
    }
  }

  async #probe(endpoint: string, signal: AbortSignal): Promise<boolean> {
    const request = { url: `${endpoint}/livez`, method: "GET", headers: {}, body: "" };
    return "status" in (await this.#http(request, signal));
  }
}

/** The retry state of one call. */
export class Retrier {
  readonly #transport: Transport;
  #endpoint = "";
  /** The endpoint of each failed attempt of this round. */
  #failures: string[] = [];
  /** The endpoints that do not appear to be a broker. */
  readonly #misconfigured = new Set<string>();
  /** Whether an attempt may have reached a broker, like a first long poll that was cut off. */
  #mayHaveConnected = false;
  #tokenDeadline: number | undefined;
  #retryAfterMs = 0;
  #backoffMs = BACKOFF_MIN_MS;
  readonly #backoffMaxMs: number;

  constructor(transport: Transport, backoffMaxMs = BACKOFF_MAX_MS) {
    this.#transport = transport;
    this.#backoffMaxMs = backoffMaxMs;
  }

  async attempt<T>(
    request: Request<T>,
    deadline: number,
    stop?: AbortSignal,
  ): Promise<T | Failure> {
    this.#endpoint = this.#transport.endpoints.choose(request.path);
    const { token } = this.#transport.access;
    const sentToken = token.value;
    const result = await this.#transport.send(this.#endpoint, request, deadline, stop);
    if (!(result instanceof Failure)) return result;
    const { error, isAmbiguous, retryAfterMs } = result;
    this.#mayHaveConnected ||= isAmbiguous || this.#transport.hasConnected;
    if (error.status === 401 && token.isRenewable) {
      this.#tokenDeadline ??= now() + TOKEN_RENEWAL_TIMEOUT_MS;
      const timeoutMs = Math.min(deadline - now(), ATTEMPT_TIMEOUT_MS);
      const failure = token.value === sentToken && (await token.read(timeoutMs, stop));
      if (failure) {
        this.#tokenDeadline = undefined;
        return new Failure(failure, false);
      }
      // A worker's token may expire during its first poll.
      const mayBeRenewed = this.#mayHaveConnected || deadline === Infinity;
      if ((token.value !== sentToken || mayBeRenewed) && now() < this.#tokenDeadline) {
        return new Failure(new AuthenticationError({ ...error, retryable: true }), false);
      }
    } else {
      this.#tokenDeadline = undefined;
    }
    // A proxy's size limit applies to every retry of a send.
    const isTooLarge = error.status === 413 && request.path.endsWith("/messages");
    if (error.retryable || isTooLarge || ![UNTRUSTED, UNEXPECTED].includes(error.code)) {
      this.#misconfigured.clear();
      return result;
    }
    this.#misconfigured.add(this.#endpoint);
    // If no endpoint has ever worked, the client is misconfigured, and waiting would only hide that.
    const isHopeless = this.#transport.endpoints.urls.every((url) => this.#misconfigured.has(url));
    if (isHopeless && !this.#mayHaveConnected) return result;
    return new Failure(new Unavailable({ ...error, retryable: true }), false, retryAfterMs);
  }

  /** Records a failure of the last attempt. Returns the delay before the next, or `Infinity`. */
  recordFailure({ error, retryAfterMs }: Failure): number {
    if (!error.retryable) return Infinity;
    this.#retryAfterMs = Math.max(this.#retryAfterMs, retryAfterMs);
    // A 429 applies to the caller, so every node would return it.
    if (error.status !== 429 && this.#failOver()) return 0;

    const jitterMs = (Math.random() * this.#backoffMs) / 2;
    const delayMs = Math.max(BACKOFF_MIN_MS, this.#backoffMs / 2, this.#retryAfterMs) + jitterMs;
    this.#backoffMs = Math.min(this.#backoffMs * 2, this.#backoffMaxMs);
    this.#failures = [];
    this.#retryAfterMs = 0;
    return delayMs;
  }

  /** Leaves the failed endpoint, and returns whether this round has another one to try. */
  #failOver(): boolean {
    const { endpoints } = this.#transport;
    endpoints.leave(this.#endpoint, this.#failures);

    const { usable } = endpoints;
    if (!usable.includes(this.#endpoint)) return true;

    this.#failures.push(this.#endpoint);
    return this.#failures.length < usable.length;
  }

  /**
   * Repeats a request until it succeeds, cannot be retried, runs out of time or is stopped. The
   * failure that it returns has the last error, and is ambiguous if any attempt was. `onRetry`
   * also learns whether no other endpoint is left to try at once, and whether any attempt so far
   * was ambiguous.
   */
  async run<T>(
    request: Request<T>,
    deadline: number,
    stop?: AbortSignal,
    onRetry?: (error: TertuliaError, isOutage: boolean, isAmbiguous: boolean) => void,
  ): Promise<T | Failure> {
    let isAmbiguous = false;
    for (;;) {
      const result = await this.attempt(request, deadline, stop);
      if (!(result instanceof Failure)) return result;
      isAmbiguous ||= result.isAmbiguous;
      const delayMs = stop?.aborted ? Infinity : this.recordFailure(result);
      const mayRepeat = !isAmbiguous || request.isRepeatable !== false;
      if (mayRepeat && hasTimeToRetry(delayMs, deadline)) {
        onRetry?.(result.error, delayMs > 0, isAmbiguous);
        await sleep(delayMs, stop);
        if (!stop?.aborted) continue;
      }
      return new Failure(result.error, isAmbiguous);
    }
  }
}

export function hasTimeToRetry(delayMs: number, deadline: number): boolean {
  return now() + delayMs + RETRY_TIME_MIN_MS < deadline;
}

/** Validates the name of a queue, topic or subscription for use in a path. */
export function pathSegment(name: string): string {
  // A name such as ".." would address a different resource, even if it were escaped.
  if (typeof name === "string" && /^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$/.test(name)) return name;
  const detail =
    `invalid name ${JSON.stringify(name)}: use 1 to 128 characters from A-Z a-z 0-9 . _ - ` +
    "and start with a letter or digit";
  throw new InvalidRequest({ code: "validation-failed", detail });
}

export function queuePath(queue: string): string {
  return `/v1/queues/${pathSegment(queue)}`;
}

export function topicPath(topic: string): string {
  return `/v1/topics/${pathSegment(topic)}`;
}

export function subscriptionPath(topic: string, subscription: string): string {
  return `${topicPath(topic)}/subscriptions/${pathSegment(subscription)}`;
}

/** The fields of an RFC 9457 error response that the client uses. */
interface Problem {
  code: string;
  detail: string;
  request_id?: string;
  retryable?: boolean;
  outcome?: string;
  errors?: FieldError[];
}

function parseResponse<T>(
  endpoint: string,
  request: Request<T>,
  { status, headers, text }: HttpResponse,
): T | Failure {
  const ok = status >= 200 && status < 300;
  const retryAfterSeconds = Number(headers.retryAfter) || 0;
  const retryAfterMs = Math.min(retryAfterSeconds * 1000, RETRY_AFTER_MAX_MS);
  try {
    const isEmpty = status === 204 || (status === 202 && text === "");
    const json: unknown = isEmpty ? undefined : JSON.parse(text);
    if (ok) return request.parse(json);
    const { code, detail, request_id: requestId, retryable, outcome, errors } = json as Problem;
    // Some gateways also respond with a code and a detail.
    if (typeof code === "string" && typeof detail === "string" && typeof retryable === "boolean") {
      const isAmbiguous = outcome ? outcome !== "not_stored" : status >= 500 && status !== 503;
      const error = createError({ code, detail, status, requestId, retryable, errors });
      return new Failure(error, isAmbiguous, retryAfterMs);
    }
  } catch {
    // The parser's message could quote a receipt or a message body.
  }

  // Under /v1, such a response comes from a proxy. Elsewhere, it may be what the route serves.
  if (status < 400 && !request.path.startsWith("/v1/")) {
    const detail =
      `${endpoint} returned status ${status} without a JSON object; ` +
      "request supports only JSON routes, so use an HTTP client for this one";
    return new Failure(createError({ code: "not-json", detail, status }), false);
  }

  const isAmbiguous = ok || status >= 500;
  const error = createError({
    code: UNEXPECTED,
    detail: `${endpoint} returned status ${status} with an unexpected body; check the URL and any proxy`,
    status,
    retryable: isAmbiguous || undefined,
  });
  return new Failure(error, isAmbiguous, retryAfterMs);
}

function connectionFailure(endpoint: string, error: NetworkError, progress: Progress): Failure {
  const { code, syscall } = error;
  if (CERTIFICATE_ERROR.test(code)) {
    const remedy =
      code === "UNSUPPORTED_CONSTRAINT_TYPE"
        ? "this runtime does not support the name constraints of the CA, so use a newer version"
        : "check the host name, and set the ca option or TERTULIA_CA to the path of the broker's ca.pem";
    const detail = `the TLS certificate of ${endpoint} is not trusted (${code}); ${remedy}`;
    return new Failure(new Unavailable({ code: UNTRUSTED, detail }), false);
  }

  const isUnsent =
    progress.isConnecting ||
    ["connect", "getaddrinfo"].includes(syscall ?? "") ||
    ["ECONNREFUSED", "UND_ERR_CONNECT_TIMEOUT", "bad port"].includes(code);
  if (TLS_ERROR.test(code)) {
    const detail =
      `TLS with ${endpoint} failed (${code}); check that this port serves HTTPS, and the TLS ` +
      "settings of any proxy";
    const fields = { code: "connection-failed", detail, retryable: true };
    return new Failure(new Unavailable(fields), !isUnsent);
  }

  return unreachable("connection-failed", `connection to ${endpoint} failed (${code})`, !isUnsent);
}

function unreachable(code: string, problem: string, isAmbiguous: boolean): Failure {
  const detail = `${problem}; check that the broker is running and that the endpoints are correct`;
  return new Failure(new Unavailable({ code, detail, retryable: true }), isAmbiguous);
}
