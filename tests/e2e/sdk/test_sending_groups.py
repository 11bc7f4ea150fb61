"""Scenarios in which many messages of a group share a request, and an ordered group still stays in order."""

import itertools
import math
import uuid

import pytest

from .driver import LONG_LEASE_SECONDS, drain, eventually, for_all_clients, ids, message
from .proxy import DropResponses, Gate, hang, only_if, problem, respond, until_served

BATCH_MESSAGES_MAX = 100


def numbers(count):
    return [str(number) for number in range(count)]


def outgoing(body, group="table-4", **options):
    return {"$outgoing": [body, {"group": group, "idempotent": True} | options]}


def bodies_of(exchange):
    return [item["body"] for item in exchange.request["messages"]]


def expect_one_request_at_a_time(proxy):
    """A request whose response was dropped has no end, but the next one must then start with the same message."""
    for earlier, later in itertools.pairwise(proxy.exchanges("messages")):
        if earlier.responded_at:
            assert earlier.responded_at <= later.arrived_at
        else:
            assert bodies_of(earlier) == bodies_of(later)


@for_all_clients
@pytest.mark.gate
def test_batch_for_one_tenant_fills_its_requests(driver):
    queue, bodies = driver.queue(ordering="fair"), numbers(350)
    driver.proxy.inject("messages", until_served)

    results = driver.connect().invoke("send_batch", queue.name, [outgoing(body) for body in bodies])

    sent = list(map(bodies_of, driver.proxy.exchanges("messages")))
    assert sent == [bodies[start : start + BATCH_MESSAGES_MAX] for start in range(0, len(bodies), BATCH_MESSAGES_MAX)]
    assert {item["id"]: item["body"] for item in queue.messages()} == dict(zip(ids(results), bodies))
    expect_one_request_at_a_time(driver.proxy)


@for_all_clients
def test_group_keeps_call_order_if_responses_are_dropped(driver):
    queue, bodies, responses = driver.queue(ordering="group"), numbers(250), itertools.count()
    drop = driver.proxy.inject("messages", DropResponses(lambda _: next(responses) % 2 == 0, limit=math.inf))

    ids(driver.connect().start_sends(queue, [message(body, group="table-4", idempotent=True) for body in bodies])())

    assert len(drop.dropped) >= 3 and any(len(bodies_of(exchange)) > 1 for exchange in drop.dropped)
    expect_one_request_at_a_time(driver.proxy)
    assert drain(driver.admin, queue.path, len(bodies)) == bodies
    queue.expect_empty()


@for_all_clients
def test_published_group_keeps_its_order_if_responses_are_dropped(driver):
    client, topic, bodies, responses = driver.connect(), f"topic-{uuid.uuid4().hex}", numbers(250), itertools.count()
    client.invoke("ensure_topic", topic)
    client.invoke("ensure_subscription", topic, "ordered", ordering="group", lease_seconds=LONG_LEASE_SECONDS)
    drop = driver.proxy.inject("messages", DropResponses(lambda _: next(responses) % 2 == 0, limit=math.inf))

    client.invoke("publish_batch", topic, [outgoing(body) for body in bodies])

    assert len(bodies_of(drop.dropped[0])) == BATCH_MESSAGES_MAX
    expect_one_request_at_a_time(driver.proxy)
    assert drain(driver.admin, f"/v1/topics/{topic}/subscriptions/ordered", len(bodies)) == bodies


@for_all_clients
def test_group_keeps_its_order_in_a_queue_that_is_full(driver):
    """A small message would fit where the large one before it does not."""
    queue = driver.queue(ordering="group", max_bytes=100_000)
    bodies = [body.ljust(40_000 if index % 30 == 10 else 0) for index, body in enumerate(numbers(130))]
    client = driver.connect()

    client.command(
        "invoke",
        tag="batch",
        method="send_batch",
        args=[queue.name, list(map(outgoing, bodies))],
        options={},
        verbatim={},
    )
    eventually(
        "the queue is full",
        lambda: any(
            result.get("code") == "quota-exceeded"
            for exchange in driver.proxy.exchanges("messages")
            for result in exchange.results
        ),
    )

    assert [body.strip() for body in drain(driver.admin, queue.path, len(bodies))] == numbers(130)
    assert len(client.wait_for("returned", tag="batch")[0]["value"]) == len(bodies)


@for_all_clients
def test_group_keeps_its_order_around_messages_that_fail_their_requests(driver):
    queue, bodies, invalid = driver.queue(ordering="group"), numbers(150), {"0", "37", "120"}
    batch = [outgoing(body, attributes={"not a key": ""} if body in invalid else {}) for body in bodies]

    results = driver.connect().error_of("send_batch", queue.name, batch)["results"]

    assert {body: result["code"] for body, result in zip(bodies, results) if "code" in result} == dict.fromkeys(
        invalid, "validation-failed"
    )
    assert sum(exchange.status == 422 for exchange in driver.proxy.exchanges("messages")) <= 8 * len(invalid)
    expect_one_request_at_a_time(driver.proxy)
    assert drain(driver.admin, queue.path, len(bodies) - len(invalid)) == [
        body for body in bodies if body not in invalid
    ]


@for_all_clients
def test_group_stays_batched_behind_a_proxy_with_a_size_limit(driver):
    queue, bodies = driver.queue(ordering="group"), numbers(200)
    too_large = respond(413, "<h1>Request Entity Too Large</h1>", {"content-type": "text/html"})
    driver.proxy.inject("messages", only_if(lambda exchange: len(bodies_of(exchange)) > 60, too_large))

    driver.connect().invoke("send_batch", queue.name, list(map(outgoing, bodies)))

    assert len(driver.proxy.exchanges("messages")) < 50
    assert drain(driver.admin, queue.path, len(bodies)) == bodies


@for_all_clients
def test_batch_that_times_out_stores_only_the_start_of_its_group(driver):
    queue, bodies = driver.queue(ordering="group"), numbers(250)
    client = driver.connect(timeout=5).pause_clock()
    driver.proxy.inject(
        "messages",
        lambda exchange, forward: (hang if "100" in bodies_of(exchange) else until_served)(exchange, forward),
    )

    client.command(
        "invoke",
        tag="batch",
        method="send_batch",
        args=[queue.name, list(map(outgoing, bodies))],
        options={},
        verbatim={},
    )
    eventually("the second request hangs", lambda: len(driver.proxy.exchanges("messages")) == 2)
    client.advance_clock(5)

    results = client.wait_for("returned", tag="batch")[0]["error"]["results"]
    assert [result.get("type") for result in results] == 100 * [None] + 100 * ["OutcomeUnknown"] + 50 * ["Unavailable"]
    client.close()
    assert not any("200" in bodies_of(exchange) for exchange in driver.proxy.exchanges("messages"))
    queue.expect(ready=100)


@for_all_clients
def test_request_that_is_refused_for_good_leaves_no_gap_in_its_group(driver):
    """Its messages are valid, so the caller can send them again once it has the permission."""
    queue = driver.queue(ordering="group")
    driver.proxy.inject(
        "messages", only_if(lambda exchange: "100" in bodies_of(exchange), problem(403, "forbidden", retryable=False))
    )

    error = driver.connect().error_of("send_batch", queue.name, list(map(outgoing, numbers(250))))

    assert error["type"] == "PermissionDenied"
    assert [result.get("type") for result in error["results"]] == 100 * [None] + 100 * ["PermissionDenied"] + 50 * [
        "Unavailable"
    ]
    queue.expect(ready=100)


@for_all_clients
def test_later_sends_wait_for_their_own_group_only(driver):
    queue, client, bodies = driver.queue(ordering="group"), driver.connect(), numbers(150)
    gate = Gate()
    driver.proxy.inject("messages", only_if(lambda exchange: "0" in bodies_of(exchange), gate))
    client.command(
        "invoke",
        tag="batch",
        method="send_batch",
        args=[queue.name, list(map(outgoing, bodies))],
        options={},
        verbatim={},
    )
    eventually("the first request is held", lambda: gate.held)

    last = client.start_sends(queue, [message("last", group="table-4", idempotent=True)])
    ids([client.send(queue, "other", group="table-7", idempotent=True)])
    assert drain(driver.admin, queue.path, 1) == ["other"]

    gate.open()
    ids(last())
    assert drain(driver.admin, queue.path, len(bodies) + 1) == [*bodies, "last"]
