"""A backlog is read from the disk once, in large pieces."""

import contextlib
import re
from pathlib import Path

import pytest

QUEUE = "/v1/queues/jobs"
BODY = "m" * 2048
BATCH = 100
# More messages than a queue keeps in its window.
BATCHES = 60


def read_counters(task):
    """Returns the bytes that a process or thread has read so far, and its number of reads."""
    counters = (task / "io").read_text()
    return [int(re.search(rf"{name}: (\d+)", counters)[1]) for name in ("rchar", "syscr")]


def reads(node):
    """Leaves out the thread that reclaims disk space, which copies what remains of a backlog every 10 seconds."""
    process = Path(f"/proc/{node.process.pid}")
    [reclaimer] = [thread for thread in process.glob("task/*") if thread_name(thread) == "store-tables"]
    return [total - part for total, part in zip(read_counters(process), read_counters(reclaimer), strict=True)]


def thread_name(thread):
    """Returns None if the thread has exited."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        return (thread / "comm").read_text().strip()


@pytest.mark.gate
def test_backlog_is_read_once(node, client):
    client.expect(201, "PUT", QUEUE, {})
    for _ in range(BATCHES):
        client.expect(201, "POST", f"{QUEUE}/messages", {"messages": [{"body": BODY}] * BATCH})
    node.stop()
    node.start()

    admin = node.admin
    bytes_before, reads_before = reads(node)
    remaining = BATCHES * BATCH
    while remaining > 0:
        messages = admin.expect(200, "POST", f"{QUEUE}/leases", {"max_messages": BATCH, "auto_ack": True})["messages"]
        assert messages
        remaining -= len(messages)

    bytes_after, reads_after = reads(node)
    assert bytes_after - bytes_before < 1.25 * BATCHES * BATCH * len(BODY)
    assert reads_after - reads_before < BATCHES * BATCH / 4
