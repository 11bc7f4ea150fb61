"""Encodes outgoing messages."""

from __future__ import annotations

import re
import secrets
from collections.abc import Callable, Hashable, Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING, Any, TypedDict
from uuid import UUID

from ._batcher import Item
from ._transport import source_path, topic_path
from ._values import Duration, body_fields, check_options, encode, timestamp, whole_seconds

if TYPE_CHECKING:
    from typing_extensions import Unpack

PATHS: dict[str, Callable[[str], str]] = {"send": source_path, "publish": topic_path}
TRACEPARENT = re.compile(r"[0-9a-f]{2}-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}")


class MessageOptions(TypedDict, total=False):
    """The options that also apply to the message of a schedule."""

    attributes: Mapping[str, str | UUID | datetime] | None
    attribute_types: Mapping[str, str] | None
    group: str | UUID | None
    priority: int | None
    routing_key: str | None
    delay: Duration | None
    ttl: Duration | None


class SendOptions(MessageOptions, total=False):
    """The keyword arguments of `send` and `publish`."""

    deliver_at: datetime | None
    dedup_id: str | UUID | None
    idempotent: bool


class OutgoingMessage:
    """A body with the options of `send`, for use in a batch."""

    def __init__(self, body: object, **options: Unpack[SendOptions]) -> None:
        check_options(options, SendOptions.__optional_keys__)
        self.body = body
        self.options = options


@dataclass(frozen=True)
class SendResult:
    """A stored message. If it was published, each copy in a queue has another `uuid`."""

    id: str
    uuid: str
    duplicate: bool

    @classmethod
    def _parse(cls, entry: dict[str, Any]) -> SendResult:
        return cls(entry.get("id", ""), entry.get("uuid", ""), entry["status"] == "duplicate")


def message_fields(options: Mapping[str, Any]) -> dict[str, Any]:
    """Converts options to the API's fields."""
    fields: dict[str, Any] = {}
    for name, value in options.items():
        if value is None or name == "idempotent":
            continue
        if name in ("delay", "ttl"):
            fields[f"{name}_seconds"] = whole_seconds(name, value)
        elif name == "deliver_at":
            fields[name] = timestamp(name, value)
        elif name in ("attributes", "attribute_types"):
            fields[name] = dict(value)
        else:
            key = "group_id" if name == "group" else name
            fields[key] = str(value) if isinstance(value, UUID) else value
    return fields


def prepare(body: object, options: Mapping[str, Any], traceparent: str | None) -> Item:
    check_options(options, SendOptions.__optional_keys__)
    if isinstance(body, OutgoingMessage):
        return prepare(body.body, {**options, **body.options}, traceparent)
    fields = message_fields(options)
    # The batcher uses the group as a key, and must not fail halfway through a batch.
    if not isinstance(fields.get("group_id", ""), Hashable):
        raise TypeError("group must be a string or a UUID")

    if options.get("idempotent"):
        fields.setdefault("dedup_id", secrets.token_hex(16))
    # An invalid trace context is dropped, so that it cannot fail the send.
    if traceparent and TRACEPARENT.fullmatch(traceparent):
        fields["traceparent"] = traceparent

    return Item(
        lambda: encode(fields | body_fields(body)),
        fields.get("group_id"),
        fields.get("dedup_id"),
        is_repeatable="dedup_id" in fields,
    )


def prepare_batch(messages: Iterable[object], traceparent: str | None) -> list[Item]:
    if isinstance(messages, str | bytes | bytearray | Mapping):
        raise TypeError("messages must be a list of bodies; to send a single one, use send")

    items = [prepare(message, {}, traceparent) for message in messages]
    stopped_groups: dict[str, str] = {}
    for item in items:
        item.stopped_groups = stopped_groups
    return items
