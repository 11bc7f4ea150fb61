"""Encodes outgoing messages and sends them to one queue or topic."""

from __future__ import annotations

import base64
import math
import re
import secrets
from collections.abc import Mapping

from ._batcher import Batcher, Item
from ._tasks import now
from ._tracing import Tracer
from ._transport import Request, encode


def prepare(
    tracer: Tracer,
    body: object,
    routing_key: str | None,
    attributes: Mapping[str, str] | None,
    group: str | None,
    delay: float | None,
    ttl: float | None,
    dedup_id: str | None,
    idempotent: bool,
) -> Item:
    """Encodes a message. It must run on the caller's thread, which has the trace context."""
    if idempotent and dedup_id is None:
        dedup_id = secrets.token_hex(16)
    fields: dict[str, object] = {
        "routing_key": routing_key,
        "attributes": dict(attributes) if attributes else None,
        "group_id": group,
        "delay_seconds": None if delay is None else math.ceil(delay),
        "ttl_seconds": None if ttl is None else math.ceil(ttl),
        "dedup_id": dedup_id,
    }
    if isinstance(body, str):
        fields["body"] = body
    elif isinstance(body, bytes | bytearray | memoryview):
        fields["body_base64"] = base64.b64encode(bytes(body)).decode()
    else:
        fields["body"] = encode(body).decode()
        fields["content_type"] = "application/json"
    payload = encode({name: value for name, value in fields.items() if value is not None})

    traceparent = tracer.capture()
    if traceparent is not None and not re.fullmatch(r"[!-~]+", traceparent):
        traceparent = None
    # The broker takes the trace context from a header, so it applies to the whole batch.
    return Item(payload, traceparent, group=group, dedup_id=dedup_id, traceparent=traceparent)


class Sender(Batcher):
    items_max = 100

    async def send(self, item: Item) -> str:
        entry = await self._submit(item, now() + self._transport.timeout)
        return str(entry.get("id", ""))

    def _request(self, batch: list[Item]) -> Request:
        body = b'{"messages":[%b]}' % b",".join(item.payload for item in batch)
        headers = {"traceparent": batch[0].traceparent} if batch[0].traceparent else {}
        return Request("POST", f"{self._path}/messages", body, headers)
