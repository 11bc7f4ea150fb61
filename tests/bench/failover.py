#!/usr/bin/env python3
"""Measures how long the clients of healthy nodes wait when one node fails, and what the cluster status reports.

    tests/bench/failover.py path/to/tertulia [--faults NAME ...] [--nodes N ...] [--seconds N]

Each row uses a new cluster. Eight producers send up to ten messages per second each through the healthy nodes, and the
faulty node dispatches half of their queues and topics. Needs a C compiler and an otherwise idle machine.
"""

import argparse
import contextlib
import re
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness import Sandbox, exit_on_sigterm, wait_until
from harness.faults import Faults
from harness.traffic import Traffic

SEND_INTERVAL_SECONDS = 0.1
WARM_UP_SECONDS = 1
LATENCY_SETTLE_SECONDS = 4
DRAIN_TIMEOUT_SECONDS = 2
STALLS_METRIC = "tertulia_peer_stalls_total"

# Each function injects a fault, given the `Faults`, the faulty node and the healthy nodes.
FAULTS = {
    "kill": lambda faults, victim, healthy: victim.kill(),
    "freeze": lambda faults, victim, healthy: faults.freeze(victim),
    "cut-off": lambda faults, victim, healthy: faults.partition([victim], healthy),
    "outgoing-blocked": lambda faults, victim, healthy: faults.block_tcp([victim], healthy),
    "incoming-blocked": lambda faults, victim, healthy: faults.block_tcp(healthy, [victim]),
    "one-link-cut": lambda faults, victim, healthy: faults.partition([victim], healthy[:1]),
    "hung-disk": lambda faults, victim, healthy: faults.inject(victim, "hung_sync"),
    "slow-disk": lambda faults, victim, healthy: faults.inject(victim, "slow_sync"),
    # Not a fault: `measure` adds the latency before the traffic starts.
    "latency-100ms": lambda faults, victim, healthy: None,
}
# The proxies add latency, so only these rows use them.
PROXIED = {"cut-off", "outgoing-blocked", "incoming-blocked", "one-link-cut", "latency-100ms"}
# How long each fault is observed. Those listed take longer to reach their final status.
SECONDS = dict.fromkeys(FAULTS, 5) | dict.fromkeys(["freeze", "cut-off", "hung-disk", "slow-disk"], 8)
COLUMNS = [
    "Fault",
    "Nodes",
    "Plain send",
    "Keyed send",
    "Grouped send",
    "Delivery",
    "Delivery through a link",
    "Failed requests",
    "Duplicates",
    "Stalls",
    "Status",
]


def status(node):
    return node.admin.expect(200, "GET", "/v1/cluster")


def count_stalls(nodes):
    return sum(node.metric_sum(STALLS_METRIC) for node in nodes)


def watch_status(observer, names, started, seconds):
    """Polls the status for `seconds`. Returns each problem that was reported, preceded by when it first appeared."""
    first_seen = {}
    while time.monotonic() < started + seconds:
        for problem in status(observer)["problems"]:
            text = re.sub(r"([0-9a-f]{16})( \(\S+\))?", lambda match: names.get(match[1], match[1]), problem)
            # A problem is still the same one when its lag changes.
            key = re.sub(r"( and)? may be behind .*?\)", "", text)
            first_seen.setdefault(key, f"{time.monotonic() - started:.1f} s: {text}")
        time.sleep(0.2)
    return list(first_seen.values())


def longest_send(messages, kind):
    return f"{max((it.finished - it.started for it in messages if it.kind == kind), default=0) * 1000:.0f} ms"


def longest_delivery(messages):
    """Measures from the start of the send. The result is a lower bound if a message has not been delivered."""
    now, confirmed = time.monotonic(), [it for it in messages if it.is_confirmed]
    longest = max((min(it.deliveries, default=now) - it.started for it in confirmed), default=0)
    return f"{'' if all(it.deliveries for it in confirmed) else '> '}{longest * 1000:.0f} ms"


def measure(sandbox, fault, size, seconds):
    """Returns the cells of one row."""
    cluster = sandbox.cluster(size, LOG__LEVEL="warn")
    faults = Faults(cluster.nodes, proxied=fault in PROXIED)
    *healthy, victim = cluster.start().nodes
    healthy[0].register("root")
    names = {status(node)["node"]: node.name for node in cluster.nodes}
    traffic = Traffic(healthy, victim, SEND_INTERVAL_SECONDS)
    if fault == "latency-100ms":
        for proxy in faults.proxies.values():
            proxy.delay = 0.1
        # The sudden rise stalls connections until the nodes have measured the new round trip. Requests would fail over.
        time.sleep(LATENCY_SETTLE_SECONDS)
    traffic.start()
    time.sleep(WARM_UP_SECONDS)

    stalls_before, failures_before, started = count_stalls(healthy), len(traffic.failures), time.monotonic()
    FAULTS[fault](faults, victim, healthy)
    problems = watch_status(healthy[0], names, started, seconds)
    traffic.stop_sending()
    with contextlib.suppress(AssertionError):
        wait_until("all messages are delivered", lambda: not traffic.undelivered(), DRAIN_TIMEOUT_SECONDS)

    # Include the messages that were in flight when the fault began.
    messages = [
        it for it in traffic.sent_since(0) if not it.deliveries or max(it.finished, it.deliveries[0]) >= started
    ]
    for failure in traffic.failures[failures_before:][:3]:
        print(f"{fault}, {size} nodes: {failure}", file=sys.stderr)
    return [
        fault,
        size,
        *(longest_send(messages, kind) for kind in ("plain", "keyed", "grouped")),
        longest_delivery([it for it in messages if it.kind != "linked"]),
        longest_delivery([it for it in messages if it.kind == "linked"]),
        len(traffic.failures) - failures_before,
        len(traffic.duplicates()),
        f"{count_stalls(healthy) - stalls_before:.0f}"
        if STALLS_METRIC.encode() in sandbox.binary.read_bytes()
        else "-",
        "<br>".join(problems) or "healthy",
    ]


def print_row(cells):
    print("|", " | ".join(map(str, cells)), "|", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=Path)
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=list(FAULTS), help="the faults (default: all)")
    parser.add_argument(
        "--nodes", nargs="+", type=int, choices=(3, 5), default=[3, 5], help="the cluster sizes (default: both)"
    )
    parser.add_argument("--seconds", type=float, help="how long each fault is observed (default: 5 or 8)")
    args = parser.parse_args()
    exit_on_sigterm()
    print_row(COLUMNS)
    print_row(["---"] * len(COLUMNS))
    for size in args.nodes:
        for fault in args.faults:
            with Sandbox(args.binary) as sandbox:
                print_row(measure(sandbox, fault, size, args.seconds or SECONDS[fault]))


if __name__ == "__main__":
    main()
