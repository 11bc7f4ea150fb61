#!/usr/bin/env python3
"""Measures how a node that works alone takes in two more: the time, and what clients notice.

    tests/bench/joining.py path/to/tertulia [--queues N] [--mib N]

The node has --queues queues, and one queue with --mib MiB of messages. Both new nodes are ordered to join at
once, while a client sends and takes a message again and again.
"""

import argparse
import sys
import threading
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import catalog
from harness import NETWORK_ERRORS, Sandbox, exit_on_sigterm

# So much in one request.
BATCH, BODY = 16, "x" * (64 << 10)


def start_first_node(cluster):
    """Starts the first node alone, without seeds. Returns the others, which it removes from `cluster.nodes`."""
    first, *later = cluster.nodes
    cluster.nodes = [first]
    del first.settings["CLUSTER__SEEDS"], first.settings["CLUSTER__BOOTSTRAP_EXPECT"]
    first.start().register("root")
    return later


class Probe(threading.Thread):
    """A client that sends a message and takes it, again and again."""

    def __init__(self, cluster):
        super().__init__(daemon=True)
        self.client, self.over, self.times, self.failed = catalog.root_client(cluster), False, [], 0
        self.client.expect(201, "PUT", "/v1/queues/probe", {})
        self.start()

    def run(self):
        wish, take = {"messages": [{"body": "x"}]}, {"auto_ack": True}
        while not self.over:
            began = time.monotonic()
            try:
                answers = [
                    self.client.request("POST", "/v1/queues/probe/messages", wish).status,
                    self.client.request("POST", "/v1/queues/probe/leases", take).status,
                ]
            except NETWORK_ERRORS:
                answers = [0]
            self.failed += any(status not in (200, 201) for status in answers)
            self.times.append(time.monotonic() - began)
            time.sleep(0.005)

    def tell(self, label):
        """Prints what it met since it was asked last."""
        times, self.times = sorted(self.times), []
        failed, self.failed = self.failed, 0
        median, late = times[len(times) // 2] * 1000, times[len(times) * 99 // 100] * 1000
        print(f"{label:30}{len(times):7} pairs{median:8.1f} ms{late:8.1f} ms"
              f"{times[-1] * 1000:9.1f} ms{failed:5} failed", flush=True)


def no_member(node):
    """The id of a node that says that it is no member; nothing while it says anything else."""
    try:
        response = node.client().request("GET", "/readyz")
    except NETWORK_ERRORS:
        return None
    return response.json["node"] if response.code == "not-a-member" else None


def main():
    parse = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parse.add_argument("binary")
    parse.add_argument("--queues", type=int, default=0)
    parse.add_argument("--mib", type=int, default=0)
    given = parse.parse_args()
    exit_on_sigterm()
    with Sandbox(given.binary) as sandbox:
        cluster = sandbox.cluster(LOG__LEVEL="warn")
        later = start_first_node(cluster)
        root = catalog.root_client(cluster)
        if given.queues:
            catalog.fill(cluster, given.queues, [0])
        if given.mib:
            root.expect(201, "PUT", "/v1/queues/large", {})
            wish = {"messages": [{"body": BODY}] * BATCH}
            for _ in range(given.mib):
                root.expect(201, "POST", "/v1/queues/large/messages", wish)
        print(f"\n{'':30}{'':13}{'median':>11}{'99 %':>11}{'longest':>12}")
        probe = Probe(cluster)
        time.sleep(catalog.IDLE_SECONDS)
        probe.tell("alone")
        for node in later:
            cluster.nodes.append(node)
            node.spawn()
        catalog.until("no member", lambda: all(map(no_member, later)))
        probe.tell("while the others start")
        began = time.monotonic()
        for node in later:
            order = {"kind": "join", "node": no_member(node)}
            root.expect(202, "POST", "/v1/cluster/layout/changes", order)
        catalog.until("members", lambda: all(node.status("/readyz") == 200 for node in later))
        probe.tell("while they join")
        print(f"{given.queues} queues, {given.mib} MiB: members after "
              f"{time.monotonic() - began:.1f} s")
        time.sleep(catalog.IDLE_SECONDS)
        probe.tell("as three")
        probe.over = True
        probe.join(60)


if __name__ == "__main__":
    main()
