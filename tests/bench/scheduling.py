#!/usr/bin/env python3
"""Measures what priorities and fair groups cost on one node, compared with plain messages.

    tests/bench/scheduling.py path/to/tertulia [--cases NAME ...] [--messages N]

Each case fills a queue on a new node, restarts the node, and consumes a sample. CPU time is the node's, per message.
Memory is the resident set, and its growth per message. The restart lasts until the first delivery.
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
        messages = client.expect(200, "POST", f"{QUEUE}/leases", {"max_messages": remaining, "wait_seconds": 15})["messages"]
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
    print(f"{case:>8}: send {send_cost:.1f} µs, receive and ack {consume_cost:.1f} µs, restart {restart_seconds:.2f} s, "
          f"memory {filled}, after the restart {restarted}", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES), help="the cases (default: all)")
    parser.add_argument("--messages", type=int, default=400_000, help="the size of the backlog (default: 400,000)")
    options = parser.parse_args()
    exit_on_sigterm()
    for case in options.cases:
        with Sandbox(options.binary) as sandbox:
            measure(sandbox.node().start(), case, options.messages)


if __name__ == "__main__":
    main()
