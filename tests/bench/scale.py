#!/usr/bin/env python3
"""Measures memory and times with many messages, many queues and many waiting receivers.

    tests/bench/scale.py path/to/tertulia [--messages N] [--queues N] [--polls N] [bounds: see --help]

With --messages of 1 KiB waiting in one queue: resident memory, the time of a receive at the head,
the time from SIGKILL to ready and that of the first receive after it. With --queues idle queues
and --polls idle long polls, each on a connection of its own: resident memory. 0 leaves a part out.
A bound that is given and not kept ends the run with exit code 1.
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
# A user may have so many.
QUEUES_PER_USER = 10_000
# An overloaded node responds with 503, and the request is retried.
CLIENT_OPTIONS = {"keep_alive": True, "timeout": 120, "retry_interval": 0.05}


def args():
    parse = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parse.add_argument("binary")
    parse.add_argument("--messages", type=int, default=1_000_000)
    parse.add_argument("--size", type=int, default=1024, help="bytes of each message")
    parse.add_argument("--queues", type=int, default=100_000)
    parse.add_argument("--polls", type=int, default=10_000)
    parse.add_argument("--receives", type=int, default=3_000, help="timed receives at the head")
    parse.add_argument("--messages-mib", type=float, help="bound of memory with the messages")
    parse.add_argument("--receive-ms", type=float, help="bound of the median receive")
    parse.add_argument("--start-ms", type=float, help="bound of the start after SIGKILL")
    parse.add_argument("--first-ms", type=float, help="bound of the first receive after it")
    parse.add_argument("--idle-mib", type=float, help="bound of memory with queues and polls")
    return parse.parse_args()


def start(node):
    """Starts the node and returns the seconds until it is ready."""
    began = time.monotonic()
    node.spawn().wait_until_ready(timeout=600, interval=0.005)
    return time.monotonic() - began


def rss_mib(node):
    """Resident memory, and its peak."""
    return node.memory() / MIB, node.memory("VmHWM") / MIB


def share(count, workers, work):
    """Runs `work(first, last)` on shares of a count, at once."""
    edges = [count * n // workers for n in range(workers + 1)]
    run_concurrently(workers, lambda n: work(edges[n], edges[n + 1]))


figures, misses = {}, []


def tell(name, value, unit, bound=None):
    figures[name] = round(value, 2)
    late = bound is not None and value > bound
    if late:
        misses.append(name)
    suffix = "" if bound is None else f" (bound {bound:g}{', MISSED' if late else ''})"
    print(f"{name:44} {value:12.2f} {unit}{suffix}", flush=True)


def receive(client):
    """Receives and acknowledges one message at the head; the ms until it was there."""
    began = time.monotonic()
    received = client.expect(200, "POST", "/v1/queues/long/leases", {"auto_ack": True})
    took = (time.monotonic() - began) * 1000
    if len(received["messages"]) != 1:
        raise SystemExit("scale: nothing at the head of a long queue")
    return took


def long_queue(node, given):
    node.register("sender").expect(201, "PUT", "/v1/queues/long", {})
    batch = json.dumps({"messages": [{"body": "x" * given.size}] * BATCH}).encode()

    def send(first, last):
        client = node.client("sender", **CLIENT_OPTIONS)
        for _ in range(first, last):
            client.expect(201, "POST", "/v1/queues/long/messages", batch)

    began = time.monotonic()
    share(given.messages // BATCH, 4, send)
    count = given.messages // BATCH * BATCH
    tell("sends, batches of 100", count / (time.monotonic() - began), "messages/s")
    rss, peak = rss_mib(node)
    tell("memory, messages waiting", rss, "MiB", given.messages_mib)
    tell("memory, messages waiting, peak", peak, "MiB")
    size = sum((node.data_dir / "store" / name).stat().st_blocks * 512 for name in ("tables.redb", "journal"))
    tell("store", size / (1 << 20), "MiB")

    def timed(label, bound):
        client = node.client("sender", **CLIENT_OPTIONS)
        first = receive(client)
        took = sorted(receive(client) for _ in range(min(given.receives, count // 4)))
        tell(f"receive, first{label}", first, "ms", given.first_ms if label else None)
        tell(f"receive at the head, median{label}", took[len(took) // 2], "ms", bound)
        tell(f"receive at the head, 99 %{label}", took[len(took) * 99 // 100], "ms")
        tell(f"receive at the head, slowest{label}", took[-1], "ms")

    timed("", given.receive_ms)
    node.kill()
    tell("start after SIGKILL", start(node) * 1000, "ms", given.start_ms)
    timed(", after SIGKILL", given.receive_ms)
    rss, peak = rss_mib(node)
    tell("memory after SIGKILL", rss, "MiB", given.messages_mib)
    tell("memory after SIGKILL, peak", peak, "MiB")
    node.kill()
    tell("start after a second SIGKILL, idle", start(node) * 1000, "ms", given.start_ms)


def idle(node, given):
    owners = [f"owner{n}" for n in range(-(-given.queues // QUEUES_PER_USER))]
    for owner in owners:
        node.register(owner, **CLIENT_OPTIONS)

    def make(first, last):
        clients = [node.client(owner, **CLIENT_OPTIONS) for owner in owners]
        for n in range(first, last):
            clients[n // QUEUES_PER_USER].expect(201, "PUT", f"/v1/queues/idle-{n}", {})

    began = time.monotonic()
    share(given.queues, 16, make)
    tell("queues made", given.queues / (time.monotonic() - began), "1/s")
    tell("memory, idle queues", rss_mib(node)[0], "MiB")
    wait_idle(node, given, owners)
    tell("memory, idle queues and long polls", rss_mib(node)[0], "MiB", given.idle_mib)
    tell("memory, the same, peak", rss_mib(node)[1], "MiB")


def wait_idle(node, given, owners):
    """Returns while all polls wait, each for a queue of its own as far as there are queues."""
    body = b'{"wait_seconds":30}'
    open_polls = {}
    watch = select.epoll()

    def request(n):
        n %= given.queues
        token = node.tokens[owners[n // QUEUES_PER_USER]]
        return (
            f"POST /v1/queues/idle-{n}/leases HTTP/1.1\r\nhost: localhost\r\n"
            f"authorization: Bearer {token}\r\ncontent-type: application/json\r\n"
            f"content-length: {len(body)}\r\n\r\n").encode() + body

    def connect(first, last):
        for n in range(first, last):
            tls = node.connect(timeout=60)
            tls.sendall(request(n))
            tls.setblocking(False)
            open_polls[tls.fileno()] = (tls, n)
            watch.register(tls.fileno(), select.EPOLLIN)

    def again(wait):
        """Reads answers of polls that were in vain, and asks again."""
        for descriptor, _ in watch.poll(wait):
            tls, n = open_polls[descriptor]
            try:
                text = tls.recv(65536)
            except ssl.SSLWantReadError:
                continue
            if b" 200 " not in text.split(b"\r\n")[0]:
                raise SystemExit(f"scale: a poll ended: {text[:400]}")
            tls.setblocking(True)
            tls.sendall(request(n))
            tls.setblocking(False)

    began, step = time.monotonic(), 200
    for first in range(0, given.polls, step):
        last = min(given.polls, first + step)
        share(last - first, 4, lambda a, b: connect(first + a, first + b))
        again(0)
    tell("polls opened", given.polls / (time.monotonic() - began), "1/s")
    until = time.monotonic() + 3
    while time.monotonic() < until:
        again(0.2)


def main():
    given = args()
    exit_on_sigterm()
    raise_open_file_limit()
    for part, wanted in ((long_queue, given.messages), (idle, given.queues)):
        if not wanted:
            continue
        with Sandbox(given.binary) as sandbox:
            node = sandbox.node(LOG__LEVEL="warn").start()
            tell("memory at the start", rss_mib(node)[0], "MiB")
            part(node, given)
    print(json.dumps(figures))
    if misses:
        print("scale: bounds missed: " + ", ".join(misses))
        sys.exit(1)


if __name__ == "__main__":
    main()
