#!/usr/bin/env python3
"""Measures what priorities, fair groups and schedules cost on one node.

    tests/bench/scheduling.py path/to/tertulia [--cases NAME ...] [--messages N] [--schedules N]

Each case fills a queue on a new node, restarts the node, and consumes a sample. CPU time is the node's, per message.
Memory is the resident set, and its growth per message. The restart lasts until the first delivery.

The case `schedules` spreads schedules over queues, 100 each, and lets all of them tick at once. It takes two minutes.
"""

import argparse
import sys
import time
from contextlib import closing
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness import MIB, Sandbox, exit_on_sigterm, run_concurrently

QUEUE = "/v1/queues/backlog"
BATCH, CLIENTS, GROUP_SIZE = 100, 4, 4
SAMPLE_SHARE = 0.1
# The queue's settings, and the fields of the message with a given index.
CASES = {
    "plain": ({}, lambda index: {}),
    "priority": ({}, lambda index: {"priority": 1 + index % 31}),
    "fair": ({"ordering": "fair"}, lambda index: {"group_id": f"tenant-{index // GROUP_SIZE}"}),
}


def cpu_microseconds(node, count, work):
    """Calls `work(client, first_index)` for each batch of `count` messages. Returns the CPU time per message."""
    batches, started = range(0, count, BATCH), node.cpu_seconds()

    def run_share(index):
        with closing(node.client("alice", keep_alive=True, retry_interval=0.05)) as client:
            for first in batches[index::CLIENTS]:
                work(client, first)

    run_concurrently(CLIENTS, run_share)
    return (node.cpu_seconds() - started) * 1e6 / (len(batches) * BATCH)


def consume_batch(client, _):
    remaining = BATCH
    while remaining:
        messages = client.expect(200, "POST", f"{QUEUE}/leases", {"max_messages": remaining, "wait_seconds": 15})[
            "messages"
        ]
        assert messages, "the backlog was not delivered"
        client.expect(200, "POST", f"{QUEUE}/settlements", {"ack": [it["receipt"] for it in messages]})
        remaining -= len(messages)


def measure(node, case, count):
    settings, fields = CASES[case]
    node.register("alice").expect(201, "PUT", QUEUE, settings)
    # Restart, so that the baseline excludes the memory that hashing the password used.
    node.stop()
    empty_bytes = node.start().memory()

    def send_batch(client, first):
        messages = [{"body": "x" * 16} | fields(index) for index in range(first, first + BATCH)]
        assert client.expect(201, "POST", f"{QUEUE}/messages", {"messages": messages})["failed_count"] == 0

    def memory():
        resident = node.memory()
        return f"{resident / MIB:.0f} MiB ({(resident - empty_bytes) / count:.0f} B/message)"

    send_cost, filled = cpu_microseconds(node, count, send_batch), memory()
    node.stop()
    started = time.monotonic()
    consume_batch(node.start().client("alice", retry_interval=0.05), 0)
    restart_seconds, restarted = time.monotonic() - started, memory()
    consume_cost = cpu_microseconds(node, int(count * SAMPLE_SHARE), consume_batch)
    print(
        f"{case:>8}: send {send_cost:.1f} µs, receive and ack {consume_cost:.1f} µs, restart {restart_seconds:.2f} s, "
        f"memory {filled}, after the restart {restarted}",
        flush=True,
    )


def measure_schedules(node, count):
    node.register("alice")
    node.stop()
    empty_bytes, queues = node.start().memory(), [f"/v1/queues/q{index}" for index in range(count // BATCH)]
    client = node.client("alice", keep_alive=True, retry_interval=0.05)
    # All schedules tick at the same full minute, which leaves enough time to create them.
    tick = (int(time.time() + 20 + count * 0.004) // 60 + 1) * 60
    config = {"cron": f"{tick // 60 % 60} * * * *", "message": {"body": "x" * 16}}
    for queue in queues:
        client.expect(201, "PUT", queue, {})
        for index in range(BATCH):
            client.expect(201, "PUT", f"{queue}/schedules/s{index}", config)
    resident, started, started_cpu = node.memory(), time.time(), node.cpu_seconds()
    assert started < tick - 10, "creating the schedules took too long"
    time.sleep(tick - 1 - started)
    idle_cpu = node.cpu_seconds()
    idle_share = (idle_cpu - started_cpu) / (time.time() - started)
    for queue in queues:
        while client.expect(200, "GET", queue)["stats"]["ready"] < BATCH:
            assert time.time() < tick + 60, "ticks are missing"
            time.sleep(0.1)
    print(
        f"schedules: memory {resident / MIB:.0f} MiB ({(resident - empty_bytes) / count:.0f} B/schedule), "
        f"idle {idle_share:.1%} of a core, {(node.cpu_seconds() - idle_cpu) * 1e6 / count:.0f} µs/tick, "
        f"all sent after {time.time() - tick:.1f} s",
        flush=True,
    )


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary")
    cases = [*CASES, "schedules"]
    parser.add_argument("--cases", nargs="+", choices=cases, default=cases, help="the cases (default: all)")
    parser.add_argument("--schedules", type=int, default=10_000, help="the number of schedules (default: 10,000)")
    parser.add_argument("--messages", type=int, default=400_000, help="the size of the backlog (default: 400,000)")
    options = parser.parse_args()
    exit_on_sigterm()
    for case in options.cases:
        with Sandbox(options.binary) as sandbox:
            if case == "schedules":
                measure_schedules(sandbox.node().start(), options.schedules)
            else:
                measure(sandbox.node().start(), case, options.messages)


if __name__ == "__main__":
    main()
