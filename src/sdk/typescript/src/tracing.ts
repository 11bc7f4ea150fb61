/** Carries the W3C trace context from a sender to the handler of its message. */

const TRACEPARENT = /^[0-9a-f]{2}-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}$/;

/** Connects the client to a tracing library. */
export interface Tracer {
  /** Returns the `traceparent` of the current context. Called by `send` and `publish`. */
  capture(): string | undefined;
  /** Calls `run` in the context that `traceparent` identifies, and returns its result. */
  restore<T>(traceparent: string, run: () => T): T;
}

/** Returns a tracer for OpenTelemetry, if the application has installed it. */
export async function loadOpenTelemetry(): Promise<Tracer | undefined> {
  const api = await import("@opentelemetry/api").catch(() => undefined);
  if (!api) return undefined;
  const { context, propagation, ROOT_CONTEXT } = api;
  return {
    capture() {
      const carrier: { traceparent?: string } = {};
      propagation.inject(context.active(), carrier);
      return carrier.traceparent;
    },
    restore: (traceparent, run) =>
      context.with(propagation.extract(ROOT_CONTEXT, { traceparent }), run),
  };
}

/** Returns the current `traceparent`. An invalid one is dropped so that it cannot fail a send. */
export function captureTraceparent(tracer: Tracer | undefined): string | undefined {
  const traceparent = tracer?.capture();
  return traceparent && TRACEPARENT.test(traceparent) ? traceparent : undefined;
}
