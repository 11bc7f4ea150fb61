"""What all measurements share: a cluster with a deadline, cost counters, and the results file."""

import contextlib
import json
import signal
import statistics
import sys
import time

from harness import MIB, NETWORK_ERRORS, Sandbox
from harness.load import memory_limit_wrapper

SETTINGS = {"LOG__LEVEL": "warn", "SEND_THROTTLE__CPU_PERCENT": 100}
FAILURES = (AssertionError, *NETWORK_ERRORS)


class DeadlineExceeded(Exception):
    pass


class Run:
    """One cluster and its results. `labels` are part of every result."""

    def __init__(self, options, **labels):
        self.options, self.labels, self.nodes, self.sandbox = options, labels, [], None
        self._started, self._has_failed = time.monotonic(), False

    def execute(self, measure, **sandbox_options):
        """Calls `measure(self)`, and returns whether it succeeded. A failure is recorded like a result."""
        with Sandbox(self.options.binary, **sandbox_options) as self.sandbox:
            signal.signal(signal.SIGALRM, self._abort)
            signal.alarm(self.options.deadline_seconds)
            try:
                measure(self)
            except (DeadlineExceeded, *FAILURES) as error:
                self.record_failure(error)
            finally:
                signal.alarm(0)
        return not self._has_failed

    def _abort(self, *_):
        # Without the nodes, the client threads end too.
        for node in self.nodes:
            if node.process:
                node.process.kill()
        raise DeadlineExceeded("increase --deadline-seconds, or use a smaller size")

    def record(self, **values):
        """Prints a result and appends it to the results file."""
        values = self.labels | values | {"at_seconds": time.monotonic() - self._started}
        values = {name: round(value, 3) if isinstance(value, float) else value for name, value in values.items()}
        print(self.options.command, *(f"{name}={value}" for name, value in values.items()), flush=True)
        context = {"command": self.options.command, "binary": str(self.sandbox.binary), "nodes": len(self.nodes)}
        self.options.results.parent.mkdir(parents=True, exist_ok=True)
        with self.options.results.open("a") as file:
            print(json.dumps(context | values), file=file)

    def record_failure(self, error):
        self._has_failed = True
        self.record(error=repr(error))
        for name, log in list(self.sandbox.logs().items())[:3]:
            print(f"End of the log of {name}:", *log.splitlines()[-5:], sep="\n", file=sys.stderr)

    def create_cluster(self, size, **settings):
        cluster = self.sandbox.cluster(
            size, **SETTINGS | settings | dict(it.split("=", 1) for it in self.options.setting)
        )
        self.nodes = cluster.nodes
        return cluster

    def start_nodes(self, nodes=None):
        limit_mib = self.options.memory_limit_mib
        for node in nodes or self.nodes:
            node.spawn(wrapper=memory_limit_wrapper(limit_mib * MIB) if limit_mib else ())
        for node in nodes or self.nodes:
            node.wait_until_ready(self.options.deadline_seconds, 0.05)

    def start(self):
        """Starts the nodes of a new cluster, and returns a client of its administrator."""
        self.start_nodes()
        return self.nodes[0].register("alice", keep_alive=True, retry_interval=0.1)

    def replicas_first(self, source):
        """Returns the dispatcher of `source`, its other replicas, and then the remaining nodes."""

        def get(node, path):
            return node.client("alice", retry_interval=0.1).expect(200, "GET", path)

        by_id = {get(node, "/v1/cluster")["node"]: node for node in self.nodes}
        return [by_id.pop(it["node"]) for it in get(self.nodes[0], source)["stats"]["replicas"]] + list(by_id.values())

    def memory_mib(self, field="VmRSS"):
        return max(node.memory(field) for node in self.nodes) // MIB

    def cpu_seconds(self):
        return sum(node.cpu_seconds() for node in self.nodes)

    def cpu_cost(self, work):
        before = self.cpu_seconds()
        work()
        return self.cpu_seconds() - before

    def metric(self, name):
        return sum(node.metric_sum(name) for node in self.nodes)

    def observe(self, seconds):
        """Returns the cores in use and the calls between nodes per second."""
        started, calls = time.monotonic(), self.metric("tertulia_peer_calls_total")
        cores = self.cpu_cost(lambda: time.sleep(seconds)) / seconds
        elapsed = time.monotonic() - started
        return cores, (self.metric("tertulia_peer_calls_total") - calls) / elapsed

    def empty_receive_cost(self, node, source, body):
        """Measures receives that return nothing, after up to a minute for checkpoints, compaction and repair to end."""
        rounds, count = 5, 40
        for _ in range(60):
            if (idle_cores := self.cpu_cost(lambda: time.sleep(1))) < 0.01 * len(self.nodes):
                break
        with contextlib.closing(node.client("alice", retry_interval=0.05).connect()) as client:

            def receive(count):
                for _ in range(count):
                    assert not client.expect(200, "POST", f"{source}/leases", body)["messages"], (
                        "the receive was not empty"
                    )

            receive(5)
            before = self.metric("tertulia_peer_bytes_total")
            seconds = statistics.median(self.cpu_cost(lambda: receive(count)) for _ in range(rounds))
            peer_bytes = self.metric("tertulia_peer_bytes_total") - before
        return {
            "empty_receive_us": round(seconds * 1e6 / count),
            "empty_receive_bytes": round(peer_bytes / rounds / count),
            "idle_cores": idle_cores,
        }


def paced(count, interval):
    """Yields `range(count)`, one number per interval. It catches up after a delay."""
    started = time.monotonic()
    for number in range(count):
        time.sleep(max(0, started + number * interval - time.monotonic()))
        yield number


def percentiles(seconds):
    seconds = sorted(seconds)
    return {f"p{percent}_ms": 1000 * seconds[len(seconds) * percent // 100] for percent in (50, 99)}
