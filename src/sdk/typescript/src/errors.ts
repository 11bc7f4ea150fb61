/** The error classes. No error contains a token, a receipt or a message body. */

import type { SendResult } from "./sends.js";

/** A problem with one field of a request. */
export interface FieldError {
  field: string;
  message: string;
}

export interface ErrorFields {
  code: string;
  detail: string;
  status?: number | undefined;
  requestId?: string | undefined;
  retryable?: boolean | undefined;
  errors?: readonly FieldError[] | undefined;
  cause?: unknown;
}

/** The base class of all errors that come from the broker or from the connection to it. */
export class TertuliaError extends Error {
  /** A machine-readable code, such as `queue-not-found`. New codes may be added. */
  readonly code: string;
  /** A human-readable explanation. */
  readonly detail: string;
  /** The HTTP status code, if there was a response. */
  readonly status: number | undefined;
  /** The id of the request in the node's log. */
  readonly requestId: string | undefined;
  /** Whether the same call may succeed later. */
  readonly retryable: boolean;
  /** The fields that are invalid or in conflict, as the HTTP API names them. */
  readonly errors: readonly FieldError[];
  /** If a batch failed: for each of its messages, the result or the error. */
  declare results?: (SendResult | Error)[];

  constructor({
    code,
    detail,
    status,
    requestId,
    retryable = false,
    errors = [],
    cause,
  }: ErrorFields) {
    const reference = requestId ? `${code}, request ${requestId}` : code;
    super(`${detail} (${reference})`, cause === undefined ? {} : { cause });
    this.name = new.target.name;
    this.code = code;
    this.detail = detail;
    this.status = status;
    this.requestId = requestId;
    this.retryable = retryable;
    this.errors = errors;
  }
}

/** The token is missing, expired or revoked. */
export class AuthenticationError extends TertuliaError {}
/** The token does not grant the required permission. */
export class PermissionDenied extends TertuliaError {}
/** The queue, topic or subscription does not exist. */
export class NotFound extends TertuliaError {}
/** A message or a setting is invalid or too large. */
export class InvalidRequest extends TertuliaError {}
/** The request conflicts with the current state, such as a queue with a different `ordering`. */
export class Conflict extends TertuliaError {}
/** A rate limit or quota would not have allowed the request within the timeout. */
export class RateLimited extends TertuliaError {}
/** This consumer no longer holds the lease, so another one may receive the message. */
export class LeaseLost extends TertuliaError {}
/** No node could serve the request. A message whose send fails this way was not stored. */
export class Unavailable extends TertuliaError {}

/** The call failed, but one of its attempts may have taken effect. */
export class OutcomeUnknown extends TertuliaError {
  /** The deduplication id of the message, if any. Sending again with this id is safe. */
  readonly dedupId: string | undefined;

  constructor(cause: TertuliaError, dedupId?: string) {
    const remedy = dedupId ? "retry with this error's dedupId" : "a retry may apply it twice";
    const detail = `the request may have taken effect; ${remedy}. Last error: ${cause.detail}`;
    super({ ...cause, detail, cause });
    this.dedupId = dedupId;
  }
}

/** A cancelled handler did not stop. Only a restart of the process can end it. */
export class HandlerStuck extends TertuliaError {
  constructor(
    /** The name of the queue, or `topic/subscription`. */
    readonly queue: string,
    readonly uuid: string,
  ) {
    const detail =
      `the handler of message ${uuid} from ${queue} did not stop after it was cancelled; ` +
      "restart the process, and pass message.signal to slow operations";
    super({ code: "handler-stuck", detail });
  }
}

const CLASS_BY_STATUS: Record<number, typeof TertuliaError> = {
  400: InvalidRequest,
  401: AuthenticationError,
  403: PermissionDenied,
  404: NotFound,
  408: Unavailable,
  409: Conflict,
  413: InvalidRequest,
  415: InvalidRequest,
  422: InvalidRequest,
  429: RateLimited,
};

/** The entries of a batch response have a code but no HTTP status. */
const STATUS_BY_CODE = new Map(
  Object.entries({
    unauthenticated: 401,
    forbidden: 403,
    "queue-not-found": 404,
    "topic-not-found": 404,
    "subscription-not-found": 404,
    draining: 409,
    "lease-lost": 409,
    "too-large": 413,
    "idempotency-mismatch": 422,
    "invalid-receipt": 422,
    unroutable: 422,
    "validation-failed": 422,
    "quota-exceeded": 429,
    "rate-limited": 429,
    internal: 500,
    "not-enough-replicas": 503,
    overloaded: 503,
  }),
);

/** Turns `messages[0].priority` into `priority`. The caller does not know our requests. */
export function withoutPositions(error: InvalidRequest): InvalidRequest {
  const shorten = (text: string) =>
    text.replace(/\bmessages\[\d+\](\.)?/g, (_, dot) => (dot ? "" : "message"));

  const errors = error.errors.map((it) => ({ ...it, field: shorten(it.field) }));
  return new InvalidRequest({ ...error, detail: shorten(error.detail), errors });
}

/** Creates the error of the class that matches the status or code. */
export function createError(fields: ErrorFields): TertuliaError {
  const status = fields.status ?? STATUS_BY_CODE.get(fields.code);
  const isTransient = status !== undefined && (status === 408 || status === 429 || status >= 500);
  const retryable = fields.retryable ?? isTransient;
  const errorClass =
    fields.code === "lease-lost"
      ? LeaseLost
      : (CLASS_BY_STATUS[status ?? 0] ?? (retryable ? Unavailable : TertuliaError));
  const remedy = status === 401 ? ". Check the token option or TERTULIA_TOKEN" : "";
  return new errorClass({ ...fields, detail: fields.detail + remedy, status, retryable });
}
