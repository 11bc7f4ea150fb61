"""Builds the requests that declare resources and that change stored messages."""

from __future__ import annotations

import re
from collections.abc import Mapping
from datetime import datetime, timedelta, tzinfo
from typing import Any, TypedDict

from ._errors import InvalidRequest
from ._sender import MessageOptions, OutgoingMessage, message_fields
from ._transport import Request, Source, check_name, source_path, topic_path
from ._values import Duration, body_fields, check_options, encode, timestamp, whole_seconds

IMMUTABLE_SETTINGS = {"deliver_to", "filter", "ordering", "replicas", "start", "start_at"}
# What the broker gives a new schedule. An update would keep the old values instead.
SCHEDULE_DEFAULTS = {"time_zone": "UTC", "catch_up_seconds": 300}


class ScheduleOptions(MessageOptions, total=False):
    """The optional keyword arguments of `ensure_schedule` and `update_schedule`."""

    topic: bool
    time_zone: str | tzinfo
    catch_up_seconds: Duration
    paused: bool


class DeliveryTime(TypedDict, total=False):
    """The keyword arguments of `reschedule`."""

    delay: Duration | None
    deliver_at: datetime | None


def declare(path: str, config: Mapping[str, object]) -> Request:
    settings = dict(config)
    for name, value in config.items():
        if isinstance(value, timedelta):
            settings[name] = whole_seconds(name, value)
        elif isinstance(value, datetime):
            settings[name] = timestamp(name, value)
        elif isinstance(value, tzinfo):
            settings[name] = str(value)
    return Request("PUT", path, encode(settings), {}, "config")


def declare_owned(path: str, owner: str | None, config: Mapping[str, object]) -> Request:
    return declare(path if owner is None else f"{path}?owner={check_name(owner)}", config)


def declare_schedule(
    target: str, name: str, cron: str, body: object, options: Mapping[str, Any]
) -> Request:
    if isinstance(body, OutgoingMessage):
        return declare_schedule(target, name, cron, body.body, {**options, **body.options})
    check_options(options, ScheduleOptions.__optional_keys__)
    config = dict(options, cron=cron)
    path = _schedule_path(target, name, config.pop("topic", False))
    message = {key: config.pop(key) for key in options.keys() & MessageOptions.__optional_keys__}
    config["message"] = message_fields(message) | body_fields(body)
    return declare(path, config)


def define_schedule(
    target: str, name: str, cron: str, body: object, options: Mapping[str, Any]
) -> Request:
    """Declares a schedule with all of its settings, except for `paused` unless that is given."""
    given = {option: value for option, value in options.items() if value is not None}
    return declare_schedule(target, name, cron, body, SCHEDULE_DEFAULTS | given)


def delete_schedule(target: str, name: str, is_topic: bool) -> Request:
    return Request("DELETE", _schedule_path(target, name, is_topic), b"", {})


def _schedule_path(target: str, name: str, is_topic: object) -> str:
    parent = topic_path(target) if is_topic else source_path(target)
    return f"{parent}/schedules/{check_name(name)}"


def cancel(source: Source, message_id: str) -> Request:
    return Request("DELETE", _message_path(source, message_id), b"", {})


def reschedule(source: Source, message_id: str, when: DeliveryTime) -> Request:
    check_options(when, DeliveryTime.__optional_keys__)
    if len(fields := message_fields(when)) != 1:
        raise TypeError("pass either delay or deliver_at")
    return Request("PATCH", _message_path(source, message_id), encode(fields), {}, "ready_at")


def _message_path(source: Source, message_id: str) -> str:
    if re.fullmatch(r"\w{8}(-\w{4}){3}-\w{12}", str(message_id)):
        detail = "pass the id of the message, which send returned, not its uuid"
        raise InvalidRequest(detail, code="validation-failed")
    # An empty id or ".." would address all messages, or the queue itself.
    if not isinstance(message_id, str) or not re.fullmatch(r"[\w-][\w.-]*", message_id):
        detail = "invalid message id; pass the id that send returned"
        raise InvalidRequest(detail, code="validation-failed")
    return f"{source_path(source)}/messages/{message_id}"
