#!/usr/bin/env python3
"""Measures what named things cost a cluster of three nodes: changes, catching up, revocations.

    tests/catalog.py path/to/tertulia [--objects N] [--operations N] [--rounds N]

Calls between nodes, their bytes and commits for each of --operations changes of a kind; the time of
making --objects queues, and what a node pulls that was away for the last ten, or for all of them;
how long a right is accepted that is taken away, --rounds times, also while a node is frozen. 0
leaves a part out. Ports: CATALOG_PORT, or 17700, and those up to 21 above.
"""

import argparse
import base64
import concurrent.futures
import http.client
import json
import os
import re
import shutil
import signal
import ssl
import subprocess
import sys
import tempfile
import threading
import time

PORT = int(os.environ.get("CATALOG_PORT", "17700"))
PHRASE = "a phrase as long as it likes"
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
KEPT_SECONDS = 30
# Rounds with a frozen node take some seconds each.
FROZEN_ROUNDS = 3

SERIES = {
    "control": r'tertulia_peer_calls_total\{class="control"\}',
    "data": r'tertulia_peer_calls_total\{class="data"\}',
    "repair": r'tertulia_peer_calls_total\{class="repair"\}',
    "bytes": r"tertulia_peer_bytes_total\{.*\}",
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


def until(what, test, pause=0.02):
    """Waits until the test passes."""
    end = time.monotonic() + WAIT_SECONDS
    while not test():
        if time.monotonic() > end:
            raise SystemExit(f"catalog: {what}: not within {WAIT_SECONDS} s")
        time.sleep(pause)


class Node:
    def __init__(self, binary, folder, at, secret):
        self.binary, self.folder, self.port = binary, f"{folder}/node-{at + 1}", PORT + 10 * at
        self.process = None
        seeds = ",".join(f"127.0.0.1:{PORT + 10 * n + 1}" for n in range(NODES))
        self.env = {k: v for k, v in os.environ.items() if not k.startswith("TERTULIA_")} | {
            "TERTULIA_SECRET": secret,
            "TERTULIA_DATA_DIR": self.folder,
            "TERTULIA_HTTP__LISTEN": f"127.0.0.1:{self.port}",
            "TERTULIA_CLUSTER__LISTEN": f"127.0.0.1:{self.port + 1}",
            "TERTULIA_CLUSTER__SEEDS": seeds,
            "TERTULIA_CLUSTER__BOOTSTRAP_EXPECT": str(NODES),
            "TERTULIA_LOG__LEVEL": "warn",
        }

    def start(self):
        with open(f"{self.folder}.log", "ab") as log:
            self.process = subprocess.Popen(
                [self.binary, "serve"], env=self.env, stdout=log, stderr=log)

    def answers(self, path, token=None):
        """Whether it runs already and answers this with 200."""
        if self.process.poll() is not None:
            with open(f"{self.folder}.log", encoding="utf-8", errors="replace") as log:
                raise SystemExit(f"catalog: a node ended: {log.read()[-2000:]}")
        try:
            return Client(self, token).call("GET", path)[0] == 200
        except (OSError, http.client.HTTPException):
            return False

    def is_ready(self):
        return self.answers("/readyz")

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def counters(self):
        text = Client(self).call("GET", "/metrics")[1].decode()
        found = {name: re.findall(f"^{it} (.+)$", text, re.M) for name, it in SERIES.items()}
        return {name: sum(map(float, values)) for name, values in found.items()}

    def cpu(self):
        """The processor time that its process has had, in seconds."""
        with open(f"/proc/{self.process.pid}/stat", encoding="utf-8") as stat:
            fields = stat.read().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


class Cluster:
    """Three nodes and their first user, who administers."""

    def __init__(self, binary):
        self.folder = tempfile.mkdtemp()
        secret = base64.b64encode(os.urandom(32)).decode()
        self.nodes = [Node(binary, self.folder, at, secret) for at in range(NODES)]

    def __enter__(self):
        try:
            for node in self.nodes:
                node.start()
            until("ready", lambda: all(node.is_ready() for node in self.nodes))
            self.token = self.user("root")
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        for node in self.nodes:
            node.kill()
        shutil.rmtree(self.folder, ignore_errors=True)

    def user(self, name):
        """Registers a user; a token of it."""
        body = {"username": name, "password": PHRASE}
        Client(self.nodes[0]).call("POST", "/v1/users", body, 201)
        return self.log_in(name)

    def log_in(self, name):
        body = {"username": name, "password": PHRASE}
        text = Client(self.nodes[0]).call("POST", "/v1/sessions", body, 201)[1]
        return json.loads(text)["token"]

    def root(self, at=0):
        return Client(self.nodes[at], self.token)

    def counters(self):
        """Of all nodes that run, with the time."""
        alive = [node for node in self.nodes if node.process.poll() is None]
        found = [node.counters() | {"cpu": node.cpu()} for node in alive]
        sums = {name: sum(one[name] for one in found) for name in found[0]}
        return sums | {"seconds": time.monotonic()}


class Client:
    def __init__(self, node, token=None):
        trust = ssl.create_default_context(cafile=f"{node.folder}/ca.pem")
        self.http = http.client.HTTPSConnection("localhost", node.port, timeout=60, context=trust)
        self.head, self.used = {"authorization": f"Bearer {token}"} if token else {}, 0

    def ask(self, method, path, body=None):
        # The node closes a connection that was idle for long: it is opened anew.
        if time.monotonic() - self.used > KEPT_SECONDS:
            self.http.close()
        self.used = time.monotonic()
        head = self.head | ({} if body is None else {"content-type": "application/json"})
        self.http.request(method, path, None if body is None else json.dumps(body), head)

    def call(self, method, path, body=None, wanted=None):
        for _ in range(100):
            self.ask(method, path, body)
            answer = self.http.getresponse()
            text = answer.read()
            # The node says when it is too much, and how long to wait.
            if answer.status not in (429, 503) or wanted is None:
                break
            time.sleep(int(answer.getheader("retry-after", "1")))
        if wanted is not None and answer.status != wanted:
            raise SystemExit(f"catalog: {method} {path}: {answer.status}: {text[:500]}")
        return answer.status, text


def rise(before, after):
    return {name: after[name] - before[name] for name in after}


# ---- what a change costs -------------------------------------------------------------------------


def operations(cluster, count):
    """One after the other. Each second in which something changed costs some calls and commits
    more, whatever it was: that shows where an operation takes long, as a login does."""
    root, tokens = cluster.root(), []
    visitors = [f"visitor{n}" for n in range(-(-count // SESSIONS_PER_USER))]
    for name in [*visitors, "guest"]:
        body = {"username": name, "password": PHRASE}
        root.call("POST", "/v1/users", body, 201)
    grant = "/v1/queues/made-{}/grants/guest"
    kinds = {
        "create a queue": lambda n: root.call("PUT", f"/v1/queues/made-{n}", {}, 201),
        "log in": lambda n: tokens.append(cluster.log_in(visitors[n // SESSIONS_PER_USER])),
        "give a grant": lambda n: root.call("PUT", grant.format(n), {"rights": ["send"]}, 200),
        "revoke a grant": lambda n: root.call("DELETE", grant.format(n), None, 204),
        "log out": lambda n: Client(cluster.nodes[0], tokens[n]).call(
            "DELETE", "/v1/sessions/current", None, 204),
        "delete a queue": lambda n: root.call("DELETE", f"/v1/queues/made-{n}", None, 204),
    }
    print(f"\nMean of {count}, less what idle nodes do; calls by class")
    print(f"{'':16}{'control':>9}{'data':>9}{'repair':>9}{'bytes':>9}{'commits':>9}{'ms':>9}")
    names = ["control", "data", "repair", "bytes", "commits"]
    for label, act in kinds.items():
        before = cluster.counters()
        time.sleep(IDLE_SECONDS)
        idle = rise(before, cluster.counters())
        before = cluster.counters()
        for n in range(count):
            act(n)
        took = time.monotonic() - before["seconds"]
        time.sleep(SETTLE_SECONDS)
        cost = rise(before, cluster.counters())
        share = cost["seconds"] / idle["seconds"]
        means = [(cost[name] - idle[name] * share) / count for name in names]
        print(f"{label:16}" + "".join(f"{mean:9.1f}" for mean in [*means, took * 1000 / count]),
              flush=True)
    print("idle, per second" + "".join(f"{idle[name] / idle['seconds']:9.1f}" for name in names))


# ---- a large catalog -----------------------------------------------------------------------------


def fill(cluster, count, through):
    """Makes queues through some of the nodes at once."""
    tokens = [cluster.user(f"owner{n}") for n in range(-(-count // QUEUES_PER_USER))]

    def make(worker):
        node = cluster.nodes[through[worker % len(through)]]
        clients = [Client(node, token) for token in tokens]
        for n in range(worker, count, WORKERS):
            if over.is_set():
                return
            clients[n // QUEUES_PER_USER].call("PUT", f"/v1/queues/queue-{n}", {}, 201)

    before, over = cluster.counters(), threading.Event()
    with concurrent.futures.ThreadPoolExecutor(WORKERS) as pool:
        try:
            made = [pool.submit(make, worker) for worker in range(WORKERS)]
            for done in concurrent.futures.as_completed(made):
                done.result()
        finally:
            # Nobody goes on when one has failed.
            over.set()
    cost = rise(before, cluster.counters())
    print(f"{count} queues made through {len(through)} nodes: {cost['seconds']:.1f} s, "
          f"{count / cost['seconds']:.0f}/s, {cost['cpu'] * 1000 / count:.1f} ms of processor each",
          flush=True)


def listed(client):
    """How many queues a node knows by itself: a list asks no other."""
    count, cursor = 0, ""
    while cursor is not None:
        page = json.loads(client.call("GET", f"/v1/queues?limit=500{cursor}", None, 200)[1])
        count += len(page["items"])
        cursor = f"&cursor={page['next_cursor']}" if "next_cursor" in page else None
    return count


def has_heard_all(client):
    """Whether the node has compared its records with those of each other one in this life."""
    workers = json.loads(client.call("GET", "/v1/cluster/workers", None, 200)[1])["items"]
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
    before, node = cluster.counters(), cluster.nodes[-1]
    node.start()
    last = f"/v1/queues/late-{LATE - 1}"
    until("an answer", lambda: node.answers(last, cluster.token))
    tell("until it answers for the last one", rise(before, cluster.counters()))
    until("ready", node.is_ready)
    tell("until it is ready", rise(before, cluster.counters()))
    root = cluster.root(-1)
    until("caught up", lambda: has_heard_all(root))
    now = cluster.counters()
    tell("until it has them all", rise(before, now))
    time.sleep(IDLE_SECONDS)
    tell(f"in the next {IDLE_SECONDS} s", rise(now, cluster.counters()))
    found = listed(root)
    if found != count:
        raise SystemExit(f"catalog: it lists {found} queues of {count}")


def make_late(cluster):
    for n in range(LATE):
        cluster.root().call("PUT", f"/v1/queues/late-{n}", {}, 201)
    # What is on its way to the node that is away is given up by then.
    time.sleep(SETTLE_SECONDS)


def catalog(binary, count):
    print()
    with Cluster(binary) as cluster:
        fill(cluster, count, [0, 1, 2])
        cluster.nodes[-1].kill()
        make_late(cluster)
        comes_back(cluster, LATE, count + LATE)
    with Cluster(binary) as cluster:
        cluster.nodes[-1].kill()
        fill(cluster, count, [0, 1])
        make_late(cluster)
        comes_back(cluster, count + LATE, count + LATE)


# ---- how long a right that was taken is accepted -------------------------------------------------


class Watch(threading.Thread):
    """Uses a right at one node all the time."""

    def __init__(self, node, token, request):
        super().__init__(daemon=True)
        self.client, self.request = Client(node, token), request
        self.accepted, self.refused, self.over = threading.Event(), None, False
        # When the last request began that was accepted.
        self.last = None
        self.start()

    def run(self):
        while not self.over:
            began = time.monotonic()
            status = self.client.call(*self.request)[0]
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
        until("refused", lambda: all(watch.refused for watch in watches), 0.005)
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
    root, guest = cluster.root(), cluster.user("holder")
    root.call("PUT", "/v1/queues/shared", {}, 201)
    grant = "/v1/queues/shared/grants/holder"

    def a_grant():
        root.call("PUT", grant, {"rights": ["manage"]}, 200)
        # It changes nothing, and needs no other node as long as it is allowed.
        request = ("PATCH", "/v1/queues/shared", {})
        return guest, request, lambda: root.call("DELETE", grant, None, 204)

    def a_session():
        token = cluster.log_in("holder")
        client = Client(cluster.nodes[0], token)
        return token, ("GET", "/v1/users/me"), lambda: client.call(
            "DELETE", "/v1/sessions/current", None, 204)

    print(f"\n{'Revocations, ms':52}{'median':>9}{'max':>9}")
    for label, make in (("grant", a_grant), ("session", a_session)):
        tell_times(label, [revoke(cluster, *make(), [1, 2]) for _ in range(rounds)])
    for label, make in (("grant", a_grant), ("session", a_session)):
        times, woken = [], []
        for _ in range(FROZEN_ROUNDS):
            token, request, take = make()
            frozen = cluster.nodes[-1]
            client = Client(frozen, token)
            client.call(*request)
            frozen.process.send_signal(signal.SIGSTOP)
            times.append(revoke(cluster, token, request, take, [1]))
            # It lies there when the node wakes up.
            client.ask(*request)
            began = time.monotonic()
            frozen.process.send_signal(signal.SIGCONT)
            status = client.http.getresponse().status
            woken.append(f"{status} after {(time.monotonic() - began) * 1000:.0f} ms")
            if status == 200:
                raise SystemExit(f"catalog: {request}: accepted by a node that was frozen")
            until("ready", frozen.is_ready)
            time.sleep(2)
        tell_times(f"{label}, one node frozen", times)
        print(f"  the frozen node, as it wakes up: {', '.join(woken)}", flush=True)


def main():
    given = args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    binary = os.path.realpath(given.binary)
    if given.operations or given.rounds:
        with Cluster(binary) as cluster:
            if given.operations:
                operations(cluster, given.operations)
            if given.rounds:
                revocations(cluster, given.rounds)
    if given.objects:
        catalog(binary, given.objects)


if __name__ == "__main__":
    main()
