#!/usr/bin/env python3
"""Measures the cost of a 1 KiB message on a local three-node cluster. The results are not checked against limits.

    tests/bench/costs.py table BINARY [BINARY ...] [--rounds N] [--loads NAME,NAME] [--generator BINARY]
        Runs each load with `tertulia bench`, alternating between the binaries. Prints medians and ratios to the first binary.
        One binary generates all the load: the first, or --generator.
    tests/bench/costs.py backlog BINARY [BINARY ...] [--rounds N] [--backlog N] [--generator BINARY]
        Fills a queue, then measures its throughput and the restart time of a killed node. Compares the binaries as `table` does.
    tests/bench/costs.py latency BINARY [--seconds N] [--backlog N]
        Measures send latency at 100 messages/s while another queue's backlog is checkpointed, repaired, deleted and compacted.
    tests/bench/costs.py chart BINARY FILE.svg
        Charts the CPU time per message with few and many queues, and with a small and a large backlog.
    tests/bench/costs.py soak BINARY [--minutes N] [--backlog N]
        Runs at 80% of capacity (for an hour by default) while a backlog grows and shrinks. Prints 60 progress lines.

CPU time is the total for the three nodes and excludes the clients. Requires Linux.
"""

import argparse
import contextlib
import itertools
import json
import os
import statistics
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness import MIB, Sandbox, exit_on_sigterm, run_concurrently

MESSAGE_BYTES, QUEUES_PER_USER, CLIENTS = 1024, 10_000, 32
LOADS = {
    "sends": "--no-consume --in-flight 256",
    "end-to-end": "--in-flight 128 --consumers 3",
    "batches": "--no-consume --batch 100 --in-flight 16",
    "16-in-flight": "--no-consume --in-flight 16",
    "one-in-flight": "--no-consume --in-flight 1",
    "100-per-second": "--rate 100 --consumers 1",
}


@contextlib.contextmanager
def running_cluster(binary):
    """Runs three nodes with the user `alice` and her queue `q`."""
    with Sandbox(binary) as sandbox:
        # Use only default settings, because the binaries being compared may have different setting names.
        cluster = sandbox.cluster().start()
        cluster.nodes[0].register("alice").expect(201, "PUT", "/v1/queues/q", {})
        yield cluster
        # A binary that is instrumented for profiling writes its profile only if it exits cleanly.
        for node in cluster.nodes:
            node.stop(timeout=60)


def cpu_seconds(cluster):
    return sum(node.cpu_seconds() for node in cluster.nodes)


def resource_usage(cluster):
    """Returns cumulative counters: total CPU microseconds, total flushes, and KB written per node."""
    flushes = sum(node.metrics()["tertulia_commits_total"] for node in cluster.nodes)
    # Use the block device's counter. The per-process counter charges an entire folio when one of its pages is written.
    device = os.stat(cluster.sandbox.directory).st_dev
    sectors = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()[6]
    return cpu_seconds(cluster) * 1e6, flushes, int(sectors) * 0.512 / 3


def bench_command(cluster, flags, seconds, queue, generator=None):
    """Returns the command line and the environment for `tertulia bench`. `generator` defaults to the nodes' binary."""
    first, endpoints = cluster.nodes[0], [f"--endpoint={node.url}" for node in cluster.nodes]
    binary = Path(generator or first.binary).resolve()
    command = [
        binary,
        "bench",
        *endpoints,
        f"--ca={first.ca_file}",
        f"--queue={queue}",
        "--json",
        f"--size={MESSAGE_BYTES}",
        f"--seconds={seconds}",
        *flags.split(),
    ]
    return command, {"TERTULIA_BENCH_TOKEN": cluster.tokens["alice"], "LLVM_PROFILE_FILE": os.devnull}


def run_bench(cluster, flags, seconds, queue="q", generator=None):
    command, env = bench_command(cluster, flags, seconds, queue, generator)
    return json.loads(subprocess.run(command, env=env, stdout=subprocess.PIPE, check=True).stdout)


def for_each(cluster, work, items, clients=CLIENTS):
    """Runs `work(call, item)` for every item, using `clients` connections spread evenly across the nodes."""
    items, lock = iter(items), threading.Lock()

    def next_item():
        with lock:
            return next(items, None)

    def run_client(n):
        node = cluster.nodes[n % len(cluster.nodes)]
        with contextlib.closing(node.client(keep_alive=True, retry_interval=0.1)) as client:

            def call(method, path, body, user="alice"):
                headers = {"authorization": node.authorization(user)}
                return client.expect(range(200, 300), method, f"/v1/queues/{path}", body, headers)

            for item in iter(next_item, None):
                work(call, item)

    run_concurrently(clients, run_client)


def consume(call, queue, count, wait_seconds=5, **options):
    leased = call("POST", f"{queue}/leases", {"max_messages": count, "wait_seconds": wait_seconds}, **options)[
        "messages"
    ]
    if leased:
        call("POST", f"{queue}/settlements", {"ack": [message["receipt"] for message in leased]}, **options)
    return len(leased)


def measure(binary, generator, flags, seconds):
    with running_cluster(binary) as cluster:
        run_bench(cluster, flags, 1, generator=generator)
        before = resource_usage(cluster)
        report = run_bench(cluster, flags, seconds, generator=generator)
        cpu, flushes, written = ((end - start) / report["sent"] for end, start in zip(resource_usage(cluster), before))
    return {
        "CPU µs": cpu,
        "flushes": flushes,
        "KB/node": written,
        "sent/s": report["sends_per_second"],
        "p50 ms": report["send_p50_ms"],
        "p99 ms": report["send_p99_ms"],
    }


def compare(label, options, measure_binary):
    """Calls `measure_binary(binary)` in alternation, and prints the median of each value that it returns."""
    # Every second round runs in reverse, so that no binary always follows the same one.
    steps = itertools.islice(itertools.cycle([1, -1]), options.rounds)
    rounds = [[measure_binary(binary) for binary in options.binaries[::step]][::step] for step in steps]
    medians = [{name: statistics.median(run[name] for run in runs) for name in runs[0]} for runs in zip(*rounds)]
    for binary, results in zip(options.binaries, medians):

        def ratio(name):
            return f" ({results[name] / medians[0][name]:.2f})" if results is not medians[0] else ""

        print(
            f"{label:<15} {binary}: "
            + ", ".join(f"{value:.4g} {name}{ratio(name)}" for name, value in results.items()),
            flush=True,
        )


def table(options):
    generator = options.generator or options.binaries[0]
    for load in options.loads.split(","):
        compare(load, options, lambda binary: measure(binary, generator, LOADS[load], options.seconds))


def measure_throughput(cluster, generator):
    """Sends to `q`, then consumes as many messages, so that the backlog keeps its size."""
    single, batched = (run_bench(cluster, LOADS[load], 1, generator=generator) for load in ("sends", "batches"))
    batches, counts, started = (single["sent"] + batched["sent"]) // 100, [], time.monotonic()
    # `tertulia bench` does not acknowledge messages from earlier runs.
    for_each(cluster, lambda call, _: counts.append(consume(call, "q", 100)), range(batches), clients=6)
    return {
        "sent/s": single["sends_per_second"],
        "sent/s in batches": batched["sends_per_second"],
        "consumed/s": sum(counts) / (time.monotonic() - started),
    }


def measure_restart(node):
    node.kill()
    started = time.monotonic()
    node.spawn().wait_until_ready(interval=0.005)
    ready = time.monotonic()
    assert node.client("alice").expect(200, "POST", "/v1/queues/q/leases", {"wait_seconds": 20, "auto_ack": True})[
        "messages"
    ]
    return {
        "ms until ready": (ready - started) * 1000,
        "ms until the first delivery": (time.monotonic() - started) * 1000,
    }


def backlog(options):
    generator = options.generator or options.binaries[0]
    batch = {"messages": [{"body": "x" * MESSAGE_BYTES}] * 100}
    with contextlib.ExitStack() as stack:
        clusters = {binary: stack.enter_context(running_cluster(binary)) for binary in options.binaries}
        for cluster in clusters.values():
            for_each(
                cluster, lambda call, _: call("POST", "q/messages", batch), range(options.backlog // 100), clients=6
            )
        compare("throughput", options, lambda binary: measure_throughput(clusters[binary], generator))
        compare("restart", options, lambda binary: measure_restart(clusters[binary].nodes[0]))


def latency(options):
    with running_cluster(options.binary) as cluster:
        first, _, third = cluster.nodes

        def probe(label, counter=None):
            """The third node's `counter` must increase, which shows that the background work overlapped the probe."""
            before = background_work(third)
            report = run_bench(cluster, LOADS["100-per-second"], options.seconds)
            work = {name: now - before[name] for name, now in background_work(third).items()}
            p50, p99 = report["send_p50_ms"], report["send_p99_ms"]
            print(
                f"{label:<15} p50 {p50:.1f} ms, p99 {p99:.1f} ms ({p99 / p50:.1f}x p50), max {report['send_max_ms']:.0f} ms; "
                + ", ".join(f"{count:,.0f} {name}" for name, count in work.items()),
                flush=True,
            )
            assert not counter or work[counter] > 0, f"no {counter} during the probe: increase --seconds or --backlog"

        def fill(count, queues=("backlog",)):
            for queue in itertools.islice(itertools.cycle(queues), count // 100):
                first.admin.expect(
                    201, "POST", f"/v1/queues/{queue}/messages", {"messages": [{"body": "x" * MESSAGE_BYTES}] * 100}
                )

        first.admin.expect(201, "PUT", "/v1/queues/backlog", {})
        probe("baseline")
        fill(10_000)
        probe("checkpoint", "checkpoints")
        third.stop()
        fill(options.backlog)
        third.start()
        probe("repair", "messages repaired")
        first.admin.expect(204, "DELETE", "/v1/queues/backlog")
        probe("deletion", "segments freed")
        # One fifth of each segment remains in use, so the deletion makes the node compact them.
        for queue in ("deleted", "retained"):
            first.admin.expect(201, "PUT", f"/v1/queues/{queue}", {})
        fill(options.backlog * 2, ["retained"] + ["deleted"] * 4)
        first.admin.expect(204, "DELETE", "/v1/queues/deleted")
        probe("compaction", "segments freed")
        # With this interval, the node scrubs the retained messages almost continuously, at the default rate.
        third.stop()
        third.settings["STORE__SCRUB_INTERVAL_SECONDS"] = 1
        third.start()
        started = time.time()
        probe("scrub")
        last_pass = third.metrics()["tertulia_scrub_last_pass_timestamp_seconds"]
        assert last_pass > started, "no scrub finished during the probe: increase --seconds or reduce --backlog"


def background_work(node):
    """Returns counters of a node's background work. Only the differences between two samples are meaningful."""
    metrics = node.metrics()
    # Older binaries export this metric under the second name.
    names = ("tertulia_checkpoint_duration_seconds_count", "tertulia_checkpoint_seconds_count")
    return {
        "checkpoints": sum(metrics.get(name, 0) for name in names),
        "messages repaired": metrics.get("tertulia_messages_repaired_total", 0),
        "segments freed": -metrics.get("tertulia_journal_segments", 0),
    }


def round_trip_cost(cluster, queues, count=8_000):
    """Returns the CPU microseconds to send, receive and ack one unbatched message, cycling through `queues`."""

    def round_trip(call, target):
        queue, user = target
        call("POST", f"{queue}/messages", {"messages": [{"body": "x" * MESSAGE_BYTES}]}, user=user)
        consume(call, queue, 1, user=user)

    targets = itertools.cycle(queues)
    for_each(cluster, round_trip, itertools.islice(targets, count // 4))
    before = cpu_seconds(cluster)
    for_each(cluster, round_trip, itertools.islice(targets, count))
    return (cpu_seconds(cluster) - before) * 1e6 / count


def chart(options):
    bars = []

    def add_bar(label, cost):
        print(f"{label}: {cost:.0f} µs", flush=True)
        bars.append((label, cost))

    with running_cluster(options.binary) as cluster:
        one = [("q", "alice")]
        add_bar("1 queue", round_trip_cost(cluster, one))
        owners = [f"owner{n}" for n in range(100_000 // QUEUES_PER_USER)]
        for owner in owners:
            cluster.nodes[0].register(owner)
        queues = [(f"q{n}", owners[n // QUEUES_PER_USER]) for n in range(100_000)]
        for created, count in ((0, 1_000), (1_000, 100_000)):
            for_each(cluster, lambda call, target: call("PUT", target[0], {}, user=target[1]), queues[created:count])
            add_bar(f"{count:,} queues, one in use", round_trip_cost(cluster, one))
            add_bar(f"{count:,} queues, round-robin", round_trip_cost(cluster, queues[:count]))
    with running_cluster(options.binary) as cluster:
        batch = {"messages": [{"body": "x" * MESSAGE_BYTES}] * 100}
        for sent, count in ((0, 1_000), (1_000, 1_000_000)):
            for_each(cluster, lambda call, _: call("POST", "q/messages", batch), range((count - sent) // 100), 8)
            add_bar(f"{count:,} messages waiting", round_trip_cost(cluster, [("q", "alice")]))
    scale = 400 / max(cost for _, cost in bars)
    rows = "".join(
        f'<text x="210" y="{64 + 28 * n}" text-anchor="end">{label}</text>'
        f'<rect x="220" y="{50 + 28 * n}" width="{cost * scale:.0f}" height="18" fill="#3b6ea5"/>'
        f'<text x="{228 + cost * scale:.0f}" y="{64 + 28 * n}">{cost:,.0f} µs</text>\n'
        for n, (label, cost) in enumerate(bars)
    )
    options.file.write_text(
        f'<svg xmlns="http://www.w3.org/2000/svg" width="710" height="{60 + 28 * len(bars)}" font-family="sans-serif" '
        'font-size="13">\n<rect width="100%" height="100%" fill="white"/>\n<text x="16" y="26" font-weight="bold">'
        f"Total CPU time of three nodes to send, receive and acknowledge one unbatched message</text>\n{rows}</svg>\n"
    )


def soak(options):
    """Grows the backlog during the first third of the run, drains it during the second, and leaves it empty afterwards."""
    step, messages_per_step = options.minutes, options.backlog // 20
    with running_cluster(options.binary) as cluster, ThreadPoolExecutor(1) as background:
        cluster.nodes[0].admin.expect(201, "PUT", "/v1/queues/backlog", {})

        def fill():
            return run_bench(cluster, f"--no-consume --batch 100 --rate {messages_per_step // step}", step, "backlog")

        def drain():
            started, batches = time.monotonic(), messages_per_step // 100

            def consume_paced(call, n):
                time.sleep(max(0, started + step * n / batches - time.monotonic()))
                consume(call, "backlog", 100, wait_seconds=0)

            for_each(cluster, consume_paced, range(batches), 4)

        def backlog_size():
            return cluster.nodes[0].admin.expect(200, "GET", "/v1/queues/backlog")["stats"]["ready"]

        for n in range(60):
            work = background.submit(fill if n < 20 else drain if backlog_size() else lambda: None)
            # The backlog's load and the machine's speed vary, so the first sixth of each step measures the capacity again.
            full = run_bench(cluster, LOADS["end-to-end"], step // 6)
            capacity = full["sends_per_second"]
            report = run_bench(cluster, LOADS["end-to-end"] + f" --rate {int(0.8 * capacity)}", step - step // 6)
            work.result()
            disk = max(sum(path.stat().st_blocks for path in node.data_dir.rglob("*")) for node in cluster.nodes) >> 11
            print(
                f"{n + 1:2}: {backlog_size():9,} waiting, {max(node.memory() for node in cluster.nodes) // MIB:4} MiB of memory, "
                f"{disk:5} MiB of disk, {report['sends_per_second']:5.0f}/s of {capacity:5.0f}, "
                f"p50 {report['send_p50_ms']:6.1f} ms, p99 {report['send_p99_ms']:6.1f} ms, "
                f"{full['errors_total'] + report['errors_total']} errors, {full['lost'] + report['lost']} lost",
                flush=True,
            )


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    subparsers = parser.add_subparsers(required=True)
    for run, arguments in {
        table: {
            "binaries": {"nargs": "+"},
            "--rounds": {"type": int, "default": 5},
            "--generator": {},
            "--seconds": {"type": int, "default": 5},
            "--loads": {"default": ",".join(LOADS)},
        },
        backlog: {
            "binaries": {"nargs": "+"},
            "--rounds": {"type": int, "default": 15},
            "--generator": {},
            "--backlog": {"type": int, "default": 1_000_000},
        },
        latency: {
            "binary": {},
            "--seconds": {"type": int, "default": 20},
            "--backlog": {"type": int, "default": 100_000},
        },
        chart: {"binary": {}, "file": {"type": Path}},
        soak: {
            "binary": {},
            "--minutes": {"type": int, "default": 60},
            "--backlog": {"type": int, "default": 5_000_000},
        },
    }.items():
        subparser = subparsers.add_parser(run.__name__)
        subparser.set_defaults(run=run)
        for name, spec in arguments.items():
            subparser.add_argument(name, **spec)
    options = parser.parse_args()
    exit_on_sigterm()
    options.run(options)


if __name__ == "__main__":
    main()
