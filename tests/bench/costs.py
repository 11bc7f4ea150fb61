#!/usr/bin/env python3
"""Measures what a message of 1 KiB costs three nodes on this machine. Nothing is asserted.

    tests/bench/costs.py table BINARY [BINARY ...] [--rounds N] [--loads NAME,NAME]
        The loads below, by `tertulia bench`. The binaries take turns; prints medians, and ratios to the first binary.
    tests/bench/costs.py train BINARY
        The same loads without measuring, for docker/profile-guided.sh.
    tests/bench/costs.py latency BINARY [--seconds N] [--backlog N]
        Send times at 100 messages a second, while another queue's backlog is checkpointed, repaired, deleted and compacted.
    tests/bench/costs.py chart BINARY FILE.svg
        CPU per message with few and many queues, and with a short and a long backlog.
    tests/bench/costs.py soak BINARY [--minutes N] [--backlog N]
        80 % of the capacity for an hour, while a backlog rises and falls. Prints a line for each sixtieth of the time.

CPU is that of the three nodes together, without the clients. Needs Linux.
"""

import argparse, contextlib, itertools, json, os, statistics, subprocess, sys, threading, time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness import MIB, Sandbox, exit_on_sigterm, run_concurrently

SIZE, QUEUES_PER_USER, CLIENTS = 1024, 10_000, 32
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
    """Three nodes with the user alice and her queue `q`."""
    with Sandbox(binary) as sandbox:
        cluster = sandbox.cluster(SHUTDOWN__NOTICE_SECONDS=0).start()
        cluster.nodes[0].register("alice").expect(201, "PUT", "/v1/queues/q", {})
        yield cluster
        # An instrumented binary writes its profile only if it exits cleanly.
        run_concurrently(len(cluster.nodes), lambda n: cluster.nodes[n].stop(timeout=60))


def cpu_seconds(cluster):
    return sum(node.cpu_seconds() for node in cluster.nodes)


def used(cluster):
    """Microseconds of CPU, flushes, and KB written by one node, since the start."""
    flushes = sum(node.metrics()["tertulia_commits_total"] for node in cluster.nodes)
    # The device's own count: that of a process takes in every page of a group of which one is written.
    device = os.stat(cluster.sandbox.directory).st_dev
    sectors = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()[6]
    return cpu_seconds(cluster) * 1e6, flushes, int(sectors) * 0.512 / 3


def bench(cluster, flags, seconds, queue="q"):
    first, endpoints = cluster.nodes[0], [f"--endpoint={node.url}" for node in cluster.nodes]
    command = [first.binary, "bench", *endpoints, f"--ca={first.ca_file}", f"--queue={queue}", "--json",
               f"--size={SIZE}", f"--seconds={seconds}", *flags.split()]
    env = {"TERTULIA_BENCH_TOKEN": cluster.tokens["alice"], "LLVM_PROFILE_FILE": os.devnull}
    return json.loads(subprocess.run(command, env=env, stdout=subprocess.PIPE, check=True).stdout)


def for_each(cluster, work, items, clients=CLIENTS):
    """Runs `work(must, item)` for all items, over so many connections to the nodes in turn."""
    items, lock = iter(items), threading.Lock()

    def take():
        with lock:
            return next(items, None)

    def worker(n):
        node = cluster.nodes[n % 3]
        with contextlib.closing(node.client(keep_alive=True, retry_interval=0.1)) as client:
            def must(method, path, body, by="alice"):
                headers = {"authorization": node.authorization(by)}
                return client.expect(range(200, 300), method, f"/v1/queues/{path}", body, headers)
            for item in iter(take, None):
                work(must, item)
    run_concurrently(clients, worker)


def consume(must, queue, count, wait_seconds=5, **more):
    leased = must("POST", f"{queue}/leases", {"max_messages": count, "wait_seconds": wait_seconds}, **more)["messages"]
    if leased:
        must("POST", f"{queue}/settlements", {"ack": [it["receipt"] for it in leased]}, **more)


def measure(binary, flags, seconds):
    with running_cluster(binary) as cluster:
        bench(cluster, flags, 1)
        before = used(cluster)
        report = bench(cluster, flags, seconds)
        cpu, flushes, written = ((now - then) / report["sent"] for now, then in zip(used(cluster), before))
    return {"CPU µs": cpu, "flushes": flushes, "KB/node": written, "sent/s": report["sends_per_second"],
            "p50 ms": report["send_p50_ms"], "p99 ms": report["send_p99_ms"]}


def table(options):
    for load in options.loads.split(","):
        rounds = [[measure(binary, LOADS[load], options.seconds) for binary in options.binaries]
                  for _ in range(options.rounds)]
        medians = [{name: statistics.median(run[name] for run in runs) for name in runs[0]} for runs in zip(*rounds)]
        for binary, figures in zip(options.binaries, medians):
            ratio = lambda name: f" ({figures[name] / medians[0][name]:.2f})" if figures is not medians[0] else ""
            print(f"{load:<15} {binary}: " + ", ".join(f"{value:.4g} {name}{ratio(name)}" for name, value in figures.items()),
                  flush=True)


def train(options):
    for flags in LOADS.values():
        with running_cluster(options.binary) as cluster:
            print(f"{flags}: {bench(cluster, flags, 10)['sent']} messages", flush=True)


def latency(options):
    with running_cluster(options.binary) as cluster:
        first, _, third = cluster.nodes

        def probe(label, evidence=None):
            """`evidence` names the count of the third node that has to change, or the work has missed the probe."""
            before = work_of(third)
            report = bench(cluster, LOADS["100-per-second"], options.seconds)
            work = {name: now - before[name] for name, now in work_of(third).items()}
            p50, p99 = report["send_p50_ms"], report["send_p99_ms"]
            print(f"{label:<11} p50 {p50:.1f} ms, p99 {p99:.1f} ms ({p99 / p50:.1f} times), longest {report['send_max_ms']:.0f} ms; "
                  + ", ".join(f"{count:,.0f} {name}" for name, count in work.items()), flush=True)
            assert not evidence or work[evidence] > 0, f"no {evidence} during the probe: raise --seconds or --backlog"

        def fill(count, queues=("backlog",)):
            for queue in itertools.islice(itertools.cycle(queues), count // 100):
                first.admin.expect(201, "POST", f"/v1/queues/{queue}/messages", {"messages": [{"body": "x" * SIZE}] * 100})
        first.admin.expect(201, "PUT", "/v1/queues/backlog", {})
        probe("alone")
        fill(10_000)
        probe("checkpoint", "checkpoints")
        third.stop()
        fill(options.backlog)
        third.start()
        probe("repair", "messages repaired")
        first.admin.expect(204, "DELETE", "/v1/queues/backlog")
        probe("deletion", "segments freed")
        # A fifth of each segment stays in use. Every checkpoint then moves the payloads of two segments.
        for queue in ("goes", "stays"):
            first.admin.expect(201, "PUT", f"/v1/queues/{queue}", {})
        fill(options.backlog * 2, ["stays"] + ["goes"] * 4)
        first.admin.expect(204, "DELETE", "/v1/queues/goes")
        probe("thinning", "checkpoints")
        probe("compaction", "segments freed")


def work_of(node):
    """Counts of a node's background work. Only their differences have a meaning."""
    metrics = node.metrics()
    return {"checkpoints": metrics.get("tertulia_checkpoint_seconds_count", 0),
            "messages repaired": metrics.get("tertulia_messages_repaired_total", 0),
            "segments freed": -metrics.get("tertulia_journal_segments", 0)}


def round_trips(cluster, queues, count=8_000):
    """Microseconds of CPU for a message that is sent, received and acknowledged by itself, in these queues in turn."""
    def trip(must, target):
        queue, by = target
        must("POST", f"{queue}/messages", {"messages": [{"body": "x" * SIZE}]}, by=by)
        consume(must, queue, 1, by=by)
    turns = itertools.cycle(queues)
    for_each(cluster, trip, itertools.islice(turns, count // 4))
    before = cpu_seconds(cluster)
    for_each(cluster, trip, itertools.islice(turns, count))
    return (cpu_seconds(cluster) - before) * 1e6 / count


def chart(options):
    bars = []

    def note(label, cost):
        print(f"{label}: {cost:.0f} µs", flush=True)
        bars.append((label, cost))
    with running_cluster(options.binary) as cluster:
        one = [("q", "alice")]
        note("1 queue", round_trips(cluster, one))
        owners = [f"owner{n}" for n in range(100_000 // QUEUES_PER_USER)]
        for owner in owners:
            cluster.nodes[0].register(owner)
        queues = [(f"q{n}", owners[n // QUEUES_PER_USER]) for n in range(100_000)]
        for made, count in ((0, 1_000), (1_000, 100_000)):
            for_each(cluster, lambda must, it: must("PUT", it[0], {}, by=it[1]), queues[made:count])
            note(f"{count:,} queues, one in use", round_trips(cluster, one))
            note(f"{count:,} queues, used in turn", round_trips(cluster, queues[:count]))
    with running_cluster(options.binary) as cluster:
        batch = {"messages": [{"body": "x" * SIZE}] * 100}
        for sent, count in ((0, 1_000), (1_000, 1_000_000)):
            for_each(cluster, lambda must, _: must("POST", "q/messages", batch), range((count - sent) // 100), 8)
            note(f"{count:,} messages waiting", round_trips(cluster, [("q", "alice")]))
    scale = 400 / max(cost for _, cost in bars)
    rows = "".join(
        f'<text x="210" y="{64 + 28 * n}" text-anchor="end">{label}</text>'
        f'<rect x="220" y="{50 + 28 * n}" width="{cost * scale:.0f}" height="18" fill="#3b6ea5"/>'
        f'<text x="{228 + cost * scale:.0f}" y="{64 + 28 * n}">{cost:,.0f} µs</text>\n' for n, (label, cost) in enumerate(bars))
    options.file.write_text(
        f'<svg xmlns="http://www.w3.org/2000/svg" width="710" height="{60 + 28 * len(bars)}" font-family="sans-serif" '
        'font-size="13">\n<rect width="100%" height="100%" fill="white"/>\n<text x="16" y="26" font-weight="bold">'
        f"CPU of three nodes for one message that is sent, received and acknowledged by itself</text>\n{rows}</svg>\n")


def soak(options):
    """The backlog rises in the first third of the time, falls in the second, and is gone in the last."""
    step, each_step = options.minutes, options.backlog // 20
    with running_cluster(options.binary) as cluster, ThreadPoolExecutor(1) as beside:
        cluster.nodes[0].admin.expect(201, "PUT", "/v1/queues/backlog", {})
        fill = lambda: bench(cluster, f"--no-consume --batch 100 --rate {each_step // step}", step, "backlog")

        def drain():
            began, batches = time.monotonic(), each_step // 100

            def paced(must, n):
                time.sleep(max(0, began + step * n / batches - time.monotonic()))
                consume(must, "backlog", 100, wait_seconds=0)
            for_each(cluster, paced, range(batches), 4)

        def waiting():
            return cluster.nodes[0].admin.expect(200, "GET", "/v1/queues/backlog")["stats"]["ready"]
        for n in range(60):
            work = beside.submit(fill if n < 20 else drain if waiting() else lambda: None)
            # The backlog's load and the machine's speed change, so a sixth of each step finds the capacity anew.
            full = bench(cluster, LOADS["end-to-end"], step // 6)
            capacity = full["sends_per_second"]
            report = bench(cluster, LOADS["end-to-end"] + f" --rate {int(0.8 * capacity)}", step - step // 6)
            work.result()
            disk = max(sum(it.stat().st_blocks for it in node.data_dir.rglob("*")) for node in cluster.nodes) >> 11
            print(f"{n + 1:2}: {waiting():9,} waiting, {max(node.memory() for node in cluster.nodes) // MIB:4} MiB of memory, "
                  f"{disk:5} MiB of disk, {report['sends_per_second']:5.0f}/s of {capacity:5.0f}, "
                  f"p50 {report['send_p50_ms']:6.1f} ms, p99 {report['send_p99_ms']:6.1f} ms, "
                  f"{full['errors_total'] + report['errors_total']} errors, {full['lost'] + report['lost']} lost", flush=True)


def main():
    parse = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    verbs = parse.add_subparsers(required=True)
    for run, arguments in {
        table: {"binaries": {"nargs": "+"}, "--rounds": {"type": int, "default": 5},
                "--seconds": {"type": int, "default": 5}, "--loads": {"default": ",".join(LOADS)}},
        train: {"binary": {}},
        latency: {"binary": {}, "--seconds": {"type": int, "default": 20}, "--backlog": {"type": int, "default": 100_000}},
        chart: {"binary": {}, "file": {"type": Path}},
        soak: {"binary": {}, "--minutes": {"type": int, "default": 60}, "--backlog": {"type": int, "default": 5_000_000}},
    }.items():
        verb = verbs.add_parser(run.__name__)
        verb.set_defaults(run=run)
        for name, how in arguments.items():
            verb.add_argument(name, **how)
    options = parse.parse_args()
    exit_on_sigterm()
    options.run(options)


if __name__ == "__main__":
    main()
