#!/usr/bin/env python3
"""Measures the memory of a node with many connections, long polls and event streams.

    tests/bench/connections.py BINARY

Requires an open file limit of at least 12,000.
"""

import argparse
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness import MIB, Sandbox, exit_on_sigterm
from harness.http2 import open_streams
from harness.load import add_victim_and_attacker, let_memory_settle, raise_open_file_limit


def open_connections(node):
    for n in range(10_000):
        client = node.client(source=f"127.0.1.{1 + n % 250}").connect()
        node.sandbox.cleanup.callback(client.close)
        client.expect(200, "GET", "/livez")


def open_long_polls(node):
    open_streams(node, 100, 100, "POST", "/v1/queues/mallory/leases", "mallory", body=b'{"wait_seconds":30}')
    node.wait_for_metric("tertulia_consumers_waiting", 10_000)


def open_event_streams(node):
    open_streams(node, 1_000, 1, "GET", "/v1/queues/mallory/stream", "mallory")
    node.wait_for_metric("tertulia_push_connections", 1_000)


def main():
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("binary")
    binary = parser.parse_args().binary
    exit_on_sigterm()
    raise_open_file_limit()
    for label, load in (
        ("10,000 connections", open_connections),
        ("10,000 long polls", open_long_polls),
        ("1,000 event streams", open_event_streams),
    ):
        with Sandbox(binary) as sandbox:
            node = sandbox.node().start()
            idle = node.memory()
            let_memory_settle(add_victim_and_attacker(node))
            before = node.memory()
            load(node)
            print(f"{label}: {node.memory() // MIB} MiB; {before // MIB} before, {idle // MIB} at startup")


if __name__ == "__main__":
    main()
