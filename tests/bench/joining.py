#!/usr/bin/env python3
"""Measures how long it takes to grow a single node into a three-node cluster, and the effect on clients.

    tests/bench/joining.py path/to/tertulia [--queues N] [--mib N]

The first node has --queues empty queues, plus one queue with --mib MiB of messages. Both joins are requested back
to back, while a client sends and receives messages in a loop.
"""

import argparse
import sys
import threading
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import catalog
from harness import NETWORK_ERRORS, Sandbox, exit_on_sigterm

# Each request carries 1 MiB.
BATCH, BODY = 16, "x" * (64 << 10)


def start_first_node(cluster):
    """Starts only the first node, without seeds. Removes the other nodes from `cluster.nodes` and returns them."""
    first, *new_nodes = cluster.nodes
    cluster.nodes = [first]
    del first.settings["CLUSTER__SEEDS"], first.settings["CLUSTER__BOOTSTRAP_EXPECT"]
    first.start().register("root")
    return new_nodes


class Probe(threading.Thread):
    """A client that sends and receives one message at a time in a loop."""

    def __init__(self, cluster):
        super().__init__(daemon=True)
        self.client, self.stopped, self.times, self.failed = catalog.root_client(cluster), False, [], 0
        self.client.expect(201, "PUT", "/v1/queues/probe", {})
        self.start()

    def run(self):
        send_body, receive_body = {"messages": [{"body": "x"}]}, {"auto_ack": True}
        while not self.stopped:
            started = time.monotonic()
            try:
                statuses = [
                    self.client.request("POST", "/v1/queues/probe/messages", send_body).status,
                    self.client.request("POST", "/v1/queues/probe/leases", receive_body).status,
                ]
            except NETWORK_ERRORS:
                statuses = [0]
            self.failed += any(status not in (200, 201) for status in statuses)
            self.times.append(time.monotonic() - started)
            time.sleep(0.005)

    def report(self, label):
        """Prints the latencies and failures recorded since the previous report."""
        times, self.times = sorted(self.times), []
        failed, self.failed = self.failed, 0
        median, p99 = times[len(times) // 2] * 1000, times[len(times) * 99 // 100] * 1000
        print(f"{label:30}{len(times):7} pairs{median:8.1f} ms{p99:8.1f} ms"
              f"{times[-1] * 1000:9.1f} ms{failed:5} failed", flush=True)


def non_member_id(node):
    """Returns the node's id if it reports that it is not a member, and None otherwise."""
    try:
        response = node.client().request("GET", "/readyz")
    except NETWORK_ERRORS:
        return None
    return response.json["node"] if response.code == "not-a-member" else None


def main():
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("binary")
    parser.add_argument("--queues", type=int, default=0)
    parser.add_argument("--mib", type=int, default=0)
    options = parser.parse_args()
    exit_on_sigterm()
    with Sandbox(options.binary) as sandbox:
        cluster = sandbox.cluster(LOG__LEVEL="warn")
        new_nodes = start_first_node(cluster)
        root = catalog.root_client(cluster)
        if options.queues:
            catalog.populate_catalog(cluster, options.queues, [0])
        if options.mib:
            root.expect(201, "PUT", "/v1/queues/large", {})
            batch = {"messages": [{"body": BODY}] * BATCH}
            for _ in range(options.mib):
                root.expect(201, "POST", "/v1/queues/large/messages", batch)
        print(f"\n{'':30}{'':13}{'median':>11}{'p99':>11}{'max':>12}")
        probe = Probe(cluster)
        time.sleep(catalog.IDLE_SECONDS)
        probe.report("single node")
        for node in new_nodes:
            cluster.nodes.append(node)
            node.spawn()
        catalog.wait_for("the new nodes are waiting to join", lambda: all(map(non_member_id, new_nodes)))
        probe.report("while the new nodes start")
        started = time.monotonic()
        for node in new_nodes:
            change = {"kind": "join", "node": non_member_id(node)}
            root.expect(202, "POST", "/v1/cluster/layout/changes", change)
        catalog.wait_for("the new nodes are ready", lambda: all(node.status("/readyz") == 200 for node in new_nodes))
        probe.report("while they join")
        print(f"{options.queues} queues, {options.mib} MiB: joined after "
              f"{time.monotonic() - started:.1f} s")
        time.sleep(catalog.IDLE_SECONDS)
        probe.report("three nodes")
        probe.stopped = True
        probe.join(60)


if __name__ == "__main__":
    main()
