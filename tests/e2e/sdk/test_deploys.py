"""What happens to the jobs that are still running at the end of the grace period."""

import re
import signal

import pytest

from .driver import TIMEOUT_SECONDS, concurrently, environment, eventually, for_all_clients

# The `concurrency` of a script whose jobs outlast its grace period.
SLOTS = 3

# Each closes its client while the handler runs, and then lives on until the handler has ended and the file `exit` exists.
PYTHON_APPLICATION = """
import asyncio, os, sys, threading, time, tertulia
language, queue = sys.argv[1:]

def wait_for(suffix):
    while not os.path.exists(f"{queue}.{suffix}"):
        time.sleep(0.05)

async def main():
    def work():
        loop.call_soon_threadsafe(stop.set)
        wait_for("finish")

    loop, stop = asyncio.get_running_loop(), asyncio.Event()
    async with await tertulia.connect_async() as client:
        await client.consume(queue, lambda _: asyncio.to_thread(work), grace=0, stop=stop)
    print("closed")

if language == "sync":
    stop = threading.Event()
    with tertulia.connect() as client:
        client.consume(queue, lambda _: (stop.set(), wait_for("finish")), grace=0, stop=stop)
    print("closed")
else:
    asyncio.run(main())
wait_for("exit")
"""
JAVASCRIPT_APPLICATION = """
import { existsSync } from "node:fs";
import { setTimeout } from "node:timers/promises";
import { connect } from "tertulia";
const queue = process.argv[3];

async function waitFor(suffix, ref) {
  while (!existsSync(`${queue}.${suffix}`)) await setTimeout(50, undefined, { ref });
}

const client = await connect();
const stop = new AbortController();
await client.consume(queue, () => (stop.abort(), waitFor("finish", false)), { grace: 0, stop: stop.signal });
await client.close();
console.log("closed");
await waitFor("exit", true);
"""


def started_jobs(script):
    return re.findall(r"^handling (\S+) (\S+)$", script.output(), re.M)


def replace_worker(driver, queue, host):
    """Starts a worker and stops it while its jobs run. Returns those jobs and its exit status."""

    def has_exited():
        # The process is checked last, so it was also running when the messages were listed.
        leased = sum(item["state"] == "leased" for item in queue.messages())
        if script.process.poll() is not None:
            return True
        assert leased >= SLOTS, "a message is available while its handler runs"
        return False

    script = driver.script("outlast", queue, host)
    eventually("all slots are busy", lambda: len(started_jobs(script)) == SLOTS)

    script.process.terminate()
    eventually("the worker exits", has_exited)
    return started_jobs(script), script.process.returncode


@pytest.mark.parametrize(
    ("host", "statuses"), [("standalone", {0}), ("none", {0, -signal.SIGTERM})], ids=["standalone", "hosted"]
)
def test_deploys_cost_a_slow_job_neither_a_failure_nor_its_place(drivers, host, statuses):
    def scenario(driver):
        queue = driver.queue()
        oldest = queue.fill(SLOTS)
        backlog = queue.fill(10)

        for _ in range(3):
            jobs, status = replace_worker(driver, queue, host)
            assert sorted(jobs) == sorted((body, "together") for body in oldest)
            assert status in statuses
            queue.expect(ready=len(oldest + backlog))

    concurrently(scenario, drivers)


@for_all_clients
def test_handler_that_outlives_its_consumer_keeps_its_lease_and_is_acknowledged(driver):
    queue = driver.queue()
    bodies = queue.fill(1)
    client = driver.connect().consume(queue, "hang", grace=0)
    client.wait_for("handling")
    client.command("stop")
    assert "error" not in client.wait_for("stopped")[0]

    queue.wait_out_leases()
    queue.expect(leased=1)

    client.command("finish")
    queue.expect_empty()
    assert client.bodies() == bodies
    client.close()


@for_all_clients
def test_handler_that_outlives_its_consumer_keeps_its_lease_while_it_blocks(driver):
    queue = driver.queue()
    queue.fill(1)
    client = driver.connect().consume(queue, "hang", grace=0)
    client.wait_for("handling")
    client.command("stop")
    client.wait_for("stopped")

    # Until the lease has been extended in the background, the watchdog may still be starting.
    eventually("the lease is extended", lambda: len(driver.proxy.settlements("extend", "done")) >= 2)
    other = driver.queue()
    other.fill(1)
    client.consume(other, "block", signals=True).wait_for("blocking")

    queue.wait_out_leases()
    queue.expect(leased=1)
    assert queue.messages()[0]["receive_count"] == 1


@for_all_clients
def test_handler_that_outlives_its_consumer_keeps_its_time_limit(driver):
    queue = driver.queue(backoff_min_seconds=3600, backoff_max_seconds=3600)
    queue.fill(1)
    client = driver.connect().consume(queue, "hang", grace=0, max_processing=15)
    client.wait_for("handling")
    client.command("stop")

    queue.expect(retrying=1, failure_count=1)
    assert driver.spell("max_processing") in queue.messages()[0]["last_error"]["reason"]


def start_application(driver, queue):
    is_python = driver.language != "typescript"
    program = driver.installation.directory / f"{queue.name}.{'py' if is_python else 'mjs'}"
    program.write_text(PYTHON_APPLICATION if is_python else JAVASCRIPT_APPLICATION)

    command = [*driver.installation.command(program), driver.language, queue.name]
    process = driver.sandbox.spawn(queue.name, command, environment(driver.cluster))
    eventually("the client is closed", lambda: "closed" in driver.sandbox.log(queue.name))
    return process


@for_all_clients
def test_handler_keeps_its_lease_after_the_client_has_closed(driver):
    queue = driver.queue()
    queue.fill(1)
    process = start_application(driver, queue)
    queue.wait_out_leases()
    queue.expect(leased=1)

    # The asyncio handler was cancelled, so only its thread has finished, and it has to run again.
    (driver.sandbox.directory / f"{queue.name}.finish").touch()
    queue.expect(**({"ready": 1} if driver.language == "asyncio" else {}))

    (driver.sandbox.directory / f"{queue.name}.exit").touch()
    assert process.wait(TIMEOUT_SECONDS) == 0
    assert "Traceback" not in driver.sandbox.log(queue.name)


def test_keeping_a_lease_does_not_keep_the_process_alive(drivers):
    """`asyncio.run` itself waits for the thread of its handler."""

    def scenario(driver):
        queue = driver.queue()
        queue.fill(1)
        (driver.sandbox.directory / f"{queue.name}.exit").touch()

        assert start_application(driver, queue).wait(TIMEOUT_SECONDS) == 0
        queue.expect(ready=1)

    concurrently(scenario, [driver for driver in drivers if driver.language != "asyncio"])
