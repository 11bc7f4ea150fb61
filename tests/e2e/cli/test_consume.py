"""`tertulia consume` against a three-node cluster."""

import base64
import os
import signal
import subprocess
from pathlib import Path

import pytest

from harness import MIB
from helpers.consume import SHORT_LEASE_SECONDS, TIMEOUT_SECONDS, WAITING, eventually, stop
from sdk.driver import Queue
from sdk.proxy import DropResponses, hang, only_if, problem, respond

NO_RETRY = {"backoff_min_seconds": 3600, "backoff_max_seconds": 3600}
TRACEPARENT = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"


def is_running(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


@pytest.mark.gate
def test_command_gets_the_body_and_metadata_but_no_secret(workers, sandbox):
    queue, body = Queue(workers.admin), os.urandom(MIB // 8)
    workers.send(
        queue,
        {
            "body_base64": base64.b64encode(body).decode(),
            "priority": 3,
            "attributes": {"table-id": "4", "odd": "a\0b", "big": "x" * 200_000},
        },
    )
    [stored], proxy = queue.messages(), workers.proxy()
    worker = workers.start(queue.name, "cat >body; env >env; echo to-stdout; echo to-stderr >&2")
    queue.expect_empty()
    stop(worker)
    assert (sandbox.directory / "body").read_bytes() == body
    assert workers.log().splitlines()[:2] == ["to-stdout", "to-stderr"]
    env = dict(line.split("=", 1) for line in workers.lines("env"))
    expected = {
        "ID": stored["id"],
        "UUID": stored["uuid"],
        "SOURCE": queue.name,
        "SENDER": "alice",
        "RECEIVE_COUNT": "1",
        "FAILURE_COUNT": "0",
        "ATTRIBUTE_TABLE_ID": "4",
        "ATTRIBUTE_ODD": "a\ufffdb",
        "ATTRIBUTE_BIG": None,
        "GROUP_ID": None,
        "PRIORITY": "3",
    }
    assert {name: env.get(f"TERTULIA_MESSAGE_{name}") for name in expected} == expected
    [(_, delivered)] = proxy.deliveries()
    assert [secret for secret in (workers.token, "hunter22", delivered["receipt"]) if secret in str(env)] == []


def test_subscription_is_consumed_until_it_is_deleted(workers):
    workers.admin.expect(range(200, 202), "PUT", "/v1/topics/news", {})
    workers.admin.expect(range(200, 202), "PUT", "/v1/topics/news/subscriptions/all", {})
    workers.admin.expect(201, "POST", "/v1/topics/news/messages", {"messages": [{"body": "goal"}]})
    worker = workers.start("news/all", 'echo "$TERTULIA_MESSAGE_SOURCE $(cat)" >>seen')
    assert workers.lines("seen", 1)[0] == "news/all goal"
    workers.admin.expect(range(200, 205), "DELETE", "/v1/topics/news/subscriptions/all")
    assert worker.wait(TIMEOUT_SECONDS) == 1
    assert "not-found" in workers.log()


@pytest.mark.gate
def test_exit_code_and_stderr_settle_the_message(workers):
    queue = Queue(workers.admin, max_failures=1)
    expected = {
        "echo out of milk >&2; exit 65": ("poison", "out of milk"),
        "seq 50000 >&2; exit 1": ("max_failures", "\n".join(map(str, [50000, *range(49832, 50001)]))),
        r"printf 'starting\nKeyError: 1\n  at main' >&2; exit 1": (
            "max_failures",
            "KeyError: 1\nstarting\nKeyError: 1\n  at main",
        ),
        r"printf 'bad \377' >&2; exit 1": ("max_failures", "bad \ufffd"),
        "exit 3": ("max_failures", "the command ended with exit status: 3"),
        "echo oops >&2; kill -9 $$": ("max_failures", "the command ended with signal: 9 (SIGKILL)\noops"),
        "sleep 999 & echo $! >>leftover; echo no cups >&2; exit 1": ("max_failures", "no cups"),
    }
    # The last command leaves its input unread, and a process that holds its standard error.
    workers.send(
        queue, *({"body": body} for body in [*expected, "sleep 999 & echo $! >>daemon; exit\n" + "#" * (MIB // 8)])
    )
    worker = workers.start(queue.name, "/dev/stdin", "--concurrency", "3", shell=["sh"])
    eventually("only dead letters are left", lambda: {item["state"] for item in queue.messages()} == {"dead"})
    stop(worker)
    [daemon] = workers.lines("daemon")
    assert is_running(daemon)
    os.kill(int(daemon), signal.SIGKILL)
    assert {
        item["body"]: (item["dead_letter"]["reason"], item["dead_letter"]["detail"]) for item in queue.messages()
    } == expected
    assert not is_running(workers.lines("leftover")[0])
    assert workers.log().count("\n") > 50000


def test_command_that_cannot_run_stops_the_worker(workers):
    queue = Queue(workers.admin, **NO_RETRY)
    queue.fill(5)
    assert workers.start(queue.name, "./missing", "--concurrency", "2", shell=[]).wait(TIMEOUT_SECONDS) == 1
    assert "cannot run ./missing" in workers.log()
    queue.expect(ready=5)
    assert workers.start(queue.name, "./missing").wait(TIMEOUT_SECONDS) == 1
    assert sorted(item["failure_count"] for item in queue.messages()) == [0, 0, 0, 0, 1]


def test_command_is_killed_after_max_processing(workers):
    queue = Queue(workers.admin, max_failures=1)
    queue.fill(1)
    worker = workers.start(queue.name, f"trap '' TERM; {WAITING}", "--max-processing", "2s")
    queue.expect(dead=1, failure_count=1)
    assert queue.messages()[0]["dead_letter"]["detail"] == "the command exceeded --max-processing (2s)"
    assert not is_running(workers.lines("started", 1)[0])
    stop(worker)


def test_command_is_killed_when_its_lease_is_lost(workers):
    queue = Queue(workers.admin, lease_seconds=SHORT_LEASE_SECONDS, **NO_RETRY)
    queue.fill(1)
    worker = workers.start(queue.name, f"trap 'exit 0' TERM; {WAITING}")
    [pid] = workers.lines("started", 1)
    queue.force_release(queue.messages()[0]["id"])
    eventually("the command is killed", lambda: not is_running(pid))
    stop(worker)
    assert [item["failure_count"] for item in queue.messages()] == [1]


@pytest.mark.parametrize("name", ["SIGINT", "SIGQUIT", "SIGHUP"])
@pytest.mark.gate
def test_signal_from_the_terminal_lets_running_commands_finish(workers, name):
    queue = Queue(workers.admin)
    queue.fill(5)
    worker = workers.start(queue.name, WAITING, "--concurrency", "2", "--grace", "1h")
    workers.lines("started", 2)
    # A terminal signals its whole foreground process group.
    os.killpg(worker.pid, signal.Signals[name])
    eventually("the worker is shutting down", lambda: "shutting down" in workers.log() or worker.poll() is not None)
    # A closing terminal sends SIGHUP twice, so it must not count as a second signal.
    os.killpg(worker.pid, signal.SIGHUP)
    queue.expect(leased=2, ready=3)
    workers.finish()
    assert worker.wait(TIMEOUT_SECONDS) == 0
    assert len(workers.lines("finished")) == 2
    queue.expect(ready=3)


def test_worker_under_nohup_ignores_sighup(workers):
    queue = Queue(workers.admin)
    queue.fill(2)
    worker = workers.start(queue.name, WAITING, wrapper=["nohup"])
    workers.lines("started", 1)
    worker.send_signal(signal.SIGHUP)
    workers.finish()
    queue.expect_empty()
    assert "shutting down" not in workers.log()
    stop(worker)


@pytest.mark.parametrize("open_output", [os.openpty, os.pipe], ids=["terminal", "pipe"])
def test_closed_output_stops_the_worker_and_counts_no_failure(workers, open_output):
    queue, (reader, writer) = Queue(workers.admin, **NO_RETRY), open_output()
    queue.fill(3)
    worker = workers.start(queue.name, f"{WAITING}; echo to-stderr >&2; echo to-stdout", output=writer)
    os.close(writer)
    workers.lines("started", 1)
    os.close(reader)
    workers.finish()
    assert worker.wait(TIMEOUT_SECONDS) == 1
    queue.expect(ready=3)


def test_receive_follow_requeues_on_sighup(workers):
    queue = Queue(workers.admin)
    [body] = queue.fill(1)
    follower = workers.cli("receive", queue.name, "--follow")
    eventually("the message is printed", lambda: body in workers.log())
    follower.send_signal(signal.SIGHUP)
    assert follower.wait(TIMEOUT_SECONDS) == 0
    queue.expect(ready=1)


def test_receive_follow_survives_a_closed_stderr(workers):
    queue, (reader, writer) = Queue(workers.admin), os.pipe()
    queue.fill(2)
    os.close(reader)
    # Each failed acknowledgment is reported on standard error.
    workers.proxy().inject(
        "settlements", only_if(lambda exchange: "ack" in exchange.request, respond(400, "Bad Request", {}))
    )
    follower = workers.cli(
        "receive",
        queue.name,
        "--follow",
        "--ack",
        "--max",
        "1",
        "-o",
        "json",
        wrapper=["sh", "-c", 'exec "$@" >printed', "-"],
        output=writer,
    )
    os.close(writer)
    eventually("both messages are printed", lambda: len(workers.lines("printed")) == 2 or follower.poll() is not None)
    stop(follower)


def test_traceparent_flag_reaches_the_command(workers):
    queue = Queue(workers.admin)
    assert workers.cli("publish", "news", "x", "--traceparent", TRACEPARENT[3:]).wait(TIMEOUT_SECONDS) == 2
    assert "--traceparent" in workers.log() and "such as 00-" in workers.log()
    assert workers.cli("send", queue.name, "x", "--traceparent", TRACEPARENT).wait(TIMEOUT_SECONDS) == 0
    worker = workers.start(queue.name, 'echo "$TRACEPARENT" >>seen')
    assert workers.lines("seen", 1)[0] == TRACEPARENT
    stop(worker)


@pytest.mark.parametrize("end", ["grace", "second signal", "service manager"])
def test_interrupted_commands_count_no_failure(workers, end):
    queue = Queue(workers.admin)
    queue.fill(2)
    script = WAITING if end == "service manager" else f"trap 'exit 0' TERM; {WAITING}"
    worker = workers.start(queue.name, script, "--concurrency", "3", "--grace", "1s" if end == "grace" else "1h")
    pids = workers.lines("started", 2)
    worker.terminate()
    eventually("the worker is shutting down", lambda: "shutting down" in workers.log())
    if end == "second signal":
        worker.terminate()
    if end == "service manager":
        for pid in pids:
            os.killpg(os.getpgid(int(pid)), signal.SIGTERM)
    assert worker.wait(TIMEOUT_SECONDS) == 0
    assert not any(map(is_running, pids))
    queue.expect(ready=2)


def test_shutdown_returns_the_messages_of_an_aborted_poll(workers):
    async def withhold_response(exchange, forward):
        await forward()
        if exchange.request["wait_seconds"]:
            await hang(exchange, forward)

    queue = Queue(workers.admin)
    queue.fill(1)
    workers.proxy().inject("leases", withhold_response)
    worker = workers.start(queue.name, WAITING)
    queue.expect(leased=1)
    stop(worker)
    queue.expect(ready=1)
    assert workers.lines("started") == []


def test_outages_and_lost_responses_repeat_no_work(workers):
    queue, proxy = Queue(workers.admin), workers.proxy()
    bodies = queue.fill(3)
    proxy.refuse(0, 1, 2)
    worker = workers.start(queue.name, 'echo "$(cat)" >>seen')
    eventually("the worker reports the outage", lambda: "retrying" in workers.log())
    proxy.inject("leases", only_if(lambda exchange: exchange.endpoint == 0, respond(502, "Bad Gateway", {})))
    proxy.accept(0)
    eventually("the worker gets a 502", lambda: "502" in workers.log())
    polls = proxy.inject("leases", DropResponses(lambda exchange: exchange.messages))
    acks = proxy.inject("settlements", DropResponses())
    proxy.accept(1, 2)
    queue.expect_empty()
    stop(worker)
    assert sorted(workers.lines("seen")) == sorted(bodies)
    assert polls.dropped and acks.dropped


def test_long_jobs_survive_a_node_kill_and_a_blocked_stderr(workers):
    queue, proxy = Queue(workers.admin, lease_seconds=2 * SHORT_LEASE_SECONDS), workers.proxy()
    queue.fill(2)
    worker = workers.start(queue.name, f"yes >&2 & {WAITING}; kill $!", "--concurrency", "2", output=subprocess.PIPE)
    workers.lines("started", 2)
    workers.nodes[0].kill()
    # Three extensions take a whole lease period.
    eventually("both leases are extended three times", lambda: len(proxy.settlements("extend", "done")) >= 6)
    queue.expect(leased=2)
    workers.finish()
    queue.expect_empty()
    stop(worker)
    worker.stdout.close()
    assert len(workers.lines("started")) == len(workers.lines("finished")) == 2


def extended_receipts(exchange):
    return [item["receipt"] for item in exchange.request.get("extend", [])]


@pytest.mark.gate
def test_leases_are_extended_in_batches_and_each_gets_its_own_result(workers):
    """With a request each, a worker that is short of CPU time would finish none of their handshakes."""
    jobs = 20
    queue, proxy = Queue(workers.admin, lease_seconds=3 * SHORT_LEASE_SECONDS), workers.proxy()
    queue.fill(jobs)

    async def lose_the_first_lease(exchange, forward):
        await forward()
        for result in exchange.results:
            if result["receipt"] == proxy.deliveries()[0][1]["receipt"]:
                result["status"] = "lost"

    proxy.inject("settlements", only_if(extended_receipts, lose_the_first_lease))
    worker = workers.start(queue.name, WAITING, "--concurrency", str(jobs), "--grace", "0s")
    eventually(
        "the other leases are extended twice", lambda: len(proxy.settlements("extend", "done")) >= 2 * (jobs - 1)
    )

    assert max(len(extended_receipts(exchange)) for exchange in proxy.exchanges("settlements")) >= jobs / 4
    [loss] = [line for line in workers.log().splitlines() if "stopping the command" in line]
    assert proxy.deliveries()[0][1]["uuid"] in loss
    stop(worker)


def test_extension_of_a_finished_job_is_dropped_from_its_batch(workers):
    queue, proxy = Queue(workers.admin, lease_seconds=10 * SHORT_LEASE_SECONDS), workers.proxy()
    workers.send(queue, {"body": WAITING}, {"body": "sleep 600"})
    proxy.inject("settlements", only_if(extended_receipts, problem(503, "overloaded")))
    worker = workers.start(queue.name, "/dev/stdin", "--concurrency", "2", "--grace", "0s", shell=["sh"])
    eventually(
        "a batch with both extensions fails",
        lambda: any(len(extended_receipts(exchange)) == 2 for exchange in proxy.exchanges("settlements")),
    )

    workers.finish()
    [ack] = eventually("the first job is acknowledged", lambda: proxy.settlements("ack", "done"))
    [running] = {message["receipt"] for _, message in proxy.deliveries()} - {ack["receipt"]}
    eventually(
        "the other extension is retried alone",
        lambda: [running] in map(extended_receipts, proxy.exchanges("settlements")[-1:]),
    )

    proxy.inject("settlements", None)
    eventually("its lease is extended", lambda: proxy.settlements("extend", "done"))
    assert proxy.settlements("extend", "lost") == []
    stop(worker)


def test_lease_that_cannot_be_extended_holds_up_no_other(workers):
    queue, proxy = Queue(workers.admin, lease_seconds=10 * SHORT_LEASE_SECONDS), workers.proxy()
    queue.fill(1)
    worker = workers.start(queue.name, WAITING, "--concurrency", "2", "--grace", "0s")
    [(_, first)] = eventually("the first job starts", proxy.deliveries)

    async def leave_the_first_unknown(exchange, forward):
        if extended_receipts(exchange) == [first["receipt"]]:
            return await problem(503, "not-enough-replicas")(exchange, forward)
        await forward()
        for result in exchange.results:
            if result["receipt"] == first["receipt"]:
                result["status"] = "unknown"

    proxy.inject("settlements", only_if(extended_receipts, leave_the_first_unknown))
    eventually("the first extension fails", lambda: proxy.exchanges("settlements"))
    workers.send(queue, {"body": "second"})

    eventually("the second lease is extended", lambda: proxy.settlements("extend", "done"))
    assert "stopping the command" not in workers.log()
    stop(worker)


def test_command_that_kills_the_worker_dead_letters_no_neighbor(workers):
    queue = Queue(workers.admin, lease_seconds=SHORT_LEASE_SECONDS, max_failures=2, backoff_min_seconds=0)
    workers.send(queue, *({"body": body} for body in ["sleep 1"] * 3 + ["kill -9 $PPID"] + ["sleep 1"] * 4))
    arguments = (queue.name, 'eval "$(cat)"', "--concurrency", "8")
    for _ in range(2):
        assert workers.start(*arguments).wait(TIMEOUT_SECONDS) == -signal.SIGKILL
    worker = workers.start(*arguments)
    queue.expect(dead=1, failure_count=2)
    assert queue.messages()[0]["body"] == "kill -9 $PPID"
    stop(worker)


@pytest.mark.parametrize("status", [200, 302, 401, 404])
def test_proxy_pages_stop_no_worker_and_repeat_no_job(workers, status):
    queue, proxy = Queue(workers.admin), workers.proxy()
    queue.fill(2)
    worker = workers.start(queue.name, WAITING)
    workers.lines("started", 1)
    for route in ["leases", "settlements"]:
        pages = iter([True] * 4)
        proxy.inject(route, only_if(lambda _, pages=pages: next(pages, False), respond(status, "No backend", {})))
    workers.finish()
    queue.expect_empty()
    stop(worker)
    assert len(workers.lines("started")) == 2
    assert "retrying" in workers.log()


def test_token_file_is_read_again_after_a_rejection(workers, sandbox):
    queue, proxy = Queue(workers.admin), workers.proxy()
    queue.fill(2)
    key = workers.admin.expect(201, "POST", "/v1/api-keys", {"name": "replaced"})
    path = sandbox.directory / "token"
    path.write_text(key["secret"])
    worker = workers.start(queue.name, WAITING, "--token-file", str(path))
    workers.lines("started", 1)
    workers.admin.expect(204, "DELETE", f"/v1/api-keys/{key['api_key_id']}")
    workers.finish()
    eventually(
        "the key is rejected repeatedly",
        lambda: sum(it.status == 401 for it in proxy.exchanges("leases", "settlements")) > 2,
    )
    path.write_text(workers.token + "\n")
    queue.expect_empty()
    stop(worker)
    assert len(workers.lines("started")) == 2
