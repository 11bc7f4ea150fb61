#!/usr/bin/env python3
"""Runs three nodes under full load, and reports every alarm that they raise.

    tests/bench/false_alarms.py path/to/tertulia [--seconds N] [--grow [SECONDS]] [--queues N] [--port N]

An alarm is a problem in a node's cluster status or /readyz, a pending or firing rule from docker/alerts.yml, a warning
or error in a log, a failed request, or a lost message. Exits with 1 if there is any, other than those that describe a
layout change in progress. Requires `prometheus`.
"""

import argparse
import collections
import json
import math
import re
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import costs
from harness import MIB, NETWORK_ERRORS, Sandbox, exit_on_sigterm, wait_for_value
from harness.prometheus import Prometheus
from harness.sandbox import PORTS

SAMPLE_SECONDS, PROGRESS_SECONDS, SCRAPE_SECONDS = 2, 60, 5
# The end of a layout change takes a round of gossip, a scrape and a rule evaluation to show everywhere.
SETTLE_SECONDS = 3 * SCRAPE_SECONDS
IN_FLIGHT = 128
# Bounds disk and memory usage in case the consumers fall behind.
BACKLOG_BYTES_MAX = 1024 * MIB
LOG_SETTINGS = {"LOG__LEVEL": "warn", "LOG__FORMAT": "json"}
COUNTERS = ["tertulia_peer_stalls_total", "tertulia_failovers_total", "tertulia_peer_disconnects_total"]
# These match the alarms that describe a join. {names} and {ports} stand for the new nodes.
JOIN_ALARMS = [
    r"status: .* is still copying its replicas",
    r"status: \w+ \(\S+:({ports})\) (is not a member|may be behind)",
    r"^({names}) (starting: |log: WARN waiting to join the cluster)",
    r"^alert: TertuliaRebalanceSlow pending",
    r"^alert: TertuliaNodeDown pending localhost:({ports})$",
]


class Monitor:
    """Watches one node. It reuses a connection and reads only new log lines, to leave the CPU to the load."""

    def __init__(self, node):
        self.node, self.client = node, node.client("alice", keep_alive=True, timeout=10)
        self.log = node.sandbox.cleanup.enter_context(open(node.sandbox.directory / f"{node.name}.log", "rb"))
        self.was_ready, self.partial_line = False, b""

    def problems(self, path):
        try:
            response = self.client.request("GET", path)
        except NETWORK_ERRORS as error:
            return [repr(error)]
        if response.status != 200:
            return [f"{response.status} {(response.json or {}).get('detail')}"]
        return response.json.get("problems") or []

    def log_alarms(self):
        *lines, self.partial_line = (self.partial_line + self.log.read()).split(b"\n")
        for line in lines:
            if line.startswith(b"{"):
                entry = json.loads(line)
                if entry["target"] != "audit":
                    yield f"log: {entry['level']} {entry.get('message')}", line.decode()
            elif b"panicked" in line:
                yield "log: panicked", line.decode()

    def alarms(self):
        """Returns the current alarms, each as a summary and optional details."""
        assert self.node.process.poll() is None, f"{self.node.name} exited:\n{self.node.log()[-2000:]}"
        readiness = self.problems("/readyz")
        self.was_ready |= not readiness
        if self.was_ready:
            found = [f"readyz: {it}" for it in readiness] + [f"status: {it}" for it in self.problems("/v1/cluster")]
        else:
            found = [f"starting: {it}" for it in readiness]
        found = [(text, "") for text in found] + list(self.log_alarms())
        return [(f"{self.node.name} {text}", details) for text, details in found]


class Run:
    """A cluster, its monitors, and the alarms so far."""

    def __init__(self, sandbox):
        self.sandbox, self.cluster = sandbox, sandbox.cluster(**LOG_SETTINGS).start()
        nodes = self.cluster.nodes
        nodes[0].register("alice")
        self.prometheus = Prometheus(sandbox, nodes, SCRAPE_SECONDS)
        wait_for_value("scrape targets up", self.prometheus.nodes_up, len(nodes), timeout=60, interval=1)
        self.monitors = [Monitor(node) for node in nodes]
        wait_for_value("alarms before the load", self.current_alarms, [], interval=1)
        self.started, self.counters_before = time.monotonic(), self.counters()
        self.counts, self.active = collections.Counter(), set()
        self.new_nodes, self.joined_at = [], math.inf

    def elapsed(self):
        return time.monotonic() - self.started

    def print(self, text):
        print(f"{time.strftime('%H:%M:%S')} {self.elapsed():5.0f} s  {text}", flush=True)

    def counters(self):
        metrics = [it.node.metrics() for it in self.monitors if it.was_ready]
        return {name: sum(it.get(name, 0) for it in metrics) for name in COUNTERS}

    def current_alarms(self):
        alerts = [(it["labels"], it["state"]) for it in self.prometheus.get("alerts")["alerts"]]
        found = [(f"alert: {labels['alertname']} {state} {labels.get('instance', '')}", "") for labels, state in alerts]
        return found + [alarm for monitor in self.monitors for alarm in monitor.alarms()]

    def describes_join(self, text):
        if not self.new_nodes or self.elapsed() > self.joined_at + SETTLE_SECONDS:
            return False
        names, ports = "|".join(it.name for it in self.new_nodes), "|".join(str(it.port) for it in self.new_nodes)
        return any(re.search(pattern.format(names=names, ports=ports), text) for pattern in JOIN_ALARMS)

    def record(self, alarms):
        """Counts the alarms, and prints those that were not in the previous sample."""
        previous, self.active = self.active, set()
        for text, details in alarms:
            kind = "expected" if self.describes_join(text) else "ALARM"
            # An alarm is still the same one when its lag or progress changes.
            key = kind, re.sub(r"\b\d+(?= (s|of|remaining)\b)", "N", text)
            if key not in previous and key not in self.active:
                self.print(f"{kind} {text} {details}")
            self.active.add(key)
            self.counts[key] += 1

    def grow(self):
        self.print("adding two nodes")
        for contact in self.cluster.nodes[:2]:
            node = self.sandbox.node(SECRET=self.cluster.settings["SECRET"], **LOG_SETTINGS)
            node.tokens = self.cluster.tokens
            self.new_nodes.append(node.spawn(["--join", f"127.0.0.1:{contact.peer_port}"]))
            self.monitors.append(Monitor(node))
        self.prometheus.set_targets([it.node for it in self.monitors])

    def check_growth(self):
        if self.new_nodes and self.joined_at == math.inf and all(it.was_ready for it in self.monitors):
            response = self.monitors[0].client.request("GET", "/v1/cluster/layout")
            if response.status == 200 and not response.json.get("change"):
                self.joined_at = self.elapsed()
                self.print(f"the layout has {len(response.json['members'])} members")

    def print_progress(self, queues):
        # Each log ends with the latest progress line of `tertulia bench`.
        lines = [re.findall(r"sent (\d+)/s.*backlog (\d+)", self.sandbox.log(queue)[-8000:]) for queue in queues]
        rate = sum(int(sent) for it in lines for sent, _ in it[-PROGRESS_SECONDS:]) / PROGRESS_SECONDS
        backlog = sum(int(it[-1][1]) for it in lines if it)
        self.print(f"{rate:.0f} sent/s, backlog {backlog}, {self.resources()}, {self.alarm_count()} alarms")

    def resources(self):
        nodes = [it.node for it in self.monitors if it.was_ready]
        memory = "/".join(str(node.memory() // MIB) for node in nodes)
        store = "/".join(str(node.store_bytes() // MIB) for node in nodes)
        growth = [f"{name} +{value - self.counters_before[name]:.0f}" for name, value in self.counters().items()]
        return f"RSS {memory} MiB, store {store} MiB, {', '.join(growth)}"

    def alarm_count(self):
        return sum(count for (kind, _), count in self.counts.items() if kind == "ALARM")


def start_load(run, queues, seconds):
    """Starts one `tertulia bench` for each queue, and returns the processes."""
    for queue in queues:
        run.cluster.nodes[0].admin.expect(
            201, "PUT", f"/v1/queues/{queue}", {"max_bytes": BACKLOG_BYTES_MAX // len(queues)}
        )
    flags = f"--in-flight {IN_FLIGHT // len(queues)} --consumers 3 --progress"
    return [run.sandbox.spawn(queue, *costs.bench_command(run.cluster, flags, seconds, queue)) for queue in queues]


def check_load(run, queue, process):
    """Prints the result of a `tertulia bench` that has exited, and yields its alarms."""
    log = run.sandbox.log(queue)
    if process.returncode != 0:
        yield f"{queue}: tertulia bench exited with {process.returncode}", log[-2000:]
    if start := re.search(r"^\{", log, re.MULTILINE):
        report, _ = json.JSONDecoder().raw_decode(log, start.start())
        fields = ["sent", "sends_per_second", "send_p99_ms", "send_max_ms", "lost", "duplicates", "retries"]
        run.print(f"{queue}: " + ", ".join(f"{name} {report[name]}" for name in fields))
        yield from ((f"{queue}: {count} failed with {error}", "") for error, count in report["errors"].items())


def measure(run, options):
    queues = [f"load-{number}" for number in range(options.queues)]
    processes, next_progress = start_load(run, queues, options.seconds), PROGRESS_SECONDS
    while any(process.poll() is None for process in processes):
        if options.grow and not run.new_nodes and run.elapsed() >= options.seconds - options.grow:
            run.grow()
        run.record(run.current_alarms())
        run.check_growth()
        if run.elapsed() >= next_progress:
            run.print_progress(queues)
            next_progress += PROGRESS_SECONDS
        time.sleep(SAMPLE_SECONDS - run.elapsed() % SAMPLE_SECONDS)
    run.record([alarm for queue, process in zip(queues, processes) for alarm in check_load(run, queue, process)])
    if options.grow and run.joined_at + SETTLE_SECONDS > options.seconds:
        run.record([(f"the cluster did not have five members {SETTLE_SECONDS} s before the load ended", "")])
    run.print(run.resources())


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary")
    parser.add_argument("--seconds", type=int, default=3600, help="the duration of the load (default: 3600)")
    parser.add_argument(
        "--grow",
        type=int,
        nargs="?",
        const=300,
        metavar="SECONDS",
        help="add two nodes this long before the end (300 if no value is given)",
    )
    parser.add_argument(
        "--queues", type=int, default=4, help=f"queues that share the {IN_FLIGHT} concurrent sends (default: 4)"
    )
    parser.add_argument("--port", type=int, help="the first of 100 ports to use (default: any free range)")
    options = parser.parse_args()
    exit_on_sigterm()
    with Sandbox(options.binary, range(options.port, options.port + 100) if options.port else PORTS) as sandbox:
        run = Run(sandbox)
        try:
            measure(run, options)
        finally:
            print("\nSamples or log lines for each alarm:")
            for (kind, text), count in sorted(run.counts.items()):
                print(f"{count:6} {kind} {text}")
            print(f"{run.alarm_count()} alarms in {run.elapsed():.0f} s", flush=True)
    sys.exit(1 if run.alarm_count() else 0)


if __name__ == "__main__":
    main()
