"""Checks the application's arguments, and converts them to what the API takes."""

from __future__ import annotations

import base64
import contextlib
import dataclasses
import difflib
import json
import math
from collections.abc import Collection, Iterable, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any
from uuid import UUID

Duration = float | timedelta

# What other job queues call an option.
_SYNONYMS = {"countdown": "delay", "eta": "deliver_at", "expires": "ttl", "job_id": "dedup_id"}


def check_options(given: Iterable[str], known: Collection[str]) -> None:
    for name in given:
        if name not in known:
            stem = _SYNONYMS.get(name, name.removesuffix("_seconds"))
            if similar := difflib.get_close_matches(stem, known, n=1):
                raise TypeError(f"unknown option {name!r}; did you mean {similar[0]!r}?")
            raise TypeError(f"unknown option {name!r}; use one of {', '.join(sorted(known))}")


def seconds(name: str, value: Duration) -> float:
    if isinstance(value, timedelta):
        return value.total_seconds()
    if not hasattr(value, "__float__"):
        raise TypeError(f"{name} must be a number of seconds or a timedelta")
    return float(value)


def whole_seconds(name: str, value: Duration) -> int:
    if not math.isfinite(number := seconds(name, value)):
        raise ValueError(f"{name} must be finite")
    return math.ceil(number)


def timestamp(name: str, value: datetime) -> str:
    if not isinstance(value, datetime):
        raise TypeError(f"{name} must be a datetime")
    if value.utcoffset() is None:
        raise ValueError(f"{name} has no time zone; set its tzinfo, for example to timezone.utc")
    return value.isoformat()


def _to_json(value: object) -> object:
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, timedelta):
        return value.total_seconds()
    if isinstance(value, UUID | Decimal):
        return str(value)
    if isinstance(value, Enum):
        return value.value
    if isinstance(value, Mapping):
        return dict(value)
    return _model_to_json(value)


def _model_to_json(value: Any) -> object:
    """Recognizes Pydantic by its attributes, so that the package need not import it.

    The model should accept the result when it parses it again. So fields get their aliases, a
    `Json` field stays text, and computed fields are left out.
    """
    kind = type(value)
    if hasattr(kind, "__pydantic_serializer__"):
        options = {"mode": "json", "by_alias": True, "round_trip": True}
        if hasattr(kind, "model_dump"):
            return value.model_dump(**options)
        return kind.__pydantic_serializer__.to_python(value, **options)

    if hasattr(kind, "__fields__") and hasattr(kind, "__config__"):  # Pydantic 1.
        return json.loads(value.json(by_alias=True))

    # `dataclasses.asdict` would copy every value, and bypass the serializers of nested models.
    if dataclasses.is_dataclass(kind):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(kind)}

    raise TypeError(f"cannot encode a {type(value).__name__} as JSON; convert it first")


# `json.dumps` would build an encoder for every call.
_ENCODER = json.JSONEncoder(
    ensure_ascii=False, allow_nan=False, separators=(",", ":"), default=_to_json
)


def _convert_keys(value: object) -> object:
    if value is None or isinstance(value, str | int | float):
        return value
    if isinstance(value, list | tuple):
        return tuple(map(_convert_keys, value))
    if not isinstance(value, Mapping):
        return _convert_keys(_to_json(value))
    converted = {_convert_keys(key): _convert_keys(item) for key, item in value.items()}
    if len(converted) < len(value):
        raise TypeError("two keys of a dict are the same in JSON; use one type for its keys")
    return converted


def encode_json(value: object) -> str:
    with contextlib.suppress(TypeError):  # The encoder does not pass keys to `default`.
        return _ENCODER.encode(value)
    return _ENCODER.encode(_convert_keys(value))


def encode(value: object) -> bytes:
    return _ENCODER.encode(value).encode()


def body_fields(body: object) -> dict[str, object]:
    if isinstance(body, str):
        return {"body": body}
    if isinstance(body, bytes | bytearray | memoryview):
        return {"body_base64": base64.b64encode(bytes(body)).decode()}
    return {"body": encode_json(body), "content_type": "application/json"}
