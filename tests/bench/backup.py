#!/usr/bin/env python3
"""Measures the time and the peak memory of creating, verifying and restoring a backup.

    tests/bench/backup.py path/to/tertulia [--mib N] [--message-bytes N] [--queues N] [--nodes N]

The source cluster is deleted before the restore, so the disk needs room for one cluster and the file.
Exits with 1 unless the restored queues have as many messages as were sent.
"""

import argparse
import base64
import json
import os
import shutil
import sys
import time
from contextlib import closing
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness import MIB, Sandbox, exit_on_sigterm, run_concurrently, wait_for_value

SENDERS = 4


def start(sandbox, size):
    cluster = sandbox.cluster(size, LOG__LEVEL="warn")
    nodes = cluster.start().nodes if size > 1 else [cluster.start_first_node()]
    nodes[0].register("alice", retry_interval=0.2)
    return nodes


def fill(node, queues, options):
    batch = max(1, min(100, 4 * MIB // options.message_bytes))
    text = base64.b64encode(os.urandom(options.message_bytes)).decode()[: options.message_bytes]
    body = json.dumps({"messages": [{"body": text}] * batch})
    batches = max(1, options.mib * MIB // (batch * options.message_bytes))

    def send(sender):
        with closing(node.client("alice", keep_alive=True, timeout=60, retry_interval=0.2)) as client:
            for number in range(sender, batches, SENDERS):
                assert client.expect(201, "POST", f"{queues[number % len(queues)]}/messages", body)["failed_count"] == 0

    for queue in queues:
        node.admin.expect(201, "PUT", queue, {"max_message_bytes": options.message_bytes})
    run_concurrently(SENDERS, send)


def measure(sandbox, action, file, nodes):
    env = {
        "TERTULIA_TOKEN": nodes[0].tokens["alice"],
        "TERTULIA_PASSPHRASE": "only for a benchmark",
        "TERTULIA_ENDPOINT": nodes[0].url,
        "TERTULIA_CA": str(nodes[0].ca_file),
        "HOME": str(sandbox.directory),
    }
    for node in nodes:
        # Resets the peak.
        Path(f"/proc/{node.process.pid}/clear_refs").write_text("5")
    started = time.monotonic()
    process = sandbox.spawn(action, [sandbox.binary, "backup", action, file], env)
    _, status, usage = os.wait4(process.pid, 0)
    seconds, process.returncode = time.monotonic() - started, os.waitstatus_to_exitcode(status)
    assert process.returncode == 0, sandbox.log(action)
    mib, peak = file.stat().st_size / MIB, max(node.memory("VmHWM") for node in nodes) / MIB
    print(
        f"{action:>8}: {seconds:7.1f} s, {mib / seconds:6.1f} MiB/s of a {mib:.0f} MiB file; peak memory: "
        f"command {usage.ru_maxrss / 1024:.0f} MiB, largest node {peak:.0f} MiB",
        flush=True,
    )


def count(node, queues):
    client = node.client("alice", retry_interval=0.2)
    return sum(client.expect(200, "GET", queue)["stats"]["ready"] for queue in queues)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary")
    parser.add_argument("--mib", type=int, default=500, help="the total size of the bodies (default: 500)")
    parser.add_argument("--message-bytes", type=int, default=4096, help="the size of a body (default: 4096)")
    parser.add_argument("--queues", type=int, default=4, help="the number of queues (default: 4)")
    parser.add_argument(
        "--nodes", type=int, choices=(1, 3, 5), default=3, help="the size of both clusters (default: 3)"
    )
    options = parser.parse_args()
    exit_on_sigterm()
    queues = [f"/v1/queues/backlog-{number}" for number in range(options.queues)]
    with Sandbox(options.binary) as sandbox:
        file, nodes = sandbox.directory / "cluster.backup", start(sandbox, options.nodes)
        fill(nodes[0], queues, options)
        # A send that is retried after a timeout may be stored twice, so count what the queues have.
        sent = count(nodes[0], queues)
        print(f"{sent} messages of {options.message_bytes} bytes, cluster of {options.nodes}", flush=True)
        for action in ("create", "verify"):
            measure(sandbox, action, file, nodes)
        for node in nodes:
            node.kill()
            shutil.rmtree(node.data_dir)
        nodes = start(sandbox, options.nodes)
        measure(sandbox, "restore", file, nodes)
        wait_for_value("the restored messages", lambda: count(nodes[0], queues), sent, timeout=120, interval=1)


if __name__ == "__main__":
    main()
