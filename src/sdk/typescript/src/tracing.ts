/**
 * Carries the W3C trace context from a sender to the handler of its message, and creates spans.
 *
 * OpenTelemetry is found in the global registry that all copies of its API share. An optional
 * import would break bundlers.
 */

import type {
  Context,
  ContextManager,
  Span,
  SpanOptions,
  TextMapPropagator,
  TracerProvider,
} from "@opentelemetry/api";
import { type Message, Postpone } from "./message.js";
import type { SendResult } from "./sends.js";

const REGISTRY = Symbol.for("opentelemetry.js.api.1");
const SPAN_KEY = Symbol.for("OpenTelemetry Context Key SPAN");
/** The values of `SpanKind.PRODUCER` and `SpanKind.CONSUMER`. */
const SPAN_KINDS = { send: 3, publish: 3, process: 4 };
const STATUS_ERROR = 2;
const TRACEPARENT = /^[0-9a-f]{2}-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}$/;

/** Connects the client to a tracing library. */
export interface Tracer {
  /** Returns the `traceparent` of the current context. Called by `send` and `publish`. */
  capture(): string | undefined;
  /** Calls `run` in the context that `traceparent` identifies, and returns its result. */
  restore<T>(traceparent: string, run: () => T): T;
}

export interface TracingOptions {
  /** Default: OpenTelemetry, if the application has set it up. */
  tracer?: Tracer | undefined;
  /** Creates OpenTelemetry spans for sends and handlers. Default: false. */
  spans?: boolean | undefined;
}

interface Registry {
  context?: ContextManager;
  propagation?: TextMapPropagator<Record<string, string | undefined>>;
  trace?: TracerProvider;
}

/** Calls `send` with the `traceparent` for its message. */
export function traceSend(
  { tracer, spans }: TracingOptions,
  operation: "send" | "publish",
  destination: string,
  send: (traceparent: string | undefined) => Promise<SendResult>,
): Promise<SendResult> {
  const otel: Registry | undefined = Reflect.get(globalThis, REGISTRY);
  // An invalid value is dropped, so that it cannot fail the send.
  if (tracer || !otel) return send(tracer?.capture()?.match(TRACEPARENT)?.[0]);
  const parent = otel.context?.active() ?? createContext();
  const provider = spans ? otel.trace : undefined;
  return withSpan(provider, operation, destination, parent, {}, async (context, span) => {
    const carrier: { traceparent?: string } = {};
    otel.propagation?.inject(context, carrier, { set: Reflect.set });
    const result = await send(carrier.traceparent?.match(TRACEPARENT)?.[0]);
    if (result.uuid) span?.setAttribute("messaging.message.id", result.uuid);
    return result;
  });
}

/**
 * Calls `run` in the trace of the sender. A batch from several senders has no such trace, so its span
 * starts a new one and only links to them.
 */
export function traceHandler(
  { tracer, spans }: TracingOptions,
  source: string,
  argument: Message | Message[],
  run: () => unknown,
): unknown {
  const traceparents = [...new Set([argument].flat().map((message) => message.traceparent))];
  const common = traceparents.length === 1 ? traceparents[0] : undefined;
  const otel: Registry | undefined = Reflect.get(globalThis, REGISTRY);
  if (tracer || !otel) return tracer && common ? tracer.restore(common, run) : run();

  const parent = extractContext(otel, common);
  const links = traceparents.flatMap((traceparent) => {
    const sender = extractContext(otel, traceparent).getValue(SPAN_KEY) as Span | undefined;
    return sender ? [{ context: sender.spanContext() }] : [];
  });

  const [destination = "", subscription] = source.split("/");
  const attributes = {
    ...(Array.isArray(argument)
      ? { "messaging.batch.message_count": argument.length }
      : { "messaging.message.id": argument.uuid }),
    ...(subscription && { "messaging.destination.subscription.name": subscription }),
  };
  const provider = spans ? otel.trace : undefined;
  return withSpan(
    provider,
    "process",
    destination,
    parent,
    { attributes, links },
    async (context) => (otel.context ? otel.context.with(context, run) : run()),
  );
}

function extractContext(otel: Registry, traceparent: string | undefined): Context {
  const root = createContext();
  const getter = { get: Reflect.get, keys: Object.keys };
  return otel.propagation?.extract(root, { traceparent }, getter) ?? root;
}

/** Follows OpenTelemetry's semantic conventions for messaging. */
async function withSpan<T>(
  provider: TracerProvider | undefined,
  operation: keyof typeof SPAN_KINDS,
  destination: string,
  parent: Context,
  extra: SpanOptions,
  run: (context: Context, span?: Span) => Promise<T>,
): Promise<T> {
  if (!provider) return run(parent);
  const attributes = {
    "messaging.system": "tertulia",
    "messaging.operation.name": operation,
    "messaging.operation.type": operation === "process" ? "process" : "send",
    "messaging.destination.name": destination,
    ...extra.attributes,
  };
  const options = { kind: SPAN_KINDS[operation], attributes, links: extra.links ?? [] };
  const span = provider
    .getTracer("tertulia")
    .startSpan(`${operation} ${destination}`, options, parent);
  try {
    return await run(parent.setValue(SPAN_KEY, span), span);
  } catch (error) {
    if (!(error instanceof Postpone)) {
      span.setAttribute("error.type", (error as Error | undefined)?.name ?? "_OTHER");
      span.setStatus({ code: STATUS_ERROR });
    }
    throw error;
  } finally {
    span.end();
  }
}

function createContext(values: Record<symbol, unknown> = {}): Context {
  return {
    getValue: (key) => values[key],
    setValue: (key, value) => createContext({ ...values, [key]: value }),
    deleteValue: (key) => createContext({ ...values, [key]: undefined }),
  };
}
