#!/usr/bin/env python3
"""Measures the cost of metadata changes, catch-up and revocations on a three-node cluster.

    tests/bench/catalog.py path/to/tertulia [--objects N] [--operations N] [--rounds N]

--operations  Performs N changes of each kind, and reports peer calls, bytes and commits per change.
--objects     Times the creation of N queues. Then measures the catch-up of a node that was offline
              while the last ten queues, or all of them, were created.
--rounds      Measures N times how long a revoked permission or session is still accepted. Then
              repeats the measurement with one node frozen.

Set an option to 0 to skip that part.
"""

import argparse
import contextlib
import functools
import signal
import sys
import threading
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness import PASSWORD, Client, Sandbox, exit_on_sigterm, run_concurrently, wait_until

NODES = 3
# Per-user quotas.
QUEUES_PER_USER = 10_000
SESSIONS_PER_USER = 100
# Number of queues that are created last, while one node is offline.
LATE_QUEUES = 10
THREADS = 12
# How long to observe the cluster while it receives no requests.
IDLE_SECONDS = 10
# Long enough for the peers to pull the changes and for tombstones to be collected.
SETTLE_SECONDS = 6
WAIT_SECONDS = 900
# A node that rate-limits or is overloaded responds with 429 or 503, and the request is retried.
CLIENT_OPTIONS = {"keep_alive": True, "timeout": 60, "retry_interval": 1}
# Rounds with a frozen node take several seconds each.
FROZEN_ROUNDS = 3

SERIES = {
    "control": 'tertulia_peer_calls_total{class="control"}',
    "data": 'tertulia_peer_calls_total{class="data"}',
    "repair": 'tertulia_peer_calls_total{class="repair"}',
    "bytes": "tertulia_peer_bytes_total{",
    "commits": "tertulia_commits_total",
    "pulled": "tertulia_records_pulled_total",
}


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("binary")
    parser.add_argument("--objects", type=int, default=100_000)
    parser.add_argument("--operations", type=int, default=200)
    parser.add_argument("--rounds", type=int, default=50)
    return parser.parse_args()


wait_for = functools.partial(wait_until, timeout=WAIT_SECONDS, interval=0.02)


@contextlib.contextmanager
def running_cluster(binary):
    """Runs a cluster with the administrator `root`."""
    with Sandbox(binary) as sandbox:
        cluster = sandbox.cluster(NODES, LOG__LEVEL="warn").start()
        cluster.nodes[0].register("root", **CLIENT_OPTIONS)
        yield cluster


def root_client(cluster, index=0):
    return cluster.nodes[index].client("root", **CLIENT_OPTIONS)


def session_client(node, token):
    return Client(node.port, node.ca_file, f"Bearer {token}", **CLIENT_OPTIONS)


def read_counters(cluster):
    """Returns the counters summed over all running nodes, plus their CPU time and a timestamp."""
    running = [node for node in cluster.nodes if node.process.poll() is None]
    samples = [sample for node in running for sample in node.metrics().items()]
    sums = {name: sum(value for series, value in samples if series.startswith(prefix)) for name, prefix in SERIES.items()}
    return sums | {"cpu": sum(node.cpu_seconds() for node in running), "seconds": time.monotonic()}


def delta(before, after):
    return {name: after[name] - before[name] for name in after}


# ---- cost per change -----------------------------------------------------------------------------


def measure_operations(cluster, count):
    """Runs each kind of operation `count` times in sequence, and prints its mean cost.

    Every second that contains any change adds a few calls and commits. This overhead is visible in the results of
    slow operations such as login.
    """
    root, tokens = root_client(cluster), []
    login_users = [f"visitor{n}" for n in range(-(-count // SESSIONS_PER_USER))]
    for name in [*login_users, "guest"]:
        body = {"username": name, "password": PASSWORD}
        root.expect(201, "POST", "/v1/users", body)
    grant = "/v1/queues/test-{}/grants/guest"
    kinds = {
        "create a queue": lambda n: root.expect(201, "PUT", f"/v1/queues/test-{n}", {}),
        "log in": lambda n: tokens.append(cluster.nodes[0].log_in(login_users[n // SESSIONS_PER_USER], **CLIENT_OPTIONS)),
        "add a grant": lambda n: root.expect(200, "PUT", grant.format(n), {"permissions": ["send"]}),
        "revoke a grant": lambda n: root.expect(204, "DELETE", grant.format(n)),
        "log out": lambda n: session_client(cluster.nodes[0], tokens[n]).expect(204, "DELETE", "/v1/sessions/current"),
        "delete a queue": lambda n: root.expect(204, "DELETE", f"/v1/queues/test-{n}"),
    }
    print(f"\nMean of {count} operations, excluding idle activity; calls are split by class")
    print(f"{'':16}{'control':>9}{'data':>9}{'repair':>9}{'bytes':>9}{'commits':>9}{'ms':>9}")
    names = ["control", "data", "repair", "bytes", "commits"]
    for label, operation in kinds.items():
        before = read_counters(cluster)
        time.sleep(IDLE_SECONDS)
        idle = delta(before, read_counters(cluster))
        before = read_counters(cluster)
        for n in range(count):
            operation(n)
        elapsed = time.monotonic() - before["seconds"]
        time.sleep(SETTLE_SECONDS)
        cost = delta(before, read_counters(cluster))
        idle_scale = cost["seconds"] / idle["seconds"]
        means = [(cost[name] - idle[name] * idle_scale) / count for name in names]
        print(f"{label:16}" + "".join(f"{mean:9.1f}" for mean in [*means, elapsed * 1000 / count]),
              flush=True)
    print("idle, per second" + "".join(f"{idle[name] / idle['seconds']:9.1f}" for name in names))


# ---- a large catalog -----------------------------------------------------------------------------


def populate_catalog(cluster, count, node_indexes):
    """Creates `count` queues concurrently, using the nodes with the given indexes."""
    owners = [f"owner{n}" for n in range(-(-count // QUEUES_PER_USER))]
    for owner in owners:
        cluster.nodes[0].register(owner, **CLIENT_OPTIONS)

    def create_queues(thread):
        node = cluster.nodes[node_indexes[thread % len(node_indexes)]]
        clients = [node.client(owner, **CLIENT_OPTIONS) for owner in owners]
        for n in range(thread, count, THREADS):
            clients[n // QUEUES_PER_USER].expect(201, "PUT", f"/v1/queues/queue-{n}", {})

    before = read_counters(cluster)
    run_concurrently(THREADS, create_queues)
    cost = delta(before, read_counters(cluster))
    print(f"{count} queues created through {len(node_indexes)} nodes: {cost['seconds']:.1f} s, "
          f"{count / cost['seconds']:.0f}/s, {cost['cpu'] * 1000 / count:.1f} ms of CPU each",
          flush=True)


def count_queues(client):
    """Returns the number of queues in a node's local catalog. Listing does not query other nodes."""
    count, cursor = 0, ""
    while cursor is not None:
        page = client.expect(200, "GET", f"/v1/queues?limit=500{cursor}")
        count += len(page["items"])
        cursor = f"&cursor={page['next_cursor']}" if "next_cursor" in page else None
    return count


def has_synced_with_all_peers(client):
    """Returns whether the node has synced its metadata with every peer since it started."""
    tasks = client.expect(200, "GET", "/v1/cluster/tasks")["items"]
    syncs = [task for task in tasks if task["name"].startswith("metadata_sync:")]
    return len(syncs) == NODES - 1 and all(
        task["state"] == "idle" and "last_run_at" in task for task in syncs)


def measure_catch_up(cluster, missed, count):
    """Restarts the last node, which has missed `missed` of the `count` queues, and measures its catch-up."""
    def print_row(label, cost):
        calls = cost["control"] + cost["data"] + cost["repair"]
        print(f"  {label:34}{cost['seconds']:9.1f}{calls:9.0f}{cost['bytes'] / (1 << 20):9.2f}"
              f"{cost['pulled']:9.0f}{cost['cpu']:9.1f}", flush=True)

    print(f"Catch-up of a node that missed {missed} of {count} queues")
    print(f"  {'':34}{'s':>9}{'calls':>9}{'MiB':>9}{'pulled':>9}{'cpu s':>9}")
    before, node = read_counters(cluster), cluster.nodes[-1]
    node.spawn()
    last = f"/v1/queues/late-{LATE_QUEUES - 1}"
    wait_for("the node serves the newest queue", lambda: node.status(last, "root") == 200)
    print_row("until it serves the newest queue", delta(before, read_counters(cluster)))
    node.wait_until_ready(WAIT_SECONDS)
    print_row("until it is ready", delta(before, read_counters(cluster)))
    root = root_client(cluster, -1)
    wait_for("the node has caught up", lambda: has_synced_with_all_peers(root))
    now = read_counters(cluster)
    print_row("until it has all queues", delta(before, now))
    time.sleep(IDLE_SECONDS)
    print_row(f"in the next {IDLE_SECONDS} s", delta(now, read_counters(cluster)))
    found = count_queues(root)
    if found != count:
        raise SystemExit(f"catalog: the restarted node lists {found} of {count} queues")


def create_late_queues(cluster):
    for n in range(LATE_QUEUES):
        root_client(cluster).expect(201, "PUT", f"/v1/queues/late-{n}", {})
    # Wait until pending requests to the offline node have been abandoned.
    time.sleep(SETTLE_SECONDS)


def measure_catalog(binary, count):
    print()
    with running_cluster(binary) as cluster:
        populate_catalog(cluster, count, [0, 1, 2])
        cluster.nodes[-1].kill()
        create_late_queues(cluster)
        measure_catch_up(cluster, LATE_QUEUES, count + LATE_QUEUES)
    with running_cluster(binary) as cluster:
        cluster.nodes[-1].kill()
        populate_catalog(cluster, count, [0, 1])
        create_late_queues(cluster)
        measure_catch_up(cluster, count + LATE_QUEUES, count + LATE_QUEUES)


# ---- revocation latency --------------------------------------------------------------------------


class AccessProbe(threading.Thread):
    """Repeatedly sends an authorized request to one node, and records when the node starts rejecting it."""

    def __init__(self, node, token, request):
        super().__init__(daemon=True)
        self.client, self.request = session_client(node, token), request
        self.accepted, self.rejected_at, self.stopped = threading.Event(), None, False
        # Start time of the most recent accepted request.
        self.last_accepted_at = None
        self.start()

    def run(self):
        while not self.stopped:
            started = time.monotonic()
            status = self.client.request(*self.request).status
            if status == 200:
                self.last_accepted_at, self.rejected_at = started, None
                self.accepted.set()
            elif status in (401, 403) and self.rejected_at is None:
                self.rejected_at = time.monotonic()
            time.sleep(0.002)


def time_revocation(cluster, token, request, revoke, node_indexes):
    """Revokes access while it is in use.

    Returns the milliseconds until the revocation is acknowledged, and until all probed nodes reject the request.
    """
    probes = [AccessProbe(cluster.nodes[index], token, request) for index in node_indexes]
    try:
        if not all(probe.accepted.wait(30) for probe in probes):
            raise SystemExit(f"catalog: {request}: rejected before the revocation")
        started = time.monotonic()
        revoke()
        acknowledged = time.monotonic()
        wait_for("all nodes reject the request", lambda: all(probe.rejected_at for probe in probes), interval=0.005)
    finally:
        for probe in probes:
            probe.stopped = True
            probe.join(60)
    if any(probe.last_accepted_at > acknowledged for probe in probes):
        raise SystemExit(f"catalog: {request}: accepted after the revocation was acknowledged")
    return (acknowledged - started) * 1000, (max(probe.rejected_at for probe in probes) - started) * 1000


def print_times(label, times):
    for name, samples in zip(("acknowledged", "rejected everywhere"), zip(*times)):
        samples = sorted(samples)
        print(f"{label + ', ' + name:52}{samples[len(samples) // 2]:9.1f}{samples[-1]:9.1f}", flush=True)


def measure_revocations(cluster, rounds):
    cluster.nodes[0].register("grantee", **CLIENT_OPTIONS)
    root, guest = root_client(cluster), cluster.tokens["grantee"]
    root.expect(201, "PUT", "/v1/queues/shared", {})
    grant = "/v1/queues/shared/grants/grantee"

    def prepare_grant():
        root.expect(200, "PUT", grant, {"permissions": ["manage"]})
        # An empty PATCH changes nothing, so it involves no other node as long as it is authorized.
        request = ("PATCH", "/v1/queues/shared", {})
        return guest, request, lambda: root.expect(204, "DELETE", grant)

    def prepare_session():
        token = cluster.nodes[0].log_in("grantee", **CLIENT_OPTIONS)
        client = session_client(cluster.nodes[0], token)
        return token, ("GET", "/v1/users/me"), lambda: client.expect(204, "DELETE", "/v1/sessions/current")

    print(f"\n{'Revocations, ms':52}{'median':>9}{'max':>9}")
    for label, prepare in (("grant", prepare_grant), ("session", prepare_session)):
        print_times(label, [time_revocation(cluster, *prepare(), [1, 2]) for _ in range(rounds)])
    for label, prepare in (("grant", prepare_grant), ("session", prepare_session)):
        times, resumed = [], []
        for _ in range(FROZEN_ROUNDS):
            token, request, revoke = prepare()
            frozen = cluster.nodes[-1]
            client = session_client(frozen, token)
            client.request(*request)
            frozen.process.send_signal(signal.SIGSTOP)
            times.append(time_revocation(cluster, token, request, revoke, [1]))
            # This request is already waiting in the socket when the node resumes.
            connection = client.send(*request)
            started = time.monotonic()
            frozen.process.send_signal(signal.SIGCONT)
            status = connection.getresponse().status
            resumed.append(f"{status} after {(time.monotonic() - started) * 1000:.0f} ms")
            if status == 200:
                raise SystemExit(f"catalog: {request}: accepted by a node that was frozen")
            frozen.wait_until_ready(WAIT_SECONDS)
            time.sleep(2)
        print_times(f"{label}, one node frozen", times)
        print(f"  first response of the frozen node after resuming: {', '.join(resumed)}", flush=True)


def main():
    options = parse_arguments()
    exit_on_sigterm()
    binary = options.binary
    if options.operations or options.rounds:
        with running_cluster(binary) as cluster:
            if options.operations:
                measure_operations(cluster, options.operations)
            if options.rounds:
                measure_revocations(cluster, options.rounds)
    if options.objects:
        measure_catalog(binary, options.objects)


if __name__ == "__main__":
    main()
