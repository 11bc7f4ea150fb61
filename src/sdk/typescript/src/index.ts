/**
 * Client library for the Tertulia message broker. All durations in this API are in seconds.
 *
 * A send passes from `client` through a `batcher` to the `transport`. A `consumer` runs the
 * handlers. It has a `receiver` for each queue, which polls and keeps a `lease` for each message.
 * The `watchdog` thread extends the leases while the event loop is blocked.
 */

export { type Client, type ConnectOptions, connect } from "./client.js";
export type { BatchHandlers, ConsumeBatchOptions, ConsumeOptions, Handlers } from "./consumer.js";
export {
  AuthenticationError,
  Conflict,
  HandlerStuck,
  InvalidRequest,
  LeaseLost,
  NotFound,
  OutcomeUnknown,
  PermissionDenied,
  RateLimited,
  TertuliaError,
  Unavailable,
} from "./errors.js";
export {
  type DeadLetter,
  Message,
  type MessageFields,
  Postpone,
  Reject,
  Retry,
} from "./message.js";
export type { BatchHandler, Handler, Subscription } from "./receiver.js";
export type { Method, RequestOptions } from "./requests.js";
export {
  OutgoingMessage,
  type PublishOptions,
  type SendOptions,
  type SendResult,
} from "./sends.js";
export type { QueueConfig, ScheduleConfig, SubscriptionConfig, TopicConfig } from "./settings.js";
export type { Tracer } from "./tracing.js";
