"""Carries the W3C trace context from a sender to the handler, and optionally records spans."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import TYPE_CHECKING, Any, Protocol

from ._errors import Postpone

if TYPE_CHECKING:
    from ._message import BaseMessage
    from ._transport import Source

_NO_CONTEXT = nullcontext()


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


class Tracing:
    """Propagates the context. Its methods must run in the application's thread or task."""

    def __init__(self, tracer: Tracer) -> None:
        self.capture = tracer.capture
        self._restore = tracer.restore

    def sending(self, operation: str, destination: str) -> AbstractContextManager[object]:
        return _NO_CONTEXT

    def sent(self, entries: list[dict[str, Any]]) -> None:
        """Takes the broker's results, within `sending`."""

    def processing(
        self, source: Source, message: BaseMessage[Any]
    ) -> AbstractContextManager[object]:
        return self._restore(message.traceparent) if message.traceparent else _NO_CONTEXT

    def processing_batch(
        self, source: Source, messages: Sequence[BaseMessage[Any]]
    ) -> AbstractContextManager[object]:
        """A batch continues a trace only if all its messages were sent by the same call."""
        traceparent, *others = {message.traceparent for message in messages}
        return self._restore(traceparent) if traceparent and not others else _NO_CONTEXT


class _Spans(Tracing):
    """Also records spans, according to OpenTelemetry's semantic conventions for messaging."""

    def __init__(self, tracer: Tracer) -> None:
        from opentelemetry import trace

        super().__init__(tracer)
        self._api = trace
        self._tracer = trace.get_tracer("tertulia")

    def sending(self, operation: str, destination: str) -> AbstractContextManager[object]:
        attributes = {"operation.type": "send"}
        return self._span(operation, destination, attributes, kind=self._api.SpanKind.PRODUCER)

    def sent(self, entries: list[dict[str, Any]]) -> None:
        span = self._api.get_current_span()
        if len(entries) != 1:
            span.set_attribute("messaging.batch.message_count", len(entries))
        elif uuid := entries[0].get("uuid"):
            span.set_attribute("messaging.message.id", uuid)

    @contextmanager
    def processing(self, source: Source, message: BaseMessage[Any]) -> Iterator[None]:
        with (
            super().processing(source, message),
            self._process_span(source, [message], {"message.id": message.uuid}),
        ):
            yield

    @contextmanager
    def processing_batch(
        self, source: Source, messages: Sequence[BaseMessage[Any]]
    ) -> Iterator[None]:
        with (
            super().processing_batch(source, messages),
            self._process_span(source, messages, {"batch.message_count": len(messages)}),
        ):
            yield

    def _process_span(
        self, source: Source, messages: Sequence[BaseMessage[Any]], attributes: dict[str, object]
    ) -> AbstractContextManager[None]:
        attributes = attributes | {"operation.type": "process"}
        if not isinstance(source, str):
            attributes["destination.subscription.name"] = source[1]
            source = source[0]

        senders = dict.fromkeys(message.traceparent for message in messages)
        links = [self._link(traceparent) for traceparent in senders if traceparent]
        kind = self._api.SpanKind.CONSUMER
        return self._span("process", source, attributes, kind=kind, links=links)

    def _link(self, traceparent: str) -> object:
        with self._restore(traceparent):
            return self._api.Link(self._api.get_current_span().get_span_context())

    @contextmanager
    def _span(
        self, operation: str, destination: str, attributes: dict[str, Any], **options: Any
    ) -> Iterator[None]:
        common = {
            "system": "tertulia",
            "operation.name": operation,
            "destination.name": destination,
        }
        with self._tracer.start_as_current_span(
            f"{operation} {destination}",
            attributes={f"messaging.{key}": value for key, value in (common | attributes).items()},
            record_exception=False,
            set_status_on_exception=False,
            **options,
        ) as span:
            try:
                yield
            except BaseException as error:
                if not isinstance(error, Postpone):
                    span.set_attribute("error.type", type(error).__name__)
                    span.set_status(self._api.StatusCode.ERROR)
                    span.record_exception(error)
                raise


def create_tracing(tracer: Tracer | None, spans: bool) -> Tracing:
    """Uses OpenTelemetry if it is installed."""
    try:
        return (_Spans if spans else Tracing)(tracer or _OpenTelemetry())
    except ImportError as error:
        if spans:
            raise ImportError("spans=True requires the package opentelemetry-api") from error
        return Tracing(_NoTracer())
