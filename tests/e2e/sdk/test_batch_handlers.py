"""Scenarios for `consume_batch`: how batches form, and what happens to each of their messages."""

import uuid

import pytest

from harness import wait_for_value

from .driver import SHORT_LEASE_SECONDS, TIMEOUT_SECONDS, concurrently, eventually, for_all_clients, ids, message
from .proxy import SETTLING_OPERATIONS, until_served

# A `max_wait` that outlasts any test, so that only a full batch starts.
FOREVER = 3600
NO_RETRY = {"backoff_min_seconds": 3600, "backoff_max_seconds": 3600}


def fill(queue, *actions, group=None):
    """Stores one message for each action, in order, and returns their bodies."""
    return [queue.fill(1, group=group, action=action)[0] for action in actions]


def expect_states(queue, expected):
    """Waits until the queue holds exactly these bodies, each with this state and number of failures."""
    __tracebackhide__ = True
    wait_for_value(
        f"the messages in {queue.name}",
        lambda: {item["body"]: (item["state"], item["failure_count"]) for item in queue.messages()},
        expected,
        timeout=TIMEOUT_SECONDS,
        interval=0.2,
    )


@for_all_clients
def test_full_batches_start_at_once_and_take_one_request_each(driver):
    queue = driver.queue()
    bodies = queue.fill(200)
    client = driver.connect().consume_batch(queue, size=20, max_wait=FOREVER)
    queue.expect_empty()
    client.stop()

    assert [len(batch) for batch in client.batches()] == [20] * 10
    assert sorted(client.bodies()) == sorted(bodies)
    # The margin allows for the first and last polls, and for a few that an overloaded node refuses.
    assert sum(exchange.succeeded for exchange in driver.proxy.exchanges(*SETTLING_OPERATIONS)) <= 20


@for_all_clients
def test_incomplete_batch_starts_once_its_first_message_has_waited(driver):
    def deliver():
        bodies.extend(queue.fill(1))
        eventually(
            "the client polls for the rest of the batch",
            lambda: any(poll.request["max_messages"] == 10 - len(bodies) for poll in driver.proxy.exchanges("leases")),
        )

    queue, bodies = driver.queue(), []
    driver.proxy.inject("leases", until_served)
    client = driver.connect().pause_clock().consume_batch(queue, max_wait=5)

    deliver()
    client.advance_clock(4)
    deliver()
    assert client.batches() == []

    client.advance_clock(1)
    assert client.wait_for("batch")[0]["bodies"] == bodies


@for_all_clients
def test_concurrency_counts_batches(driver):
    queue = driver.queue()
    queue.fill(10)
    client = driver.connect().consume_batch(queue, "wait", size=3, max_wait=FOREVER, concurrency=2)
    client.wait_for("batch", 2)
    queue.expect(leased=6, ready=4)

    queue.fill(2)
    client.command("finish")
    queue.expect_empty()
    assert max(len(event["running"]) for event in client.events["batch"]) == 2


@for_all_clients
def test_incomplete_batch_that_runs_takes_a_whole_slot(driver):
    queue = driver.queue()
    queue.fill(1)
    driver.connect().consume_batch(queue, "wait", size=5, max_wait=0).wait_for("batch")

    bodies = queue.fill(4)
    idle = driver.connect(driver.new_proxy()).consume_batch(queue, "wait", size=4, max_wait=FOREVER)
    queue.expect(leased=5)
    assert sum(len(poll.messages) for poll in driver.proxy.exchanges("leases")) == 1
    assert sorted(idle.wait_for("batch")[0]["bodies"]) == sorted(bodies)


@for_all_clients
@pytest.mark.gate
def test_each_message_of_a_batch_has_its_own_outcome(driver):
    queue = driver.queue(**NO_RETRY)
    _, failed, rejected, postponed, _ = fill(queue, "return", "raise with cause", "reject", "postpone", "return")
    client = driver.connect().consume_batch(queue, size=5, max_wait=FOREVER)

    expect_states(queue, {failed: ("retrying", 1), rejected: ("dead", 1), postponed: ("delayed", 0)})
    client.stop()
    items = {item["body"]: item for item in queue.messages()}
    assert items[failed]["last_error"]["reason"].startswith("TypeError: cannot bill order 17\n  at bill")
    assert items[rejected]["dead_letter"]["detail"] == "out of coffee"
    assert [error["id"] for error in client.errors("TypeError")] == [items[failed]["id"]]


@for_all_clients
def test_exception_fails_the_messages_that_are_not_marked(driver):
    """They share a group, which does not matter in a queue without ordering."""
    queue = driver.queue(**NO_RETRY)
    first, postponed, last = fill(queue, "return", "postpone", "raise for batch", group="table-4")
    client = driver.connect().consume_batch(queue, size=3, max_wait=FOREVER)
    expect_states(queue, {first: ("retrying", 1), postponed: ("delayed", 0), last: ("retrying", 1)})

    client.stop()
    reported = [error["id"] for error in client.events["error"] if error["text"] == "the batch has failed"]
    assert reported == [item["id"] for item in queue.messages() if item["state"] == "retrying"]


@for_all_clients
def test_failed_message_returns_the_rest_of_its_ordered_group(driver):
    queue = driver.queue(ordering="group", **NO_RETRY)
    _, failed, *later = fill(queue, "return", "raise", "return", "reject", group="table-4")
    fill(queue, "return", "return", group="table-7")
    driver.connect().consume_batch(queue, size=6, max_wait=FOREVER)
    expect_states(queue, {failed: ("retrying", 1)} | dict.fromkeys(later, ("ready", 0)))


@for_all_clients
def test_exception_fails_only_the_first_message_of_each_ordered_group(driver):
    queue = driver.queue(ordering="group", **NO_RETRY)
    groups = [fill(queue, "return", "raise for batch", group=group) for group in ("table-4", "table-7")]
    driver.connect().consume_batch(queue, size=4, max_wait=FOREVER)
    expect_states(
        queue, {first: ("retrying", 1) for first, _ in groups} | {second: ("ready", 0) for _, second in groups}
    )


@for_all_clients
def test_group_that_spans_two_batches_waits_for_the_first_and_stops_with_it(driver):
    """One poll gets both groups, so the second has two messages in the first batch and two that are left over."""
    queue = driver.queue(ordering="group", **NO_RETRY)
    first = fill(queue, "wait", "return", group="table-4")
    second = fill(queue, "return", "raise", "return", "return", group="table-7")
    queue.expect(ready=6)
    client = driver.connect().consume_batch(queue, size=4, max_wait=0, concurrency=2)
    client.wait_for("batch")
    queue.expect(leased=6)

    other = fill(queue, "return", group="table-9")
    client.wait_for("batch", bodies=other)
    client.command("finish")
    expect_states(queue, {second[1]: ("retrying", 1)} | dict.fromkeys(second[2:], ("ready", 0)))
    assert client.batches() == [first + second[:2], other]


@for_all_clients
def test_ordered_groups_complete_in_order_although_messages_fail(driver):
    queue = driver.queue(ordering="group", backoff_min_seconds=0)
    groups = [
        queue.fill(6, group=group) + fill(queue, "retry", group=group) + queue.fill(6, group=group) for group in "abc"
    ]
    client = driver.connect().consume_batch(queue, size=5, max_wait=0.1, concurrency=3)
    queue.expect_empty()
    client.stop()

    for bodies in groups:
        last_runs = {body: index for index, body in enumerate(client.bodies()) if body in bodies}
        assert sorted(last_runs, key=last_runs.get) == bodies
        assert all(
            sum(not set(bodies).isdisjoint(batch) for batch in event["running"]) <= 1
            for event in client.events["batch"]
        )
    assert sum(event["failure_count"] for event in client.events["handling"]) == len(groups)


@pytest.mark.parametrize("concurrency", [1, 4])
def test_backlog_of_an_ordered_group_fills_the_batches_after_an_incomplete_one(drivers, concurrency):
    def scenario(driver):
        queue = driver.queue(ordering="group")
        bodies = fill(queue, "wait", group="table-4")
        client = driver.connect().consume_batch(queue, size=5, max_wait=0.1, concurrency=concurrency)
        client.wait_for("batch")

        bodies += queue.fill(15, group="table-4")
        queue.expect(leased=1, ready=15)
        client.command("finish")
        queue.expect_empty()
        client.stop()

        assert [len(batch) for batch in client.batches()] == [1, 5, 5, 5]
        assert client.bodies() == bodies

    concurrently(scenario, drivers)


@for_all_clients
def test_long_poll_that_waits_for_an_ordered_group_gets_a_full_batch(driver):
    """The first message is rejected, so no acknowledgment competes with the long poll for the group."""
    queue = driver.queue(ordering="group")
    fill(queue, "reject", group="table-4")
    driver.proxy.inject("leases", until_served)
    client = driver.connect().pause_clock().consume_batch(queue, size=5, max_wait=5)
    eventually(
        "the client polls for the rest of the batch",
        lambda: driver.proxy.deliveries() and not driver.proxy.exchanges("leases")[-1].messages,
    )

    queue.fill(5, group="table-4")
    queue.expect(leased=1, ready=5)
    client.advance_clock(5)
    eventually("the backlog is received", lambda: len(driver.proxy.deliveries()) > 1)
    assert [len(poll.messages) for poll in driver.proxy.exchanges("leases") if poll.messages] == [1, 5]


@for_all_clients
def test_slots_of_an_incomplete_batch_are_refilled_only_once(driver):
    queue = driver.queue()
    fill(queue, "wait")
    client = driver.connect().consume_batch(queue, size=5, max_wait=0)
    client.wait_for("batch")

    queue.fill(15)
    queue.expect(leased=1, ready=15)
    client.command("finish")
    queue.expect_empty()
    client.stop()

    assert [len(batch) for batch in client.batches()] == [1, 5, 5, 5]
    assert len(driver.proxy.deliveries()) == 16


@for_all_clients
def test_suspect_runs_in_a_batch_of_one(driver):
    queue = driver.queue(backoff_min_seconds=0)
    suspects = queue.fill(2)
    for _ in range(2):
        queue.let_leases_expire()
    queue.fill(4)

    client = driver.connect().consume_batch(queue, size=4, max_wait=FOREVER, concurrency=2)
    queue.expect_empty()
    client.stop()
    assert sorted(map(len, client.batches())) == [1, 1, 4]
    assert sorted(event["running"] for event in client.events["batch"] if len(event["bodies"]) == 1) == sorted(
        [[body]] for body in suspects
    )


@for_all_clients
def test_suspect_does_not_overtake_its_ordered_group(driver):
    """The proxy marks the second message, as if only the first had since run without harm."""

    async def mark(exchange, forward):
        await forward()
        for item in exchange.messages:
            item["suspect"] = item["body"] == bodies[1]

    queue = driver.queue(ordering="group")
    bodies = queue.fill(4, group="table-4")
    driver.proxy.inject("leases", mark)

    client = driver.connect().consume_batch(queue, size=4, max_wait=0.1)
    queue.expect_empty()
    client.stop()
    assert client.bodies() == bodies and [bodies[1]] in client.batches()


@for_all_clients
def test_several_queues_take_turns_with_full_batches(driver):
    queues = {driver.queue() for _ in range(2)}
    bodies = {queue.name: queue.fill(20) for queue in queues}
    client = driver.connect().consume_batch(queues, size=5, max_wait=1)
    events = client.wait_for("handling", 40)
    client.stop()

    assert all(set(event["bodies"]) <= set(bodies[event["handler"]]) for event in client.events["batch"])
    assert {event["handler"] for event in events[:20]} == bodies.keys()
    assert len(client.batches()) <= 12


@for_all_clients
def test_incomplete_batch_of_one_queue_does_not_split_those_of_the_others(driver):
    queues = {driver.queue(): count for count in (40, 3, 40)}
    for queue, count in queues.items():
        queue.fill(count)

    client = driver.connect().consume_batch(set(queues), size=10, max_wait=FOREVER)
    client.wait_for("batch", 9)
    client.stop()
    assert sorted(map(len, client.batches())) == [3] + [10] * 8


@for_all_clients
def test_max_processing_applies_to_the_whole_batch(driver):
    queue = driver.queue(**NO_RETRY)
    fill(queue, "return", "wait", "return")
    client = driver.connect().consume_batch(queue, size=3, max_wait=FOREVER, max_processing=1)
    queue.expect(retrying=3, failure_count=1)
    client.stop()
    assert sorted(error["id"] for error in client.errors("LeaseLost")) == sorted(
        item["id"] for item in queue.messages()
    )


@for_all_clients
def test_batch_that_gives_up_after_a_lost_lease_fails_no_other_message(driver):
    queue = driver.queue(lease_seconds=SHORT_LEASE_SECONDS, **NO_RETRY)
    before, lost, after = fill(queue, "return", "wait", "return")
    client = driver.connect().consume_batch(queue, size=3, max_wait=FOREVER)
    event = client.wait_for("handling", dedup_id=lost)[0]
    queue.force_release(event["id"])

    eventually(
        "the other messages are received again",
        lambda: len({item["receipt"] for _, item in driver.proxy.deliveries()}) >= 5,
    )
    client.stop()
    expect_states(queue, {before: ("ready", 0), lost: ("retrying", 1), after: ("ready", 0)})
    assert [error["id"] for error in client.errors("LeaseLost")] == [event["id"]]


@pytest.mark.parametrize("finishes", [True, False], ids=["within grace", "cancelled"])
def test_shutdown_fails_neither_a_running_nor_an_incomplete_batch(drivers, finishes):
    def scenario(driver):
        queue = driver.queue()
        queue.fill(5)
        client = driver.connect().consume_batch(
            queue, "wait", size=3, max_wait=FOREVER, concurrency=2, grace=3600 if finishes else 1
        )
        client.wait_for("batch")
        queue.expect(leased=5)

        client.command("stop")
        if finishes:
            queue.expect(leased=3, ready=2)
            client.command("finish")
        client.expect_clean_exit()
        queue.expect(ready=2 if finishes else 5)
        assert len(client.batches()) == 1

    concurrently(scenario, drivers)


@for_all_clients
def test_batch_that_outlives_the_shutdown_is_settled_when_it_ends(driver):
    queue = driver.queue(**NO_RETRY)
    _, rejected, _ = fill(queue, "hang", "reject", "return")
    client = driver.connect().consume_batch(queue, size=3, max_wait=FOREVER, grace=1)
    client.wait_for("batch")
    client.command("stop")
    client.wait_for("stopped")
    queue.expect(leased=3)

    client.command("finish")
    expect_states(queue, {rejected: ("dead", 1)})


def test_span_of_a_batch_links_to_every_sender(traced_installation, drivers):
    def scenario(driver):
        driver.installation = traced_installation
        queue = driver.queue()
        senders = [uuid.uuid4().hex[:16] for _ in range(2)]
        calls = [
            message("tea", idempotent=True) | {"traceparent": f"00-{uuid.uuid4().hex}-{sender}-01"}
            for sender in senders
        ]
        ids(driver.connect().start_sends(queue, calls)())

        client = driver.connect(spans=True, env={"RECORD_SPANS": "1"}).consume_batch(queue, size=2, max_wait=FOREVER)
        [span] = client.wait_for("span", name=f"process {queue.name}")
        assert (sorted(span["links"]), span["attributes"]["messaging.batch.message_count"]) == (sorted(senders), 2)
        assert span["id"] in client.events["batch"][0]["traceparent"]

    concurrently(scenario, drivers)


@for_all_clients
def test_invalid_batch_option_is_named(driver):
    client = driver.connect()
    for name, value in ("size", 0), ("size", 2.5), ("max_wait", -1), ("until_empty", "false"):
        assert (
            driver.spell(name)
            in client.error_of("consume_batch", "orders", {"$reader": "unused"}, **{name: value})["text"]
        )
    assert "size" in client.error_of("consume", "orders", {"$reader": "unused"}, size=10)["text"]
    assert driver.proxy.exchanges("leases") == []
