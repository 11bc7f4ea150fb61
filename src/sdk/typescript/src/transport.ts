/** HTTP requests, failover between nodes, and backoff. */

import type { Access } from "./config.js";
import { createError, InvalidRequest, type TertuliaError, Unavailable } from "./errors.js";
import { now, sleep, startTimer } from "./time.js";

/** How long a node has to respond, not counting the upload or the wait of a long poll. */
export const ATTEMPT_TIMEOUT_MS = 15_000;
/** The slowest upload that the timeout allows for, about 256 KiB per second. */
const UPLOAD_BYTES_PER_MS = 256;
const BACKOFF_MIN_MS = 100;
const BACKOFF_MAX_MS = 5_000;
const RETRY_AFTER_MAX_MS = 3_600_000;
/** A retry with less time would probably be cut off, which would make its outcome unknown. */
const RETRY_TIME_MIN_MS = 250;
const UNTRUSTED = "untrusted-certificate";
const CERTIFICATE_ERROR = /CERT|UNABLE_TO_VERIFY/;

export interface Request<T> {
  method: "POST" | "PUT";
  path: string;
  /** JSON text. */
  body: string;
  headers?: Record<string, string>;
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

/** The connection settings and the preferred node, which all calls of a client share. */
export class Transport {
  readonly #access: Access;
  readonly #fetch: typeof fetch;
  #current: number;

  constructor(access: Access, fetchFunction: typeof fetch) {
    this.#access = access;
    this.#fetch = fetchFunction;
    this.#current = Math.floor(Math.random() * access.endpoints.length);
  }

  get endpoints(): readonly string[] {
    return this.#access.endpoints;
  }

  get endpoint(): string {
    return this.#access.endpoints[this.#current] as string;
  }

  /** Moves on to the next node, unless a concurrent call has already left `failed`. */
  failOver(failed: string): void {
    if (this.endpoint === failed) this.#current = (this.#current + 1) % this.endpoints.length;
  }

  /** Sends one request to the current node. Never rejects. */
  async send<T>(request: Request<T>, deadline: number, stop?: AbortSignal): Promise<T | Failure> {
    const { endpoint } = this;
    const controller = new AbortController();
    const abort = () => controller.abort();
    const timeoutMs = request.timeoutMs + request.body.length / UPLOAD_BYTES_PER_MS;
    const timer = startTimer(Math.min(timeoutMs, deadline - now()), abort);
    stop?.addEventListener("abort", abort);
    try {
      const response = await this.#fetch.call(undefined, endpoint + request.path, {
        method: request.method,
        headers: {
          "content-type": "application/json",
          authorization: `Bearer ${this.#access.token}`,
          ...request.headers,
        },
        body: request.body,
        redirect: "manual",
        signal: controller.signal,
      });
      return parseResponse(endpoint, request, response, await response.text());
    } catch (error) {
      if (!controller.signal.aborted) return connectionFailure(endpoint, error);
      return unreachable("timeout", `${endpoint} did not respond in time`, true);
    } finally {
      clearTimeout(timer);
      stop?.removeEventListener("abort", abort);
    }
  }
}

/** The retry state of one call. */
export class Retrier {
  readonly #transport: Transport;
  #endpoint = "";
  #failuresInRound = 0;
  readonly #untrusted = new Set<string>();
  #retryAfterMs = 0;
  #backoffMs = BACKOFF_MIN_MS;

  constructor(transport: Transport) {
    this.#transport = transport;
  }

  async attempt<T>(
    request: Request<T>,
    deadline: number,
    stop?: AbortSignal,
  ): Promise<T | Failure> {
    this.#endpoint = this.#transport.endpoint;
    const result = await this.#transport.send(request, deadline, stop);
    if (!(result instanceof Failure) || result.error.code !== UNTRUSTED) {
      this.#untrusted.clear();
      return result;
    }
    this.#untrusted.add(this.#endpoint);
    // If no node is trusted, the client is misconfigured, and waiting would only hide that.
    const retryable = this.#transport.endpoints.some((url) => !this.#untrusted.has(url));
    return new Failure(new Unavailable({ ...result.error, retryable }), false);
  }

  /** Records a failure of the last attempt. Returns the delay before the next, or `Infinity`. */
  recordFailure({ error, retryAfterMs }: Failure): number {
    if (!error.retryable) return Infinity;
    this.#retryAfterMs = Math.max(this.#retryAfterMs, retryAfterMs);
    // A 429 applies to the caller, so every node would return it.
    if (error.status !== 429) {
      this.#transport.failOver(this.#endpoint);
      if (++this.#failuresInRound < this.#transport.endpoints.length) return 0;
    }
    const jitterMs = (Math.random() * this.#backoffMs) / 2;
    const delayMs = Math.max(BACKOFF_MIN_MS, this.#backoffMs / 2, this.#retryAfterMs) + jitterMs;
    this.#backoffMs = Math.min(this.#backoffMs * 2, BACKOFF_MAX_MS);
    this.#failuresInRound = 0;
    this.#retryAfterMs = 0;
    return delayMs;
  }

  /**
   * Repeats a request until it succeeds, cannot be retried, runs out of time or is stopped. The
   * failure that it returns has the last error, and is ambiguous if any attempt was.
   */
  async run<T>(
    request: Request<T>,
    deadline: number,
    stop?: AbortSignal,
    onRetry?: (error: TertuliaError) => void,
  ): Promise<T | Failure> {
    let isAmbiguous = false;
    for (;;) {
      const result = await this.attempt(request, deadline, stop);
      if (!(result instanceof Failure)) return result;
      isAmbiguous ||= result.isAmbiguous;
      const delayMs = stop?.aborted ? Infinity : this.recordFailure(result);
      if (hasTimeToRetry(delayMs, deadline)) {
        onRetry?.(result.error);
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

/** The fields of an RFC 9457 error response that the client uses. */
interface Problem {
  code: string;
  detail: string;
  request_id?: string;
  retryable?: boolean;
  outcome?: string;
}

function parseResponse<T>(
  endpoint: string,
  request: Request<T>,
  { ok, status, headers }: Response,
  text: string,
): T | Failure {
  const retryAfterSeconds = Number(headers.get("retry-after")) || 0;
  const retryAfterMs = Math.min(retryAfterSeconds * 1000, RETRY_AFTER_MAX_MS);
  try {
    const json: unknown = JSON.parse(text);
    if (ok) return request.parse(json);
    const { code, detail, request_id: requestId, retryable, outcome } = json as Problem;
    if (typeof code === "string" && typeof detail === "string") {
      const isAmbiguous = outcome ? outcome !== "not_stored" : status >= 500 && status !== 503;
      const error = createError({ code, detail, status, requestId, retryable });
      return new Failure(error, isAmbiguous, retryAfterMs);
    }
  } catch {
    // The parser's message could quote a receipt or a message body.
  }
  const isAmbiguous = ok || status >= 500;
  const error = createError({
    code: "unexpected-response",
    detail: `${endpoint} returned status ${status} with an unexpected body; check the URL and any proxy`,
    status,
    retryable: isAmbiguous || undefined,
  });
  return new Failure(error, isAmbiguous, retryAfterMs);
}

/** Classifies an error from `fetch`. It is not kept, because it can hold part of the response. */
function connectionFailure(endpoint: string, error: unknown): Failure {
  let cause = error as NodeJS.ErrnoException | undefined;
  if (cause?.cause) cause = cause.cause as NodeJS.ErrnoException;
  // A host with several addresses has one connection error for each.
  if (cause instanceof AggregateError) cause = cause.errors[0];
  // `fetch` refuses to connect to the ports of some other protocols.
  const code = cause?.message === "bad port" ? "bad port" : String(cause?.code ?? cause?.name);
  if (CERTIFICATE_ERROR.test(code)) {
    const detail =
      `the certificate of ${endpoint} is not trusted (${code}); check the host name, and start ` +
      "Node.js with NODE_EXTRA_CA_CERTS set to the path of the broker's ca.pem";
    return new Failure(new Unavailable({ code: UNTRUSTED, detail }), false);
  }
  const isUnsent =
    ["connect", "getaddrinfo"].includes(cause?.syscall ?? "") ||
    ["ECONNREFUSED", "UND_ERR_CONNECT_TIMEOUT", "bad port"].includes(code);
  return unreachable("connection-failed", `connection to ${endpoint} failed (${code})`, !isUnsent);
}

function unreachable(code: string, problem: string, isAmbiguous: boolean): Failure {
  const detail = `${problem}; check that the broker is running and that the endpoints are correct`;
  return new Failure(new Unavailable({ code, detail, retryable: true }), isAmbiguous);
}
