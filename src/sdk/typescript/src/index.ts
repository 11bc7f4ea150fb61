/**
 * Client library for the Tertulia message broker. All durations in this API are in seconds.
 *
 * A send passes from `client` through a `batcher` to the `transport`. A `consumer` polls through
 * the transport, keeps a `lease` for each message, and settles it through another batcher.
 */

export { type Client, type ConnectOptions, connect, type QueueConfig } from "./client.js";
export type { ConsumeOptions, Handler, Subscription } from "./consumer.js";
export {
  AuthenticationError,
  Conflict,
  InvalidRequest,
  LeaseLost,
  NotFound,
  OutcomeUnknown,
  PermissionDenied,
  RateLimited,
  TertuliaError,
  Unavailable,
} from "./errors.js";
export { type Message, Reject, Retry } from "./message.js";
export type { PublishOptions, SendOptions } from "./sends.js";
export type { Tracer } from "./tracing.js";
