"""A received message, as a handler sees it."""

from __future__ import annotations

import asyncio
import base64
import json
import threading
from dataclasses import dataclass
from datetime import datetime, timezone
from functools import cached_property
from typing import Any, Generic, TypeVar
from uuid import UUID, uuid4

from ._values import body_fields, check_options

EventT = TypeVar("EventT", threading.Event, asyncio.Event)
MessageT = TypeVar("MessageT", bound="BaseMessage[Any]")


def _parse_time(text: str) -> datetime:
    # Python 3.10 does not accept the `Z` suffix.
    return datetime.fromisoformat(text.replace("Z", "+00:00"))


def _optional_time(text: str | None) -> datetime | None:
    return None if text is None else _parse_time(text)


@dataclass(frozen=True)
class DeadLetter:
    """Where and why a message was dead-lettered."""

    source_queue: str
    reason: str
    detail: str | None
    dead_lettered_at: datetime
    receive_count: int
    first_received_at: datetime | None


class BaseMessage(Generic[EventT]):
    def __init__(self, body: object, **fields: Any) -> None:
        """Builds a first delivery of `body`, to test a handler. `fields` set its attributes."""
        now = datetime.now(timezone.utc).isoformat()
        is_text = isinstance(body, str)
        defaults: dict[str, object] = {
            "id": uuid4().hex,
            "uuid": str(uuid4()),
            "sequence_number": "1",
            "content_type": "text/plain;charset=utf-8" if is_text else "application/octet-stream",
            "attributes": {},
            "sender": "test",
            "sent_at": now,
            "first_received_at": now,
            "receive_count": 1,
            "failure_count": 0,
            "fencing_token": 1,
        }
        self._load(defaults | body_fields(body))
        names = {name for name in dir(self) if not name.startswith("_")}
        check_options(fields, names - {"text", "json", "fail"})
        for name, value in fields.items():
            setattr(self, name, str(value) if isinstance(value, UUID) else value)

    @classmethod
    def _parse(cls: type[MessageT], fields: dict[str, Any]) -> MessageT:
        message = cls.__new__(cls)
        message._load(fields)
        return message

    def _load(self, fields: dict[str, Any]) -> None:
        self._fields = fields
        self.id: str = fields["id"]
        self.uuid: str = fields["uuid"]
        self.sequence_number = int(fields["sequence_number"])
        text = fields.pop("body", None)
        self.body: bytes = (
            base64.b64decode(fields.pop("body_base64")) if text is None else text.encode()
        )
        self.content_type: str = fields["content_type"]
        self.attributes: dict[str, str] = fields["attributes"]
        self.attribute_types: dict[str, str] = fields.get("attribute_types", {})
        self.group: str | None = fields.get("group_id")
        self._ordered_group = self.group if fields.get("ordered") else None
        self.priority: int = fields.get("priority", 0)
        self.dedup_id: str | None = fields.get("dedup_id")
        self.sender: str = fields["sender"]
        self.topic: str | None = fields.get("topic")
        self.routing_key: str | None = fields.get("routing_key")
        self.receive_count: int = fields["receive_count"]
        self.failure_count: int = fields["failure_count"]
        self.suspect: bool = fields.get("suspect", False)
        self.fencing_token: int = fields["fencing_token"]
        self.traceparent: str | None = fields.get("traceparent")
        self.aws_trace_header: str | None = fields.get("aws_trace_header")
        self.subject: str | None = fields.get("subject")
        self.cancelled: EventT = self._new_event()
        # The exception that was passed to `fail`.
        self.failure: BaseException | None = None
        self._failed_after_cancellation = False

    def _new_event(self) -> EventT:
        raise NotImplementedError

    @cached_property
    def sent_at(self) -> datetime:
        return _parse_time(self._fields["sent_at"])

    @cached_property
    def first_received_at(self) -> datetime:
        return _parse_time(self._fields["first_received_at"])

    @cached_property
    def scheduled_at(self) -> datetime | None:
        return _optional_time(self._fields.get("scheduled_at"))

    @cached_property
    def dead_letter(self) -> DeadLetter | None:
        if not (fields := self._fields.get("dead_letter")):
            return None
        return DeadLetter(
            fields["source_queue"],
            fields["reason"],
            fields.get("detail"),
            _parse_time(fields["dead_lettered_at"]),
            fields["receive_count"],
            _optional_time(fields.get("first_received_at")),
        )

    def text(self) -> str:
        """Decodes the body as UTF-8."""
        return self.body.decode()

    def json(self) -> Any:
        """Parses the body as JSON."""
        return json.loads(self.body)

    def fail(self, error: BaseException) -> None:
        """Treats this message as if its handler had raised `error`, once the handler has ended.

        Use it in a batch handler. `error` may also be a `Retry`, `Postpone` or `Reject`.
        """
        if not isinstance(error, BaseException):
            raise TypeError('fail takes an exception, such as ValueError("no such customer")')

        self.failure = error
        self._failed_after_cancellation = self.cancelled.is_set()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.uuid}>"


class Message(BaseMessage[threading.Event]):
    """A message from `Client.consume`. `cancelled` is set when the handler should stop."""

    def _new_event(self) -> threading.Event:
        return threading.Event()


class AsyncMessage(BaseMessage[asyncio.Event]):
    """A message from `AsyncClient.consume`. `cancelled` is set when the handler should stop."""

    def _new_event(self) -> asyncio.Event:
        return asyncio.Event()
