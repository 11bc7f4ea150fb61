"""Carries the W3C trace context from a sender to the handler."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Protocol


class Tracer(Protocol):
    """Connects the client to a tracing library."""

    def capture(self) -> str | None:
        """Returns the `traceparent` of the caller of `send` or `publish`, if it has one."""

    def restore(self, traceparent: str) -> AbstractContextManager[object]:
        """Returns a context manager that makes `traceparent` current while a handler runs."""


class _NoTracer:
    def capture(self) -> str | None:
        return None

    def restore(self, traceparent: str) -> AbstractContextManager[object]:
        return nullcontext()


class _OpenTelemetry:
    def __init__(self) -> None:
        from opentelemetry import context
        from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

        self._context = context
        self._propagator = TraceContextTextMapPropagator()

    def capture(self) -> str | None:
        carrier: dict[str, str] = {}
        self._propagator.inject(carrier)
        return carrier.get("traceparent")

    @contextmanager
    def restore(self, traceparent: str) -> Iterator[None]:
        token = self._context.attach(self._propagator.extract({"traceparent": traceparent}))
        try:
            yield
        finally:
            self._context.detach(token)


def default_tracer() -> Tracer:
    """Uses OpenTelemetry if it is installed."""
    try:
        return _OpenTelemetry()
    except ImportError:
        return _NoTracer()


def trace_context(tracer: Tracer, traceparent: str | None) -> AbstractContextManager[object]:
    return tracer.restore(traceparent) if traceparent else nullcontext()
