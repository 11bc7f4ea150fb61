#!/usr/bin/env python3
"""Measures how soon running nodes release the disk space of a consumed backlog.

    tests/bench/disk_usage.py path/to/tertulia [--cases NAME ...] [--nodes N ...] [--mib N]

Each case uses a new cluster. Prints the size of each store, excluding the ballast file, until all are below twice the
live data plus 64 MiB. Exits with 1 if that takes more than 120 s.
"""

import argparse
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import costs
from harness import MIB, Sandbox, exit_on_sigterm

SAMPLE_SECONDS, TIMEOUT_SECONDS = 5, 120
OVERHEAD_BYTES_MAX = 64 * MIB
BATCH, CLIENTS = 100, 4
# The message size in bytes, and whether another queue has 100 messages/s of traffic throughout.
CASES = {"large": (32 << 10, False), "small": (512, False), "traffic": (32 << 10, True)}


def live_bytes(cluster, queue):
    return cluster.nodes[0].admin.expect(200, "GET", f"/v1/queues/{queue}")["stats"]["bytes"]


def print_sample(cluster, label, live):
    """Returns the size of the largest store. Every node has a replica of every queue."""
    sizes = [node.store_bytes() for node in cluster.nodes]
    print(
        f"{label:>22}: live {live / MIB:5.1f} MiB, store {' / '.join(f'{it / MIB:.0f}' for it in sizes)} MiB",
        flush=True,
    )
    return max(sizes)


def consume_batch(call, _):
    remaining = BATCH
    while remaining:
        count = costs.consume(call, "backlog", remaining, wait_seconds=15)
        assert count, "the backlog was not delivered"
        remaining -= count


def fill_and_consume(cluster, message_bytes, backlog_bytes):
    batches, body = (
        range(backlog_bytes // (BATCH * message_bytes)),
        {"messages": [{"body": "x" * message_bytes}] * BATCH},
    )
    started = time.monotonic()
    costs.for_each(cluster, lambda call, _: call("POST", "backlog/messages", body), batches, CLIENTS)
    print_sample(cluster, f"filled in {time.monotonic() - started:.0f} s", live_bytes(cluster, "backlog"))
    started = time.monotonic()
    costs.for_each(cluster, consume_batch, batches, CLIENTS)
    print(f"{f'consumed in {time.monotonic() - started:.0f} s':>22}", flush=True)


def wait_for_release(cluster):
    """Returns whether every store shrank below the limit in time."""
    started = time.monotonic()
    for due in range(0, TIMEOUT_SECONDS + 1, SAMPLE_SECONDS):
        time.sleep(max(0, started + due - time.monotonic()))
        # The backlog has been acknowledged. Its statistics are ignored, because a stale value would raise the limit.
        live = live_bytes(cluster, "traffic")
        if print_sample(cluster, f"after {time.monotonic() - started:.0f} s", live) < 2 * live + OVERHEAD_BYTES_MAX:
            return True
    return False


def measure(sandbox, case, size, backlog_bytes):
    message_bytes, has_traffic = CASES[case]
    print(f"\n{case}: messages of {message_bytes} bytes, cluster of {size}", flush=True)
    cluster = sandbox.cluster(size, LOG__LEVEL="warn").start()
    admin = cluster.nodes[0].register("alice")
    for queue in ("backlog", "traffic"):
        admin.expect(201, "PUT", f"/v1/queues/{queue}", {})
    traffic = has_traffic and sandbox.spawn(
        "traffic", *costs.bench_command(cluster, costs.LOADS["100-per-second"], 86_400, "traffic")
    )
    fill_and_consume(cluster, message_bytes, backlog_bytes)
    is_released = wait_for_release(cluster)
    assert not traffic or traffic.poll() is None, f"the traffic stopped early:\n{sandbox.log('traffic')}"
    print(
        "the space was released" if is_released else f"FAILED: still above the limit after {TIMEOUT_SECONDS} s",
        flush=True,
    )
    return is_released


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES), help="the cases (default: all)")
    parser.add_argument(
        "--nodes", nargs="+", type=int, choices=(1, 3), default=[1, 3], help="the cluster sizes (default: both)"
    )
    parser.add_argument("--mib", type=int, default=200, help="the size of the backlog (default: 200)")
    options = parser.parse_args()
    exit_on_sigterm()
    results = []
    for size in options.nodes:
        for case in options.cases:
            with Sandbox(options.binary) as sandbox:
                results.append(measure(sandbox, case, size, options.mib * MIB))
    sys.exit(0 if all(results) else 1)


if __name__ == "__main__":
    main()
