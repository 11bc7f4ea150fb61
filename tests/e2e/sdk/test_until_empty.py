"""Scenarios for a worker that stops once its queues are empty. It must stop neither too early nor never."""

import uuid

import pytest

from .driver import concurrently, eventually, for_all_clients
from .proxy import problem


def expect_to_keep_running(client, description, count):
    """Waits until `count()` has grown by three, which gives the worker several chances to stop."""
    __tracebackhide__ = True
    target = count() + 3
    eventually(description, lambda: count() >= target or client.events["stopped"])
    assert client.events["stopped"] == []


def expect_to_keep_polling(driver, client):
    __tracebackhide__ = True
    expect_to_keep_running(client, "the worker polls again", lambda: len(driver.proxy.exchanges("leases")))


@for_all_clients
@pytest.mark.gate
def test_worker_drains_all_its_queues_and_stops(driver):
    queues = [driver.queue() for _ in range(3)]
    bodies = queues[0].fill(20) + queues[1].fill(5)
    client = driver.connect().consume(set(queues), concurrency=4, until_empty=True)
    client.expect_clean_exit()

    assert sorted(client.bodies()) == sorted(bodies)
    assert [queue.messages() for queue in queues] == [[], [], []]


@for_all_clients
def test_batch_worker_drains_a_subscription_including_an_incomplete_batch(driver):
    topic, client = f"topic-{uuid.uuid4().hex}", driver.connect()
    client.invoke("ensure_topic", topic)
    client.invoke("ensure_subscription", topic, "audit")
    for body in "tea", "toast", "jam":
        client.invoke("publish", topic, body, idempotent=True)

    client.consume_batch([topic, "audit"], size=2, max_wait=5, until_empty=True).expect_clean_exit()
    assert sorted(client.bodies()) == ["jam", "tea", "toast"]


@for_all_clients
def test_message_that_is_sent_while_a_job_runs_is_handled(driver):
    """A handler may send follow-up work to a queue that was already found empty."""
    first, second = driver.queue(), driver.queue()
    bodies = first.fill(1, action="wait")
    client = driver.connect().consume({first, second}, concurrency=2, until_empty=True)
    client.wait_for("handling")
    expect_to_keep_running(client, "the worker polls again", lambda: len(driver.proxy.exchanges("leases")) // 2)

    bodies += second.fill(1)
    client.command("finish")
    client.expect_clean_exit()
    assert client.bodies() == bodies


@for_all_clients
def test_delayed_messages_and_those_of_other_workers_are_not_waited_for(driver):
    queue = driver.queue(backoff_min_seconds=3600, backoff_max_seconds=3600)
    queue.fill(1)
    driver.connect().consume(queue, "wait").wait_for("handling")
    queue.fill(1, action="postpone")
    queue.fill(1, action="raise")

    driver.connect().consume(queue, until_empty=True).expect_clean_exit()
    assert sorted(item["state"] for item in queue.messages()) == ["delayed", "leased", "retrying"]


@for_all_clients
def test_paused_queue_is_not_empty(driver):
    queue = driver.queue(paused=True)
    bodies = queue.fill(1)
    client = driver.connect().consume(queue, until_empty=True)
    expect_to_keep_polling(driver, client)

    driver.admin.expect(200, "PATCH", queue.path, {"paused": False})
    client.expect_clean_exit()
    assert client.bodies() == bodies


def test_dead_letter_queue_that_is_paused_or_at_its_rate_limit_is_not_empty(drivers):
    def scenario(driver):
        queue = driver.queue(paused=True, rate_limit_messages=1, rate_limit_seconds=5)
        bodies = queue.fill_with_dead_letters(3)
        client = driver.connect().consume(queue, until_empty=True)
        expect_to_keep_polling(driver, client)

        driver.admin.expect(200, "PATCH", queue.path, {"paused": False})
        client.expect_clean_exit()
        assert sorted(client.bodies()) == sorted(bodies)

    concurrently(scenario, drivers)


@for_all_clients
def test_dead_letters_that_cannot_be_received_are_not_waited_for(driver):
    queue = driver.queue(max_failures=1, rate_limit_messages=1000, rate_limit_seconds=3600)
    queue.fill(1, action="raise")

    driver.connect().consume(queue, until_empty=True).expect_clean_exit()
    assert [item["state"] for item in queue.messages()] == ["dead"]


@pytest.mark.parametrize("request_kind", ["poll", "count", "acknowledgment"])
def test_failing_request_is_not_an_empty_queue(drivers, request_kind):
    def scenario(driver):
        async def fail(exchange, forward):
            if recovered:
                return await forward()
            failed.append(exchange)
            await problem(503, "not-enough-replicas")(exchange, forward)

        queue, failed, recovered = driver.queue(), [], False
        if request_kind == "acknowledgment":
            queue.fill(1)
            driver.proxy.inject_into_acks(fail)
        else:
            driver.proxy.inject("leases" if request_kind == "poll" else queue.name, fail)

        client = driver.connect(timeout=3).consume(queue, concurrency=2, until_empty=True)
        eventually(
            "the requests fail for a while",
            lambda: client.events["stopped"] or failed and failed[-1].arrived_at > failed[0].arrived_at + 8,
        )
        assert client.events["stopped"] == []

        recovered = True
        client.expect_clean_exit()
        assert queue.messages() == []

    concurrently(scenario, drivers)


@for_all_clients
def test_missing_queue_is_an_error(driver):
    client = driver.connect().consume(f"missing-{uuid.uuid4().hex}", until_empty=True)
    assert client.wait_for("stopped")[0]["error"]["type"] == "NotFound"


@for_all_clients
def test_key_that_may_only_receive_is_enough(driver):
    queue = driver.queue()
    queue.fill(1)
    key = driver.create_api_key(queues=[queue.name], scopes=["receive"])
    driver.connect(token=key["secret"]).consume(queue, until_empty=True).expect_clean_exit()
    assert queue.messages() == []
