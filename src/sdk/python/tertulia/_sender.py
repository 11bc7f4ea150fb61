"""Encodes outgoing messages."""

from __future__ import annotations

import base64
import math
import re
import secrets
from collections.abc import Mapping
from typing import TypedDict

from ._batcher import Item
from ._tracing import Tracer
from ._transport import encode

TRACEPARENT = re.compile(r"[0-9a-f]{2}-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}")


class SendOptions(TypedDict, total=False):
    """The keyword arguments of `send` and `publish`."""

    attributes: Mapping[str, str] | None
    attribute_types: Mapping[str, str] | None
    group: str | None
    priority: int | None
    delay: float | None
    ttl: float | None
    dedup_id: str | None
    idempotent: bool


def prepare(
    tracer: Tracer,
    body: object,
    routing_key: str | None,
    *,
    attributes: Mapping[str, str] | None = None,
    attribute_types: Mapping[str, str] | None = None,
    group: str | None = None,
    priority: int | None = None,
    delay: float | None = None,
    ttl: float | None = None,
    dedup_id: str | None = None,
    idempotent: bool = False,
) -> Item:
    """Must run on the caller's thread, which has the trace context."""
    if idempotent and dedup_id is None:
        dedup_id = secrets.token_hex(16)
    # An invalid trace context is dropped, so that it cannot fail the send.
    traceparent = TRACEPARENT.fullmatch(tracer.capture() or "")
    fields: dict[str, object] = {
        "routing_key": routing_key,
        "attributes": dict(attributes) if attributes else None,
        "attribute_types": dict(attribute_types) if attribute_types else None,
        "group_id": group,
        "priority": priority,
        "delay_seconds": None if delay is None else math.ceil(delay),
        "ttl_seconds": None if ttl is None else math.ceil(ttl),
        "dedup_id": dedup_id,
        "traceparent": traceparent and traceparent[0],
    }
    fields = {name: value for name, value in fields.items() if value is not None}
    return Item(lambda: encode(fields | _encode_body(body)), group, dedup_id)


def _encode_body(body: object) -> dict[str, str]:
    if isinstance(body, str):
        return {"body": body}
    if isinstance(body, bytes | bytearray | memoryview):
        return {"body_base64": base64.b64encode(bytes(body)).decode()}
    return {"body": encode(body).decode(), "content_type": "application/json"}
