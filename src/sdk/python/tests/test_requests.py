"""The requests that declare resources, change messages, or call any route."""

import json
from datetime import timedelta, timezone
from uuid import uuid4

import pytest

from tertulia import InvalidRequest, OutgoingMessage, _requests
from tertulia._general import general_request


def test_schedule_separates_its_settings_from_those_of_its_message():
    options = {"topic": True, "time_zone": timezone.utc, "ttl": timedelta(minutes=1)}
    body = OutgoingMessage("tea", priority=3)

    request = _requests.declare_schedule("sales", "report", "@daily", body, options)

    assert (request.method, request.path) == ("PUT", "/v1/topics/sales/schedules/report")
    assert json.loads(request.body) == {
        "cron": "@daily",
        "time_zone": "UTC",
        "message": {"body": "tea", "priority": 3, "ttl_seconds": 60},
    }


def test_whole_definition_has_the_defaults_but_leaves_a_pause_alone():
    request = _requests.define_schedule("orders", "report", "@daily", "tea", {"time_zone": None})

    assert json.loads(request.body) == {
        "cron": "@daily",
        "time_zone": "UTC",
        "catch_up_seconds": 300,
        "message": {"body": "tea"},
    }


@pytest.mark.parametrize("message_id", ["", "..", "a/b", None, str(uuid4())])
def test_cancel_cannot_address_anything_but_one_message(message_id):
    with pytest.raises(InvalidRequest, match="send returned"):
        _requests.cancel("orders", message_id)


@pytest.mark.parametrize(
    ("method", "route", "options", "expected"),
    [
        ("get", "", {}, True),
        ("PUT", "", {}, True),
        ("PUT", "", {"safe_to_repeat": False}, False),
        ("PUT", "/push?a=b", {}, False),
        ("PATCH", "", {}, True),
        ("PATCH", "", {"if_match": '"7"'}, False),
        ("POST", "/messages", {}, False),
        ("POST", "/messages?durability=all", {"idempotency_key": "k"}, True),
        ("POST", "/redrives?a=/messages", {"idempotency_key": "k"}, False),
        ("DELETE", "/messages", {"idempotency_key": "k"}, False),
        ("DELETE", "", {"safe_to_repeat": True}, True),
    ],
)
def test_only_safe_requests_are_repeated(method, route, options, expected):
    request = general_request(method, f"/v1/queues/orders{route}", None, options)

    assert request.is_repeatable is expected


def test_change_of_a_user_is_not_repeated():
    assert not general_request("PATCH", "/v1/users/ana", {"password": "secret"}, {}).is_repeatable
    assert general_request("PUT", "/v1/users/ana/grants/orders/ben", {}, {}).is_repeatable


@pytest.mark.parametrize(
    "path", ["/v1/queues/a..b", "/v1/queues?prefix=../", "/v1/grants/a%2A", "/v1/queues/stream"]
)
def test_valid_path_is_unchanged(path):
    assert general_request("GET", path, None, {}).path == path


@pytest.mark.parametrize(
    "path", ["v1", "@host/", "//host", "/\\host", "/v1/.", "/v1/%2e./x", "/v1\n", "/café", None]
)
def test_path_that_could_lead_elsewhere_is_rejected(path):
    with pytest.raises(ValueError, match="path must"):
        general_request("GET", path, None, {})


@pytest.mark.parametrize(
    "path", ["/v1/events?a=b", "/v1/queues/a/stream", "/v1/topics/a/subscriptions/b/stream"]
)
def test_event_stream_is_rejected(path):
    with pytest.raises(ValueError, match="not JSON"):
        general_request("GET", path, None, {})


@pytest.mark.parametrize(
    ("method", "body", "options", "text"),
    [
        ("TRACE", None, {}, "method must"),
        ("DELETE", {}, {}, "has no body"),
        ("POST", None, {"idempotency_key": ""}, "idempotency_key must"),
        ("POST", None, {"safe_to_repeat": "no"}, "safe_to_repeat must"),
        ("POST", None, {"headers": {}}, "unknown option"),
    ],
)
def test_invalid_argument_is_named(method, body, options, text):
    with pytest.raises((TypeError, ValueError), match=text):
        general_request(method, "/v1/queues", body, options)
