#!/usr/bin/env python3
"""Measures how a node that works alone takes in two more: the time, and what clients notice.

    tests/joining.py path/to/tertulia [--queues N] [--mib N]

The node has --queues queues, and one queue with --mib MiB of messages. Both new nodes are ordered to join at
once, while a client sends and takes a message again and again. Ports: as catalog.py.
"""

import argparse
import http.client
import json
import os
import threading
import time

import catalog

# So much in one request.
BATCH, BODY = 16, "x" * (64 << 10)


class Grown(catalog.Cluster):
    """A cluster that begins with one node, which is told of no other."""

    def __init__(self, binary):
        super().__init__(binary)
        self.later = self.nodes[1:]
        del self.nodes[1:]
        for name in ("SEEDS", "BOOTSTRAP_EXPECT"):
            del self.nodes[0].env[f"TERTULIA_CLUSTER__{name}"]


class Probe(threading.Thread):
    """A client that sends a message and takes it, again and again."""

    def __init__(self, cluster):
        super().__init__(daemon=True)
        self.client, self.over, self.times, self.failed = cluster.root(), False, [], 0
        self.client.call("PUT", "/v1/queues/probe", {}, 201)
        self.start()

    def run(self):
        wish, take = {"messages": [{"body": "x"}]}, {"auto_ack": True}
        while not self.over:
            began = time.monotonic()
            try:
                answers = [
                    self.client.call("POST", "/v1/queues/probe/messages", wish)[0],
                    self.client.call("POST", "/v1/queues/probe/leases", take)[0],
                ]
            except (OSError, http.client.HTTPException):
                self.client.http.close()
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
        text = catalog.Client(node).call("GET", "/readyz")[1]
    except (OSError, http.client.HTTPException):
        return None
    told = json.loads(text)
    return told.get("node") if told.get("code") == "not-a-member" else None


def main():
    parse = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parse.add_argument("binary")
    parse.add_argument("--queues", type=int, default=0)
    parse.add_argument("--mib", type=int, default=0)
    given = parse.parse_args()
    with Grown(os.path.realpath(given.binary)) as cluster:
        root = cluster.root()
        if given.queues:
            catalog.fill(cluster, given.queues, [0])
        if given.mib:
            root.call("PUT", "/v1/queues/large", {}, 201)
            wish = {"messages": [{"body": BODY}] * BATCH}
            for _ in range(given.mib):
                root.call("POST", "/v1/queues/large/messages", wish, 201)
        print(f"\n{'':30}{'':13}{'median':>11}{'99 %':>11}{'longest':>12}")
        probe = Probe(cluster)
        time.sleep(catalog.IDLE_SECONDS)
        probe.tell("alone")
        for node in cluster.later:
            cluster.nodes.append(node)
            os.makedirs(node.folder, exist_ok=True)
            node.start()
        catalog.until("no member", lambda: all(map(no_member, cluster.later)))
        probe.tell("while the others start")
        began = time.monotonic()
        for node in cluster.later:
            order = {"kind": "join", "node": no_member(node)}
            root.call("POST", "/v1/cluster/layout/changes", order, 202)
        catalog.until("members", lambda: all(node.is_ready() for node in cluster.later))
        probe.tell("while they join")
        print(f"{given.queues} queues, {given.mib} MiB: members after "
              f"{time.monotonic() - began:.1f} s")
        time.sleep(catalog.IDLE_SECONDS)
        probe.tell("as three")
        probe.over = True
        probe.join(60)


main()
