"""A received message, as a handler sees it."""

from __future__ import annotations

import asyncio
import base64
import json
import threading
from datetime import datetime
from typing import Any, Generic, TypeVar

EventT = TypeVar("EventT", threading.Event, asyncio.Event)


def _parse_time(text: str | None) -> datetime | None:
    # Python 3.10 does not accept the `Z` suffix.
    return None if text is None else datetime.fromisoformat(text.replace("Z", "+00:00"))


class BaseMessage(Generic[EventT]):
    def __init__(self, fields: dict[str, Any], cancelled: EventT) -> None:
        self.id: str = fields["id"]
        self.body: bytes = (
            fields["body"].encode() if "body" in fields else base64.b64decode(fields["body_base64"])
        )
        self.content_type: str = fields["content_type"]
        self.attributes: dict[str, str] = fields["attributes"]
        self.attribute_types: dict[str, str] = fields.get("attribute_types", {})
        self.group: str | None = fields.get("group_id")
        self.priority: int = fields.get("priority", 0)
        self.routing_key: str | None = fields.get("routing_key")
        self.scheduled_at: datetime | None = _parse_time(fields.get("scheduled_at"))
        self.receive_count: int = fields["receive_count"]
        self.failure_count: int = fields["failure_count"]
        self.fencing_token: int = fields["fencing_token"]
        self.traceparent: str | None = fields.get("traceparent")
        self.cancelled: EventT = cancelled

    def text(self) -> str:
        """Decodes the body as UTF-8."""
        return self.body.decode()

    def json(self) -> Any:
        """Parses the body as JSON."""
        return json.loads(self.body)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id}>"


class Message(BaseMessage[threading.Event]):
    """A message from `Client.consume`. `cancelled` is set when the handler should stop."""


class AsyncMessage(BaseMessage[asyncio.Event]):
    """A message from `AsyncClient.consume`. `cancelled` is set when the handler should stop."""
