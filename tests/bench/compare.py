#!/usr/bin/env python3
"""Compares Tertulia with RabbitMQ's quorum queues and with NATS JetStream on this machine.

    tests/bench/compare.py [NAME=]BINARY [[NAME=]BINARY ...] [--parts NAME,NAME] [--workloads NAME,NAME] [--rounds N]

The parts are `throughput`, `failover` and `scaling`. Each writes its results as JSON, Markdown tables and an SVG chart.
The run fails if a confirmed message is lost. docs/design/performance.md describes the method.

Requires Linux, Cargo, OpenSSL 3, micromamba unless --rabbitmq is given, and Debian unless --nats is given.
Counting fsyncs and context switches requires perf with access to tracepoints, which usually means root.
"""

import argparse
import contextlib
import functools
import itertools
import json
import os
import platform
import signal
import subprocess
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from comparison import nats, report, workloads
from comparison.brokers import ERLANG_FLAGS, RABBITMQ_SETTINGS, RabbitMQ, RabbitMQWithTls, Tertulia, wait_until_idle
from comparison.counters import Counters
from harness import ROOT, Sandbox, exit_on_sigterm

HERE, TOOLS = Path(__file__).resolve().parent, ROOT / "target/bench"
RABBITMQ_PACKAGE = "rabbitmq-server=4.2"
PYTHON_PACKAGES = ["aio-pika==10.2.1", "aiohttp==3.14.5", "nats-py==2.17.0"]
PEERS = {"rabbitmq": report.RABBITMQ, "rabbitmq-tls": report.RABBITMQ_TLS, "nats": report.NATS}
PEER_CLASSES = {report.RABBITMQ: RabbitMQ, report.RABBITMQ_TLS: RabbitMQWithTls, report.NATS: nats.Nats}
FAULTS = {"kill": signal.SIGKILL, "freeze": signal.SIGSTOP}
FAULT_DELAY_SECONDS = 0.5
QUEUE_NAMES = (f"q{n}" for n in itertools.count())


def install_tools(options):
    """Builds or installs whatever the options do not point to."""

    def run(*command):
        subprocess.run(command, check=True, stdout=sys.stderr)

    if not options.load:
        run(
            "cargo",
            "build",
            "--release",
            "--locked",
            "--manifest-path",
            HERE / "load/Cargo.toml",
            "--target-dir",
            TOOLS / "load",
        )
        options.load = TOOLS / "load/release/load"

    if not options.rabbitmq and {"rabbitmq", "rabbitmq-tls"} & set(options.peers):
        options.rabbitmq = TOOLS / "rabbitmq"
        if not (options.rabbitmq / "bin/rabbitmq-server").exists():
            run("micromamba", "create", "-y", "-p", options.rabbitmq, "-c", "conda-forge", RABBITMQ_PACKAGE)

    if not options.nats and "nats" in options.peers:
        options.nats = nats.install(TOOLS / "nats")

    needs_python = "failover" in options.parts or ("throughput" in options.parts and "python" in options.workloads)
    if not options.python and needs_python:
        options.python = TOOLS / "venv/bin/python"
        if not options.python.exists():
            run(sys.executable, "-m", "venv", TOOLS / "venv")
        run(options.python, "-m", "pip", "install", "-q", *PYTHON_PACKAGES)


def broker_names(options, peers):
    """Returns the names of the Tertulia builds, and of those `peers` that the options select."""
    return [*options.binaries, *(PEERS[peer] for peer in peers if peer in options.peers)]


@contextlib.contextmanager
def running(name, size, options, results):
    """Runs a cluster of the broker with this name, and records its version."""
    kind = PEER_CLASSES.get(name, Tertulia)
    # A sandbox needs its binary only for Tertulia's nodes.
    with Sandbox(options.binaries.get(name, "")) as sandbox:
        broker = kind(sandbox, size, options)
        results["brokers"][name] = broker.version
        yield broker


@contextlib.contextmanager
def running_all(size, options, results, peers):
    """Runs a cluster of every broker, so that their measurements can alternate."""
    with contextlib.ExitStack() as clusters:
        yield {
            name: clusters.enter_context(running(name, size, options, results)) for name in broker_names(options, peers)
        }


def repeated(flag, values):
    return [argument for value in values for argument in (flag, str(value))]


def read_until(stream, marker, lines):
    """Reads up to the line `marker` or the end of the stream, and appends other lines to `lines`."""
    lines.extend(itertools.takewhile(lambda line: line != f"{marker}\n", stream))


def run_load(broker, flags, endpoints, options, queue=None, fault=None, thaw=None, seconds=None, with_counters=False):
    """Runs the load generator on a new queue and returns its report.

    `fault` is called during the measurement, and `thaw` after it.
    """
    queue = queue or next(QUEUE_NAMES)
    # Without -P, our `nats.py` next to the script would hide the library.
    program = [options.python, "-P", HERE / "comparison/python_load.py"] if "--library" in flags else [options.load]
    command = [
        *program,
        *flags,
        "--queue",
        queue,
        "--warm-up",
        str(options.warm_up),
        "--seconds",
        str(seconds or options.seconds),
        *repeated("--endpoint", endpoints),
        *repeated("--pid", [] if fault else broker.pids),
        *["--drain"] * options.drain,
    ]
    env = broker.env | {"PYTHONPATH": str(ROOT / "src/sdk/python")}
    with (
        Counters(broker.pids if with_counters else []) as counters,
        subprocess.Popen(command, env=env, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process,
    ):
        errors = []
        try:
            read_until(process.stderr, "measuring", errors)
            counters.start()
            if fault:
                time.sleep(FAULT_DELAY_SECONDS)
                fault()
            read_until(process.stderr, "measured", errors)
            counters.stop()
            if thaw:
                thaw()
            output, last_errors = process.communicate()
        finally:
            process.kill()
        if process.returncode != 0:
            sys.exit(f"{' '.join(map(str, command))} failed:\n{''.join(errors)}{last_errors}{output}")
        run = json.loads(output)
        return run | counters.per_message(run["messages_per_second"]) | {"queue": queue}


def record(results, row, name, run):
    results["runs"].setdefault(row, {}).setdefault(name, []).append(run)
    print(f"{row}, {name}: {run['messages_per_second']:,.0f}/s", run["errors"] or "", file=sys.stderr, flush=True)


def throughput(options, results):
    """Starts each cluster once. While one is measured, the others are idle."""
    with running_all(3, options, results, PEERS) as brokers:
        for round_number in range(options.rounds):
            runs, order = {}, list(brokers.items())[:: -1 if round_number % 2 else 1]
            for key, (name, broker) in itertools.product(options.workloads, order):
                workload = workloads.WORKLOADS[key]
                flags = broker.flags(workload)
                if not flags:
                    continue

                seconds = options.sustained_seconds if workload.is_sustained else options.seconds
                if (name, seconds, *flags) not in runs:
                    wait_until_idle(brokers.values())
                    endpoints = broker.endpoints if workload.has_many_queues else broker.fastest_endpoints
                    runs[name, seconds, *flags] = run_load(
                        broker, flags, endpoints, options, seconds=seconds, with_counters=not options.without_counters
                    )
                record(results, key, name, runs[name, seconds, *flags])
            yield
        # A binary that is instrumented for profiling writes its profile only if it exits cleanly.
        for name in options.binaries:
            for node in brokers[name].cluster.nodes:
                node.stop(timeout=60)


def measure_healthy_nodes(broker, fault, options):
    """Runs the load generator on the nodes that survive."""
    queue = next(QUEUE_NAMES)
    victim, flags = broker.prepare_failover(queue, has_default_lease=False)
    healthy = [endpoint for n, endpoint in enumerate(broker.endpoints) if n != victim]

    wait_until_idle([broker])
    flags = broker.flags(workloads.FAILOVER) + flags
    return run_load(broker, flags, healthy, options, queue, lambda: os.kill(broker.pids[victim], FAULTS[fault]))


def measure_library(broker, fault, options):
    """Runs the broker's Python library, which starts on the node that fails."""
    queue = next(QUEUE_NAMES)
    victim, _ = broker.prepare_failover(queue, has_default_lease=True)
    endpoints = broker.endpoints[victim:] + broker.endpoints[:victim]
    send_signal = functools.partial(os.kill, broker.pids[victim])

    # A library that has not left the frozen node needs it back, to show that no confirmed message is lost.
    thaw = (lambda: send_signal(signal.SIGCONT)) if fault == "freeze" else None

    wait_until_idle([broker])
    flags = [*broker.flags(workloads.LIBRARY_FAILOVER), "--failover-ceiling", str(options.failover_ceiling)]
    return run_load(broker, flags, endpoints, options, queue, lambda: send_signal(FAULTS[fault]), thaw)


def failover(options, results):
    """Uses a new cluster for each run."""
    for _ in range(options.failover_rounds):
        for fault, name in itertools.product(options.faults, broker_names(options, ["rabbitmq", "nats"])):
            with running(name, 3, options, results) as broker:
                record(results, report.LIBRARY_ROW + fault, name, measure_library(broker, fault, options))

            # The gaps of NATS would only show the timeouts that the load generator sets.
            if name != report.NATS:
                with running(name, 3, options, results) as broker:
                    record(results, fault, name, measure_healthy_nodes(broker, fault, options))
        yield


def scaling(options, results):
    """Starts a cluster of each size for each broker. While one is measured, the others of that size are idle."""
    for size in options.nodes:
        with running_all(int(size), options, results, ["rabbitmq", "nats"]) as brokers:
            for _, (name, broker) in itertools.product(range(options.scaling_rounds), brokers.items()):
                wait_until_idle(brokers.values())
                flags = broker.flags(workloads.scaling(int(size)))
                record(results, size, name, run_load(broker, flags, broker.endpoints, options))
        yield


# Each part yields whenever its results are complete enough to be saved.
PARTS = {part.__name__: part for part in (throughput, failover, scaling)}


def parse_options():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add, path = parser.add_argument, lambda text: Path(text).absolute()

    def add_list(flag, choices):
        def parse(text):
            if unknown := set(text.split(",")) - set(choices):
                raise argparse.ArgumentTypeError(f"unknown: {', '.join(unknown)}")
            return text.split(",")

        add(flag, type=parse, default=list(choices), metavar="LIST", help=f"any of {', '.join(choices)} (default: all)")

    add("binaries", nargs="+", metavar="[NAME=]BINARY", help="Tertulia builds; the charts show the last one")
    add_list("--parts", PARTS)
    add_list("--workloads", workloads.WORKLOADS)
    add_list("--faults", FAULTS)
    add_list("--nodes", ["1", "3", "5", "9"])
    add("--rounds", type=int, default=5, help="runs of each workload (default: 5)")
    add("--failover-rounds", type=int, default=5, help="runs of each fault (default: 5)")
    add(
        "--failover-ceiling",
        type=float,
        default=60,
        metavar="SECONDS",
        help="how long a library has to recover; the peers need up to 400 for a freeze (default: 60)",
    )
    add("--scaling-rounds", type=int, default=5, help="runs for each cluster size (default: 5)")
    add("--seconds", type=float, default=3, help="the duration of a measurement (default: 3)")
    add("--sustained-seconds", type=float, default=60, help="the same for the workload `sustained` (default: 60)")
    add("--warm-up", type=float, default=1, help="the minimum warm-up in seconds (default: 1)")
    add("--drain", action="store_true", help="receive the messages of send-only workloads instead of counting them")
    add(
        "--acks",
        choices=["auto", "combined", "separate"],
        default="auto",
        help="whether receives carry the acknowledgments",
    )
    add("--receive-keys", action="store_true", help="send an Idempotency-Key with each receive")
    add_list("--peers", PEERS)
    add(
        "--without-peers",
        "--without-rabbitmq",
        dest="peers",
        action="store_const",
        const=[],
        help="compare only the Tertulia builds",
    )
    add("--without-counters", action="store_true", help="do not count fsyncs and context switches")
    add("--rabbitmq", type=path, metavar="DIR", help="a conda environment with rabbitmq-server")
    add("--rabbitmq-clients", choices=["leader", "all"], default="leader", help="the nodes that its clients connect to")
    add(
        "--rabbitmq-setting",
        type=lambda text: text.split("=", 1),
        action="append",
        default=[],
        metavar="KEY=VALUE",
        help=f"a line for rabbitmq.conf, in addition to {RABBITMQ_SETTINGS}",
    )
    add("--erlang-flags", default=ERLANG_FLAGS, help="default: %(default)s")
    add("--nats", type=path, metavar="BINARY", help="a nats-server of version 2.14 or newer")
    add("--nats-threads", type=int, metavar="N", help="GOMAXPROCS of each NATS node (default: one per core)")
    add("--load", type=path, metavar="BINARY", help="a build of tests/bench/load")
    add("--python", type=path, metavar="BINARY", help=f"an interpreter that has {', '.join(PYTHON_PACKAGES)}")
    add("--output", type=path, default=TOOLS / "results", metavar="DIR", help="default: target/bench/results")
    add("--report-only", action="store_true", help="format the JSON files in the output directory again")
    options = parser.parse_args()
    named = [argument.rpartition("=") for argument in options.binaries]
    options.binaries = {name or ("Tertulia" if len(named) == 1 else binary): binary for name, _, binary in named}
    return options


def main():
    options = parse_options()
    exit_on_sigterm()
    if not options.report_only:
        install_tools(options)
    options.output.mkdir(parents=True, exist_ok=True)
    for part in options.parts:
        file = options.output / f"{part}.json"
        if not options.report_only:
            started = time.monotonic()
            machine = f"{len(os.sched_getaffinity(0))} cores, {platform.machine()}, Python {platform.python_version()}"
            results = {"machine": machine, "options": vars(options), "brokers": {}, "runs": {}}
            for _ in PARTS[part](options, results):
                file.write_text(json.dumps(results, indent=1, default=str))
            print(f"{part} took {time.monotonic() - started:.0f} s", file=sys.stderr)
        print(report.write(part, json.loads(file.read_text()), options.output), flush=True)


if __name__ == "__main__":
    main()
