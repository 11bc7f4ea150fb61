#!/usr/bin/env python3
"""Measures what named things cost a cluster of three nodes: changes, catching up, revocations.

    tests/bench/catalog.py path/to/tertulia [--objects N] [--operations N] [--rounds N]

Calls between nodes, their bytes and commits for each of --operations changes of a kind; the time of
making --objects queues, and what a node pulls that was away for the last ten, or for all of them;
how long a right is accepted that is taken away, --rounds times, also while a node is frozen. 0
leaves a part out.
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
# A user may have so many.
QUEUES_PER_USER = 10_000
SESSIONS_PER_USER = 100
LATE = 10
WORKERS = 12
# For how long the cluster is watched while nobody asks anything of it.
IDLE_SECONDS = 10
# By then the others have asked for the news, and free names are forgotten.
SETTLE_SECONDS = 6
WAIT_SECONDS = 900
# A node that rate-limits or is overloaded responds with 429 or 503, and the request is retried.
CLIENT_OPTIONS = {"keep_alive": True, "timeout": 60, "retry_interval": 1}
# Rounds with a frozen node take some seconds each.
FROZEN_ROUNDS = 3

SERIES = {
    "control": 'tertulia_peer_calls_total{class="control"}',
    "data": 'tertulia_peer_calls_total{class="data"}',
    "repair": 'tertulia_peer_calls_total{class="repair"}',
    "bytes": "tertulia_peer_bytes_total{",
    "commits": "tertulia_commits_total",
    "pulled": "tertulia_records_pulled_total",
}


def args():
    parse = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parse.add_argument("binary")
    parse.add_argument("--objects", type=int, default=100_000)
    parse.add_argument("--operations", type=int, default=200)
    parse.add_argument("--rounds", type=int, default=50)
    return parse.parse_args()


until = functools.partial(wait_until, timeout=WAIT_SECONDS, interval=0.02)


@contextlib.contextmanager
def running_cluster(binary):
    """A cluster with the administrator `root`."""
    with Sandbox(binary) as sandbox:
        cluster = sandbox.cluster(NODES, LOG__LEVEL="warn").start()
        cluster.nodes[0].register("root", **CLIENT_OPTIONS)
        yield cluster


def root_client(cluster, index=0):
    return cluster.nodes[index].client("root", **CLIENT_OPTIONS)


def session_client(node, token):
    return Client(node.port, node.ca_file, f"Bearer {token}", **CLIENT_OPTIONS)


def counters(cluster):
    """The sums over all running nodes, and the time."""
    running = [node for node in cluster.nodes if node.process.poll() is None]
    samples = [sample for node in running for sample in node.metrics().items()]
    sums = {name: sum(value for series, value in samples if series.startswith(prefix)) for name, prefix in SERIES.items()}
    return sums | {"cpu": sum(node.cpu_seconds() for node in running), "seconds": time.monotonic()}


def rise(before, after):
    return {name: after[name] - before[name] for name in after}


# ---- what a change costs -------------------------------------------------------------------------


def operations(cluster, count):
    """One after the other. Each second in which something changed costs some calls and commits
    more, whatever it was: that shows where an operation takes long, as a login does."""
    root, tokens = root_client(cluster), []
    visitors = [f"visitor{n}" for n in range(-(-count // SESSIONS_PER_USER))]
    for name in [*visitors, "guest"]:
        body = {"username": name, "password": PASSWORD}
        root.expect(201, "POST", "/v1/users", body)
    grant = "/v1/queues/made-{}/grants/guest"
    kinds = {
        "create a queue": lambda n: root.expect(201, "PUT", f"/v1/queues/made-{n}", {}),
        "log in": lambda n: tokens.append(cluster.nodes[0].log_in(visitors[n // SESSIONS_PER_USER], **CLIENT_OPTIONS)),
        "give a grant": lambda n: root.expect(200, "PUT", grant.format(n), {"rights": ["send"]}),
        "revoke a grant": lambda n: root.expect(204, "DELETE", grant.format(n)),
        "log out": lambda n: session_client(cluster.nodes[0], tokens[n]).expect(204, "DELETE", "/v1/sessions/current"),
        "delete a queue": lambda n: root.expect(204, "DELETE", f"/v1/queues/made-{n}"),
    }
    print(f"\nMean of {count}, less what idle nodes do; calls by class")
    print(f"{'':16}{'control':>9}{'data':>9}{'repair':>9}{'bytes':>9}{'commits':>9}{'ms':>9}")
    names = ["control", "data", "repair", "bytes", "commits"]
    for label, act in kinds.items():
        before = counters(cluster)
        time.sleep(IDLE_SECONDS)
        idle = rise(before, counters(cluster))
        before = counters(cluster)
        for n in range(count):
            act(n)
        took = time.monotonic() - before["seconds"]
        time.sleep(SETTLE_SECONDS)
        cost = rise(before, counters(cluster))
        share = cost["seconds"] / idle["seconds"]
        means = [(cost[name] - idle[name] * share) / count for name in names]
        print(f"{label:16}" + "".join(f"{mean:9.1f}" for mean in [*means, took * 1000 / count]),
              flush=True)
    print("idle, per second" + "".join(f"{idle[name] / idle['seconds']:9.1f}" for name in names))


# ---- a large catalog -----------------------------------------------------------------------------


def fill(cluster, count, through):
    """Makes queues through some of the nodes at once."""
    owners = [f"owner{n}" for n in range(-(-count // QUEUES_PER_USER))]
    for owner in owners:
        cluster.nodes[0].register(owner, **CLIENT_OPTIONS)

    def make(worker):
        node = cluster.nodes[through[worker % len(through)]]
        clients = [node.client(owner, **CLIENT_OPTIONS) for owner in owners]
        for n in range(worker, count, WORKERS):
            clients[n // QUEUES_PER_USER].expect(201, "PUT", f"/v1/queues/queue-{n}", {})

    before = counters(cluster)
    run_concurrently(WORKERS, make)
    cost = rise(before, counters(cluster))
    print(f"{count} queues made through {len(through)} nodes: {cost['seconds']:.1f} s, "
          f"{count / cost['seconds']:.0f}/s, {cost['cpu'] * 1000 / count:.1f} ms of processor each",
          flush=True)


def listed(client):
    """How many queues a node knows by itself: a list asks no other."""
    count, cursor = 0, ""
    while cursor is not None:
        page = client.expect(200, "GET", f"/v1/queues?limit=500{cursor}")
        count += len(page["items"])
        cursor = f"&cursor={page['next_cursor']}" if "next_cursor" in page else None
    return count


def has_heard_all(client):
    """Whether the node has compared its records with those of each other one in this life."""
    workers = client.expect(200, "GET", "/v1/cluster/workers")["items"]
    heard = [it for it in workers if it["name"].startswith("records of ")]
    return len(heard) == NODES - 1 and all(
        it["state"] == "idle" and "last_run_at" in it for it in heard)


def comes_back(cluster, missed, count):
    """Starts the last node, which has missed so many of all queues, and watches it catch up."""
    def tell(label, cost):
        calls = cost["control"] + cost["data"] + cost["repair"]
        print(f"  {label:34}{cost['seconds']:9.1f}{calls:9.0f}{cost['bytes'] / (1 << 20):9.2f}"
              f"{cost['pulled']:9.0f}{cost['cpu']:9.1f}", flush=True)

    print(f"A node comes back that missed {missed} of {count} queues")
    print(f"  {'':34}{'s':>9}{'calls':>9}{'MiB':>9}{'pulled':>9}{'cpu s':>9}")
    before, node = counters(cluster), cluster.nodes[-1]
    node.spawn()
    last = f"/v1/queues/late-{LATE - 1}"
    until("a response", lambda: node.status(last, "root") == 200)
    tell("until it answers for the last one", rise(before, counters(cluster)))
    node.wait_until_ready(WAIT_SECONDS)
    tell("until it is ready", rise(before, counters(cluster)))
    root = root_client(cluster, -1)
    until("caught up", lambda: has_heard_all(root))
    now = counters(cluster)
    tell("until it has them all", rise(before, now))
    time.sleep(IDLE_SECONDS)
    tell(f"in the next {IDLE_SECONDS} s", rise(now, counters(cluster)))
    found = listed(root)
    if found != count:
        raise SystemExit(f"catalog: it lists {found} queues of {count}")


def make_late(cluster):
    for n in range(LATE):
        root_client(cluster).expect(201, "PUT", f"/v1/queues/late-{n}", {})
    # What is on its way to the node that is away is given up by then.
    time.sleep(SETTLE_SECONDS)


def catalog(binary, count):
    print()
    with running_cluster(binary) as cluster:
        fill(cluster, count, [0, 1, 2])
        cluster.nodes[-1].kill()
        make_late(cluster)
        comes_back(cluster, LATE, count + LATE)
    with running_cluster(binary) as cluster:
        cluster.nodes[-1].kill()
        fill(cluster, count, [0, 1])
        make_late(cluster)
        comes_back(cluster, count + LATE, count + LATE)


# ---- how long a right that was taken is accepted -------------------------------------------------


class Watch(threading.Thread):
    """Uses a right at one node all the time."""

    def __init__(self, node, token, request):
        super().__init__(daemon=True)
        self.client, self.request = session_client(node, token), request
        self.accepted, self.refused, self.over = threading.Event(), None, False
        # When the last request began that was accepted.
        self.last = None
        self.start()

    def run(self):
        while not self.over:
            began = time.monotonic()
            status = self.client.request(*self.request).status
            if status == 200:
                self.last, self.refused = began, None
                self.accepted.set()
            elif status in (401, 403) and self.refused is None:
                self.refused = time.monotonic()
            time.sleep(0.002)


def revoke(cluster, token, request, take, watched):
    """Takes a right away while it is used: ms until it is answered, and until all refuse."""
    watches = [Watch(cluster.nodes[at], token, request) for at in watched]
    try:
        if not all(watch.accepted.wait(30) for watch in watches):
            raise SystemExit(f"catalog: {request}: refused before the right was taken")
        began = time.monotonic()
        take()
        answered = time.monotonic()
        until("refused", lambda: all(watch.refused for watch in watches), interval=0.005)
    finally:
        for watch in watches:
            watch.over = True
            watch.join(60)
    if any(watch.last > answered for watch in watches):
        raise SystemExit(f"catalog: {request}: accepted after its end was answered")
    return (answered - began) * 1000, (max(w.refused for w in watches) - began) * 1000


def tell_times(label, times):
    for name, some in zip(("answered", "refused everywhere"), zip(*times)):
        some = sorted(some)
        print(f"{label + ', ' + name:52}{some[len(some) // 2]:9.1f}{some[-1]:9.1f}", flush=True)


def revocations(cluster, rounds):
    cluster.nodes[0].register("holder", **CLIENT_OPTIONS)
    root, guest = root_client(cluster), cluster.tokens["holder"]
    root.expect(201, "PUT", "/v1/queues/shared", {})
    grant = "/v1/queues/shared/grants/holder"

    def a_grant():
        root.expect(200, "PUT", grant, {"rights": ["manage"]})
        # It changes nothing, and needs no other node as long as it is allowed.
        request = ("PATCH", "/v1/queues/shared", {})
        return guest, request, lambda: root.expect(204, "DELETE", grant)

    def a_session():
        token = cluster.nodes[0].log_in("holder", **CLIENT_OPTIONS)
        client = session_client(cluster.nodes[0], token)
        return token, ("GET", "/v1/users/me"), lambda: client.expect(204, "DELETE", "/v1/sessions/current")

    print(f"\n{'Revocations, ms':52}{'median':>9}{'max':>9}")
    for label, make in (("grant", a_grant), ("session", a_session)):
        tell_times(label, [revoke(cluster, *make(), [1, 2]) for _ in range(rounds)])
    for label, make in (("grant", a_grant), ("session", a_session)):
        times, woken = [], []
        for _ in range(FROZEN_ROUNDS):
            token, request, take = make()
            frozen = cluster.nodes[-1]
            client = session_client(frozen, token)
            client.request(*request)
            frozen.process.send_signal(signal.SIGSTOP)
            times.append(revoke(cluster, token, request, take, [1]))
            # It lies there when the node wakes up.
            connection = client.send(*request)
            began = time.monotonic()
            frozen.process.send_signal(signal.SIGCONT)
            status = connection.getresponse().status
            woken.append(f"{status} after {(time.monotonic() - began) * 1000:.0f} ms")
            if status == 200:
                raise SystemExit(f"catalog: {request}: accepted by a node that was frozen")
            frozen.wait_until_ready(WAIT_SECONDS)
            time.sleep(2)
        tell_times(f"{label}, one node frozen", times)
        print(f"  the frozen node, as it wakes up: {', '.join(woken)}", flush=True)


def main():
    given = args()
    exit_on_sigterm()
    binary = given.binary
    if given.operations or given.rounds:
        with running_cluster(binary) as cluster:
            if given.operations:
                operations(cluster, given.operations)
            if given.rounds:
                revocations(cluster, given.rounds)
    if given.objects:
        catalog(binary, given.objects)


if __name__ == "__main__":
    main()
