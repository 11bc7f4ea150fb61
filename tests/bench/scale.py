#!/usr/bin/env python3
"""Measures memory and latency with many messages, many queues and many waiting consumers.

    tests/bench/scale.py path/to/tertulia [--messages N] [--queues N] [--polls N] [limits: see --help]

The first part fills one queue with --messages messages of 1 KiB. It measures resident memory, the
latency of a receive at the head of the queue, the restart time after SIGKILL and the latency of the
first receive after the restart. The second part measures resident memory with --queues idle queues
and --polls idle long polls, each on its own connection.

Set --messages or --queues to 0 to skip that part. Exits with code 1 if any specified limit is exceeded.
"""

import argparse
import json
import select
import ssl
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness import MIB, Sandbox, exit_on_sigterm, run_concurrently
from harness.load import raise_open_file_limit

BATCH = 100
# Per-user quota.
QUEUES_PER_USER = 10_000
# An overloaded node responds with 503, and the request is retried.
CLIENT_OPTIONS = {"keep_alive": True, "timeout": 120, "retry_interval": 0.05}


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("binary")
    parser.add_argument("--messages", type=int, default=1_000_000)
    parser.add_argument("--size", type=int, default=1024, help="message size in bytes")
    parser.add_argument("--queues", type=int, default=100_000)
    parser.add_argument("--polls", type=int, default=10_000)
    parser.add_argument("--receives", type=int, default=3_000, help="number of receives to time")
    parser.add_argument("--messages-mib", type=float, help="memory limit with the messages queued")
    parser.add_argument("--receive-ms", type=float, help="limit for the median receive latency")
    parser.add_argument("--start-ms", type=float, help="limit for the restart time after SIGKILL")
    parser.add_argument("--first-ms", type=float, help="limit for the first receive after the restart")
    parser.add_argument("--idle-mib", type=float, help="memory limit with idle queues and long polls")
    return parser.parse_args()


def time_startup(node):
    """Starts the node and returns the seconds until it is ready."""
    started = time.monotonic()
    node.spawn().wait_until_ready(timeout=600, interval=0.005)
    return time.monotonic() - started


def rss_mib(node):
    """Returns the current and peak resident memory in MiB."""
    return node.memory() / MIB, node.memory("VmHWM") / MIB


def run_in_chunks(count, threads, work):
    """Splits `range(count)` into one chunk per thread and runs `work(first, last)` on the chunks concurrently."""
    edges = [count * n // threads for n in range(threads + 1)]
    run_concurrently(threads, lambda n: work(edges[n], edges[n + 1]))


results, exceeded = {}, []


def report(name, value, unit, limit=None):
    results[name] = round(value, 2)
    is_exceeded = limit is not None and value > limit
    if is_exceeded:
        exceeded.append(name)
    suffix = "" if limit is None else f" (limit {limit:g}{', EXCEEDED' if is_exceeded else ''})"
    print(f"{name:44} {value:12.2f} {unit}{suffix}", flush=True)


def receive(client):
    """Receives and acknowledges the message at the head of the queue. Returns the latency in milliseconds."""
    started = time.monotonic()
    received = client.expect(200, "POST", "/v1/queues/long/leases", {"auto_ack": True})
    latency_ms = (time.monotonic() - started) * 1000
    if len(received["messages"]) != 1:
        raise SystemExit("scale: a receive returned no message although the queue is not empty")
    return latency_ms


def measure_long_queue(node, options):
    node.register("sender").expect(201, "PUT", "/v1/queues/long", {})
    batch = json.dumps({"messages": [{"body": "x" * options.size}] * BATCH}).encode()

    def send(first, last):
        client = node.client("sender", **CLIENT_OPTIONS)
        for _ in range(first, last):
            client.expect(201, "POST", "/v1/queues/long/messages", batch)

    started = time.monotonic()
    run_in_chunks(options.messages // BATCH, 4, send)
    count = options.messages // BATCH * BATCH
    report("sends, batches of 100", count / (time.monotonic() - started), "messages/s")
    rss, peak = rss_mib(node)
    report("memory, messages waiting", rss, "MiB", options.messages_mib)
    report("memory, messages waiting, peak", peak, "MiB")
    size = sum((node.data_dir / "store" / name).stat().st_blocks * 512 for name in ("tables.redb", "journal"))
    report("store", size / (1 << 20), "MiB")

    def time_receives(label, limit):
        client = node.client("sender", **CLIENT_OPTIONS)
        first = receive(client)
        latencies = sorted(receive(client) for _ in range(min(options.receives, count // 4)))
        report(f"receive, first{label}", first, "ms", options.first_ms if label else None)
        report(f"receive at the head, median{label}", latencies[len(latencies) // 2], "ms", limit)
        report(f"receive at the head, p99{label}", latencies[len(latencies) * 99 // 100], "ms")
        report(f"receive at the head, max{label}", latencies[-1], "ms")

    time_receives("", options.receive_ms)
    node.kill()
    report("restart after SIGKILL", time_startup(node) * 1000, "ms", options.start_ms)
    time_receives(", after SIGKILL", options.receive_ms)
    rss, peak = rss_mib(node)
    report("memory after SIGKILL", rss, "MiB", options.messages_mib)
    report("memory after SIGKILL, peak", peak, "MiB")
    node.kill()
    report("restart after a second SIGKILL, idle", time_startup(node) * 1000, "ms", options.start_ms)


def measure_idle(node, options):
    owners = [f"owner{n}" for n in range(-(-options.queues // QUEUES_PER_USER))]
    for owner in owners:
        node.register(owner, **CLIENT_OPTIONS)

    def create_queues(first, last):
        clients = [node.client(owner, **CLIENT_OPTIONS) for owner in owners]
        for n in range(first, last):
            clients[n // QUEUES_PER_USER].expect(201, "PUT", f"/v1/queues/idle-{n}", {})

    started = time.monotonic()
    run_in_chunks(options.queues, 16, create_queues)
    report("queues created", options.queues / (time.monotonic() - started), "1/s")
    report("memory, idle queues", rss_mib(node)[0], "MiB")
    open_long_polls(node, options, owners)
    report("memory, idle queues and long polls", rss_mib(node)[0], "MiB", options.idle_mib)
    report("memory, idle queues and long polls, peak", rss_mib(node)[1], "MiB")


def open_long_polls(node, options, owners):
    """Opens the long polls and returns while they are all waiting. The polls are spread evenly across the queues."""
    body = b'{"wait_seconds":30}'
    open_polls = {}
    epoll = select.epoll()

    def request(n):
        n %= options.queues
        token = node.tokens[owners[n // QUEUES_PER_USER]]
        return (
            f"POST /v1/queues/idle-{n}/leases HTTP/1.1\r\nhost: localhost\r\n"
            f"authorization: Bearer {token}\r\ncontent-type: application/json\r\n"
            f"content-length: {len(body)}\r\n\r\n"
        ).encode() + body

    def connect(first, last):
        for n in range(first, last):
            tls = node.connect(timeout=60)
            tls.sendall(request(n))
            tls.setblocking(False)
            open_polls[tls.fileno()] = (tls, n)
            epoll.register(tls.fileno(), select.EPOLLIN)

    def renew_polls(timeout):
        """Reads the empty responses of long polls that timed out, and sends those requests again."""
        for descriptor, _ in epoll.poll(timeout):
            tls, n = open_polls[descriptor]
            try:
                text = tls.recv(65536)
            except ssl.SSLWantReadError:
                continue
            if b" 200 " not in text.split(b"\r\n")[0]:
                raise SystemExit(f"scale: a long poll failed: {text[:400]}")
            tls.setblocking(True)
            tls.sendall(request(n))
            tls.setblocking(False)

    started, step = time.monotonic(), 200
    for first in range(0, options.polls, step):
        last = min(options.polls, first + step)
        run_in_chunks(last - first, 4, lambda a, b: connect(first + a, first + b))
        renew_polls(0)
    report("polls opened", options.polls / (time.monotonic() - started), "1/s")
    deadline = time.monotonic() + 3
    while time.monotonic() < deadline:
        renew_polls(0.2)


def main():
    options = parse_arguments()
    exit_on_sigterm()
    raise_open_file_limit()
    for measure, count in ((measure_long_queue, options.messages), (measure_idle, options.queues)):
        if not count:
            continue
        with Sandbox(options.binary) as sandbox:
            node = sandbox.node(LOG__LEVEL="warn").start()
            report("memory at startup", rss_mib(node)[0], "MiB")
            measure(node, options)
    print(json.dumps(results))
    if exceeded:
        print("scale: limits exceeded: " + ", ".join(exceeded))
        sys.exit(1)


if __name__ == "__main__":
    main()
