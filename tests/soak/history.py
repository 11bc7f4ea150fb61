"""The record of a run: a file with one JSON object per line. Times are readings of the system's monotonic clock.

| kind | meaning | fields |
| --- | --- | --- |
| sent | a send has ended | target, key, digest, action, group, delay, started, finished, outcome, and for the REST client is_urgent and attempts |
| resent | a confirmed message was sent again with its key | target, key, duplicate (None if the API does not say) |
| delivered | the broker handed out a message | source, uuid, key, digest, at, requested (the start of the receive, if any) |
| handled | a handler has decided what to do | source, uuid, action, at |
| acked | the broker has confirmed an acknowledgment | source, uuid, at |
| leased | the REST client has let go of a lease | place, id, token, requested, at, held_until, lost_early |
| removed | a purge or a cancellation has ended | source, key (None for a purge), started, finished, is_confirmed |
| subscribed | a late subscription has been created | source, at |
| error | a client reported an error | client, text, is_expected, at |
| backup | a backup was restored | started, finished, contents (the keys in each source) |
| period | a fault-free period, a fault or an operation has ended | name, started, finished |
| exited | a program of fleet.py has exited | name, pool, signalled, is_killed, at |
| sample | a measurement | memory, disk, cpu_seconds, harness_cpu_seconds, idle_seconds, machine_seconds, at |

The REST client adds `place` and `id` to its deliveries and acknowledgments: the queue or subscription that it received from, which
may be a detour of the source, and the message's id there. It holds a lease at least from `at` to `held_until`.

An action is `process`, `retry` or `reject`. An outcome is `confirmed`, `unknown` or `not_stored`.
"""

import collections
import contextlib
import json
import threading
import time
import zlib
from datetime import datetime

FAULT_FREE = "fault-free"
DEPLOY_WORKERS = "deploy the workers"
KILL_WORKERS = "kill the workers"
START_COPY = "start a copy"


def is_node_fault(period):
    """Returns whether a period may have disturbed a member of the cluster."""
    return period["name"] not in (FAULT_FREE, DEPLOY_WORKERS, KILL_WORKERS, START_COPY)


def announce(step):
    print(f"{time.strftime('%H:%M:%S')} {step}", flush=True)


def digest(body):
    return zlib.crc32(body.encode())


def tick_key(target, timestamp):
    return f"{target}@{timestamp:.0f}"


def key_of(message):
    """Returns the key of a message in the form that the API uses. All ticks of a schedule have the same body."""
    key = json.loads(message["body"])["key"]
    return (
        tick_key(key, datetime.fromisoformat(message["scheduled_at"]).timestamp()) if "scheduled_at" in message else key
    )


class History:
    """Writes the records. They stay out of memory during the run, where garbage collection would distort latencies.

    `newest` maps each source to the time at which its newest delivered message was created.
    """

    def __init__(self, path):
        self.newest = collections.defaultdict(float)
        self._path = path
        self._file = open(path, "w")
        self._lock = threading.Lock()

    def add(self, kind, **fields):
        line = json.dumps({"kind": kind, "at": time.monotonic()} | fields) + "\n"
        with self._lock:
            if not self._file.closed:
                self._file.write(line)

    def add_delivery(self, source, message, requested, **fields):
        self.add(
            "delivered",
            source=source,
            uuid=message["uuid"],
            key=key_of(message),
            digest=digest(message["body"]),
            requested=requested,
            **fields,
        )
        with self._lock:
            self.newest[source] = max(self.newest[source], json.loads(message["body"]).get("created", time.monotonic()))

    @contextlib.contextmanager
    def period(self, name):
        announce(name)
        started = time.monotonic()
        try:
            yield
        finally:
            self.add("period", name=name, started=started, finished=time.monotonic())

    def close(self):
        """Ignores later records, and returns the earlier ones by kind."""
        with self._lock:
            self._file.close()
        records = collections.defaultdict(list)
        with open(self._path) as lines:
            for record in map(json.loads, lines):
                records[record["kind"]].append(record)
        return records
