"""How arguments and bodies are checked and converted."""

import json
from dataclasses import dataclass
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from types import MappingProxyType
from uuid import UUID

import pytest

from tertulia._values import body_fields, check_options, seconds, timestamp, whole_seconds

KEY = UUID(int=7)


class Size(Enum):
    SMALL = "s"


@dataclass(frozen=True, slots=True)
class Line:
    item: str
    details: object = None


def sent(body):
    fields = body_fields(body)
    assert fields["content_type"] == "application/json"
    return json.loads(fields["body"])


@pytest.mark.parametrize("given", ["dealy", "delay_seconds", "countdown"])
def test_unknown_option_suggests_the_right_one(given):
    with pytest.raises(TypeError, match=f"unknown option '{given}'; did you mean 'delay'"):
        check_options([given], {"delay", "group"})


def test_unknown_option_without_a_similar_one_lists_all():
    with pytest.raises(TypeError, match="use one of delay, group"):
        check_options(["color"], {"group", "delay"})


def test_duration_is_a_number_or_a_timedelta():
    assert seconds("delay", timedelta(minutes=1)) == seconds("delay", Decimal(60)) == 60

    with pytest.raises(TypeError, match="delay must be a number of seconds"):
        seconds("delay", "60")


def test_whole_seconds_round_up_and_must_be_finite():
    assert [whole_seconds("ttl", value) for value in (0, 0.001, 2)] == [0, 1, 2]

    for value in float("inf"), float("nan"):
        with pytest.raises(ValueError, match="ttl must be finite"):
            whole_seconds("ttl", value)


def test_timestamp_needs_a_time_zone():
    noon = datetime(2030, 1, 2, 12)
    assert timestamp("at", noon.replace(tzinfo=timezone.utc)) == "2030-01-02T12:00:00+00:00"

    with pytest.raises(ValueError, match="at has no time zone"):
        timestamp("at", noon)
    with pytest.raises(TypeError, match="at must be a datetime"):
        timestamp("at", noon.date())


def test_text_and_bytes_are_not_json():
    assert body_fields("té") == {"body": "té"}
    for body in b"\xff\0", bytearray(b"\xff\0"), memoryview(b"\xff\0"):
        assert body_fields(body) == {"body_base64": "/wA="}


def test_json_is_compact_and_keeps_unicode():
    assert body_fields({"té": [1, None]})["body"] == '{"té":[1,null]}'


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (KEY, str(KEY)),
        (date(2030, 1, 2), "2030-01-02"),
        (Decimal("1.10"), "1.10"),
        (Size.SMALL, "s"),
    ],
)
def test_usual_types_work_as_values_and_as_keys(value, expected):
    assert sent([value]) == [expected]
    assert sent({value: value}) == {expected: expected}


def test_dataclasses_nest():
    body = Line("menu", MappingProxyType({KEY: [Line("tea", timedelta(minutes=1))]}))

    assert sent(body) == {"item": "menu", "details": {str(KEY): [{"item": "tea", "details": 60}]}}


def test_keys_that_collide_are_rejected():
    with pytest.raises(TypeError, match="two keys"):
        body_fields({KEY: 1, str(KEY): 2})


@pytest.mark.parametrize("value", [{"secret"}, b"secret", object(), Line])
def test_other_types_are_rejected_without_quoting_them(value):
    with pytest.raises(TypeError, match=f"cannot encode a {type(value).__name__}") as raised:
        body_fields(Line("tea", value))

    assert "secret" not in str(raised.value)


def test_values_without_a_json_form_are_rejected():
    cycle = []
    cycle.append(Line("tea", cycle))

    for body in float("nan"), cycle:
        with pytest.raises(ValueError):
            body_fields(body)
