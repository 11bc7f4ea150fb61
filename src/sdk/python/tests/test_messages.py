"""Messages that are sent, received, or built to test a handler."""

from datetime import datetime, timedelta, timezone
from json import loads
from uuid import UUID

import pytest

from tertulia import AsyncMessage, Message, OutgoingMessage
from tertulia._sender import prepare, prepare_batch

NOON = datetime(2030, 1, 2, 12, tzinfo=timezone.utc)
DELIVERY = {
    "id": "m1",
    "uuid": "u1",
    "sequence_number": "18446744073709551617",
    "body_base64": "/wA=",
    "content_type": "application/octet-stream",
    "attributes": {},
    "group_id": "table-4",
    "sender": "ana",
    "sent_at": "2030-01-02T12:00:00.000Z",
    "first_received_at": "2030-01-02T12:00:00.000Z",
    "receive_count": 2,
    "failure_count": 1,
    "fencing_token": 5,
    "a_future_field": True,
}


def encoded(body, traceparent=None, **options):
    return loads(prepare(body, options, traceparent).encode())


def test_options_get_the_names_and_units_of_the_api():
    fields = encoded(
        "tea", group=UUID(int=7), ttl=timedelta(hours=1), deliver_at=NOON, priority=None
    )

    assert fields == {
        "body": "tea",
        "group_id": str(UUID(int=7)),
        "ttl_seconds": 3600,
        "deliver_at": "2030-01-02T12:00:00+00:00",
    }


def test_idempotent_generates_one_id_unless_there_is_one():
    item = prepare("tea", {"idempotent": True}, None)

    assert loads(item.encode())["dedup_id"] == item.dedup_id
    assert encoded("tea", idempotent=True)["dedup_id"] != item.dedup_id
    assert encoded("tea", idempotent=True, dedup_id="order-17")["dedup_id"] == "order-17"


def test_invalid_trace_context_is_dropped():
    valid = f"00-{'a' * 32}-{'b' * 16}-01"

    assert encoded("tea", valid)["traceparent"] == valid
    assert "traceparent" not in encoded("tea", "broken")


@pytest.mark.parametrize("messages", ["tea", b"tea", {"item": "tea"}])
def test_single_body_is_not_a_batch(messages):
    with pytest.raises(TypeError, match="use send"):
        prepare_batch(messages, None)


def test_invalid_group_fails_a_batch_before_anything_is_sent():
    with pytest.raises(TypeError, match="group must be"):
        prepare_batch(["tea", OutgoingMessage("toast", group=["table-4"])], None)


def test_delivery_is_parsed():
    message = Message._parse(dict(DELIVERY))

    assert (message.body, message.group, message.sent_at) == (b"\xff\0", "table-4", NOON)
    assert message.sequence_number == 2**64 + 1
    assert (message.priority, message.suspect, message.dead_letter) == (0, False, None)


def test_origin_of_a_dead_letter_is_parsed():
    origin = {
        "source_queue": "orders",
        "reason": "rejected",
        "dead_lettered_at": DELIVERY["sent_at"],
        "receive_count": 3,
    }

    parsed = Message._parse(DELIVERY | {"dead_letter": origin}).dead_letter

    assert (parsed.source_queue, parsed.dead_lettered_at, parsed.detail) == ("orders", NOON, None)


@pytest.mark.parametrize("kind", [Message, AsyncMessage])
def test_built_message_is_a_first_delivery(kind):
    message = kind({"item": "secret tea"}, group="table-4")

    assert (message.json(), message.group) == ({"item": "secret tea"}, "table-4")
    assert (message.receive_count, message.cancelled.is_set()) == (1, False)
    assert "secret" not in repr(message)

    with pytest.raises(TypeError, match="did you mean 'group'"):
        kind("tea", group_id="table-4")
