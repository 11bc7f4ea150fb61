"""Upgrades from the release 0.2.0, and rolls back to it.

`--previous-binary` must be a build of that release, and `E2E_UPGRADE_LEVELS` must be `0.2 0.3`. `.ci/full upgrade-0.2` sets both.
"""

import collections
import contextlib
import time
from datetime import UTC, datetime

import pytest
import standardwebhooks

from harness import MIB, run_concurrently, wait_until
from harness.backlog import BATCH, KINDS
from harness.endpoint import Endpoint
from harness.golden import definitions, differences, run
from test_golden import CORRUPTION_METRICS
from test_upgrade import OLD_LEVEL, TIMEOUT_SECONDS, Load, TrackedBacklog, get, new, old, tertulia, wait_until_connected  # noqa: F401
from upgrade_features import DEFAULT_QUEUES_QUOTA, FEATURES, MINUTELY, User

pytestmark = [pytest.mark.timeout(1_500), pytest.mark.skipif(OLD_LEVEL != "0.2", reason="needs E2E_UPGRADE_LEVELS='0.2 0.3'")]

# Version 0.2 rejects these as unknown.
NEW_SETTINGS = {"TERTULIA_STORE__INDEX_CACHE_BYTES": str(MIB), "TERTULIA_AUTH__DEFAULT_QUOTAS__QUEUES": str(DEFAULT_QUEUES_QUOTA)}
# With this many batches in each backlog, the indexes exceed the cache.
PAGED_BATCHES = 15
FULL_QUEUE_BYTES = 50_000
BODY_BYTES = 1_000

PLAIN, FIFO, FAILING, FAILED, LINKED, PUSHED = (f"queues/load-{it}" for it in ("plain", "fifo", "failing", "failed", "linked", "pushed"))
TOPIC = "topics/load"
LINK, UNREAD, PUSHED_COPY = (f"{TOPIC}/subscriptions/{it}" for it in ("link", "unread", "pushed"))
# Where the load sends, and where each message must arrive.
ROUTES = {PLAIN: [PLAIN], FIFO: [FIFO], FAILING: [FAILED], PUSHED: [PUSHED], TOPIC: [LINKED, UNREAD, PUSHED_COPY]}
UNREPLICATED = "queues/unreplicated"
TICK_SOURCES = {"queues/ticks": "queues/ticks", "topics/ticks": "topics/ticks/subscriptions/all"}


class MixedLoad(Load):
    """Sends plain, keyed and grouped messages, and others that pass through links, dead-letter queues and webhooks.

    `sent` and `received` hold pairs of a source and a number. Unlike `failures`, `violations` are wrong even during a crash.
    """

    PAUSE_SECONDS = 0.3

    def __init__(self, nodes, admin, endpoint):
        self.violations = []
        self._nodes = nodes
        self._endpoint = endpoint
        self._acknowledged_at = {}
        self._groups = collections.defaultdict(list)
        for path in PLAIN, FAILED, LINKED, PUSHED, TOPIC, UNREAD, PUSHED_COPY:
            admin.create(path)
        admin.create(FIFO, ordering="group")
        admin.create(FAILING, dead_letter_queue=FAILED.removeprefix("queues/"))
        admin.create(LINK, deliver_to=LINKED.removeprefix("queues/"))
        self._secrets = {it: admin.call("PUT", f"{it}/push", {"url": endpoint.url(f"/{it}")})["secret"] for it in (PUSHED, PUSHED_COPY)}
        super().__init__(nodes)
        self.pause()

    def resume(self):
        for node in self._nodes:
            self.add(node)

    def pause(self):
        for node in self._nodes:
            self.remove(node)

    @contextlib.contextmanager
    def running(self):
        """Runs the load on every node, and checks that no request fails."""
        self.resume()
        yield
        self.pause()
        assert self.failures == []
        assert self.violations == []

    def step(self, client, number):
        for target, sources in ROUTES.items():
            fields = {"group_id": str(client.port), "dedup_id": str(number)} if target == FIFO else {}
            request = {"messages": [{"body": str(number)} | fields]}
            assert not client.expect(201, "POST", f"/v1/{target}/messages", request)["failed_count"]
            self.sent.update((source, number) for source in sources)
            if fields and client.expect(201, "POST", f"/v1/{target}/messages", request)["results"][0]["status"] == "stored":
                self.violations.append(f"the key {number} was stored twice")
        for source in PLAIN, FIFO, FAILING, FAILED, LINKED:
            self.consume(client, source)

    def consume(self, client, source):
        started = time.monotonic()
        options = {"max_messages": BATCH, "lease_seconds": 15}
        messages = client.expect(200, "POST", f"/v1/{source}/leases", options, {"x-worker-name": "load"})["messages"]
        for message in messages:
            number = int(message["body"])
            if self._acknowledged_at.get((source, message["id"]), started) < started:
                self.violations.append(f"{source} delivered {number} after its acknowledgment")
            if source == FIFO and (source, number) not in self.received:
                self._groups[message["group_id"]].append(number)
            self.received.add((source, number))
        if not messages:
            return
        receipts = [it["receipt"] for it in messages]
        request = {"release": [{"receipt": it, "outcome": "poison"} for it in receipts]} if source == FAILING else {"ack": receipts}
        result = client.expect(200, "POST", f"/v1/{source}/settlements", request)
        assert not result["failed_count"], result
        self._acknowledged_at |= {(source, it["id"]): time.monotonic() for it in messages}

    def verify(self):
        def has_received_all():
            for source in PLAIN, FIFO, FAILING, FAILED, LINKED, UNREAD:
                self.consume(self._nodes[0].admin, source)
            self.received.update((source, int(it.json["body"])) for source in self._secrets for it in self._endpoint.received(f"/{source}"))
            return self.sent <= self.received
        wait_until(lambda: f"{sorted(self.sent - self.received)[:10]} are delivered", has_received_all, TIMEOUT_SECONDS, 0.2)
        assert self.violations == []
        for numbers in self._groups.values():
            confirmed = [it for it in numbers if (FIFO, it) in self.sent]
            assert confirmed == sorted(confirmed)
        for source, secret in self._secrets.items():
            # The library's own check rejects a request that is older than five minutes.
            sign = standardwebhooks.Webhook(secret).sign
            for request in self._endpoint.received(f"/{source}"):
                signed_at = datetime.fromtimestamp(int(request.headers["webhook-timestamp"]), UTC)
                assert sign(request.headers["webhook-id"], signed_at, request.body.decode()) == request.headers["webhook-signature"]


class ConsumedBacklog(TrackedBacklog):
    def consume_some(self):
        """Checks that all messages are there, and removes some in a way that suits their kind."""
        self.wait_for_size()
        if self.name == "kept":
            self.client.expect(201, "PUT", replay := f"{self.target}/subscriptions/sample", {"start": "earliest"})
            assert set(self._consume(replay)) <= set(self.bodies)
            self.client.expect(204, "DELETE", replay)
            return
        messages = self.browse()
        assert sorted(it["body"] for it in messages) == sorted(self.bodies), self.name
        if self.kind.state in ("ready", "dead"):
            removed = self._consume(self.source)
        else:
            sample = messages[::len(messages) // 5]
            for message in sample:
                self.client.expect(204, "DELETE", f"{self.source}/messages/{message['id']}")
            removed = [it["body"] for it in sample]
        for body in removed:
            self.bodies.remove(body)

    def _consume(self, source):
        options = {"max_messages": BATCH, "wait_seconds": 20, "lease_seconds": 600, "from": "dead" if self.name == "dead" else "ready"}
        messages = self.client.expect(200, "POST", f"{source}/leases", options)["messages"]
        assert messages, self.name
        assert not self.client.expect(200, "POST", f"{source}/settlements", {"ack": [it["receipt"] for it in messages]})["failed_count"]
        return [it["body"] for it in messages]


class Deployment:
    """Three nodes that start on the old version, with backlogs of every kind, schedules, webhooks and a load."""

    def __init__(self, sandbox, old):
        self.old = old
        self.endpoint = Endpoint(sandbox)
        cluster = sandbox.cluster(3, SHUTDOWN__DELAY_SECONDS=0, **self.endpoint.settings)
        self.nodes = cluster.nodes
        for node in self.nodes:
            node.binary = old
        first = cluster.start().nodes[0]
        first.register("alice", retry_interval=0.1)
        self.admin = User(first, "alice")
        wait_until_connected(self.nodes)
        for target, source in TICK_SOURCES.items():
            self.admin.create(target)
            self.admin.create(source)
            self.admin.create(f"{target}/schedules/minutely", **MINUTELY)
        self.backlogs = [ConsumedBacklog(name, first).create() for name in KINDS]
        self.load = MixedLoad(self.nodes, self.admin, self.endpoint)

    def each_backlog(self, node, action):
        for backlog in self.backlogs:
            backlog.connect(node)
            action(backlog)

    def roll(self, binary, crashes):
        """Installs `binary` on one node after another, under load. If `crashes` is set, the last one is killed."""
        before = self.definitions()
        for node in self.nodes:
            if crashes and node is self.nodes[-1]:
                self.crash(node, binary)
            else:
                self.restart(node, binary)
            self.check_requests_between_nodes()
            if node is self.nodes[0]:
                self.each_backlog(node, lambda backlog: backlog.add(1))
        after = self.definitions()
        # The new version exports additional fields.
        assert list(differences(after, before) if binary == self.old else differences(before, after)) == []

    def restart(self, node, binary):
        with self.load.running():
            self.load.remove(node)
            check_integrity(node)
            node.stop()
            self._start(node, binary)

    def crash(self, node, binary):
        self.load.resume()
        check_integrity(node)
        assert self.load.failures == []
        node.kill()
        self.load.remove(node)
        self._start(node, binary)
        self.load.pause()
        # Only an orderly restart must not fail any request.
        self.load.failures.clear()

    def _start(self, node, binary):
        node.binary = binary
        node.start(env={} if binary == self.old else NEW_SETTINGS)
        self.load.add(node)
        wait_until_connected(self.nodes)

    def check_requests_between_nodes(self):
        """Version 0.3 serves these requests with calls that a node on version 0.2 does not know."""
        paths = ["queues", "topics", "stats", LINK, f"{PUSHED}/push", f"{PUSHED_COPY}/push", *(f"{it}/schedules" for it in TICK_SOURCES)]

        def check(index):
            client = self.nodes[index].client("alice", timeout=60)
            for path in paths:
                client.expect(200, "GET", f"/v1/{path}")
            # The delay makes the consumer wait.
            client.expect(201, "POST", f"/v1/{UNREPLICATED}/messages", {"messages": [{"body": "late", "delay_seconds": 1}]})
            [message] = client.expect(200, "POST", f"/v1/{UNREPLICATED}/leases", {"wait_seconds": 30})["messages"]
            client.expect(204, "DELETE", f"/v1/{UNREPLICATED}/leases/{message['receipt']}")
        # Two nodes have no replica, and forward every request. While the queue exists, the third one must not be stopped.
        self.admin.create(UNREPLICATED, replicas=1)
        run_concurrently(len(self.nodes), check)
        self.admin.call("DELETE", f"{UNREPLICATED}?messages=discard")

    def definitions(self):
        return definitions(self.nodes[0], self.nodes[0].tokens["alice"])

    @contextlib.contextmanager
    def until_next_tick(self):
        """Lasts until each schedule has ticked since the start of the block."""
        started = time.time()
        yield
        for source in TICK_SOURCES.values():
            self.admin.wait_for_tick(source, started)


def check_integrity(node):
    """A cluster repairs what a node cannot read, which would hide it from the other checks."""
    assert node.metric_sum(CORRUPTION_METRICS) == 0
    assert [line for line in node.log().splitlines() if "corrupt" in line or "panicked" in line or " ERROR " in line] == []
    assert list(node.data_dir.glob("store.*")) == []


def test_cluster_is_upgraded_rolled_back_and_upgraded_again(sandbox, old, new):
    deployment = Deployment(sandbox, old)
    first, second, third = nodes = deployment.nodes
    features = [feature(deployment.admin, deployment.endpoint) for feature in FEATURES]

    def use_features():
        for feature in features:
            next(feature, None)

    with deployment.until_next_tick():
        deployment.each_backlog(first, lambda backlog: backlog.add(1))

    deployment.roll(new, crashes=False)
    use_features()
    with deployment.until_next_tick():
        deployment.each_backlog(second, lambda backlog: backlog.add(PAGED_BATCHES))
        for node in nodes:
            node.wait_for_metric("tertulia_index_page_writes_total", 1)

    deployment.roll(old, crashes=True)
    with deployment.until_next_tick():
        deployment.each_backlog(third, ConsumedBacklog.consume_some)
        deployment.each_backlog(second, lambda backlog: backlog.add(1))
    use_features()

    deployment.roll(new, crashes=True)
    with deployment.load.running():
        assert "from 0.2 to 0.3" in tertulia(first, "cluster", "upgrade")
    deployment.restart(first, new)
    deployment.crash(second, new)
    assert {get(node, "/v1/cluster")["format_level"] for node in nodes} == {"0.3"}
    with deployment.until_next_tick():
        deployment.load.verify()
        deployment.each_backlog(first, lambda backlog: backlog.add(1))
        deployment.each_backlog(third, ConsumedBacklog.verify)
    use_features()
    for node in nodes:
        assert node.metric_sum("tertulia_index_page_reads_total") > 0
        check_integrity(node)


@pytest.mark.parametrize("upgraded", [1, 2])
def test_queue_fills_up_while_versions_are_mixed(sandbox, old, new, upgraded):
    """Every replica on version 0.2 applies `max_bytes`, but on 0.3 only the coordinator does."""
    cluster = sandbox.cluster(3)
    nodes = cluster.nodes
    for node in nodes:
        node.binary = old
    cluster.start()
    nodes[0].register("alice", retry_interval=0.1)
    for node in nodes[:upgraded]:
        wait_until_connected(nodes)
        node.stop()
        node.binary = new
        node.start()
    wait_until_connected(nodes)
    admin = User(nodes[0], "alice")
    queue = admin.create("queues/bounded", max_bytes=FULL_QUEUE_BYTES)
    stored, rejected, received = set(), set(), set()

    def fill(sender):
        client = nodes[sender % len(nodes)].client("alice", keep_alive=True)
        for number in range(FULL_QUEUE_BYTES // BODY_BYTES):
            body = f"{sender}-{number}".ljust(BODY_BYTES)
            response = client.request("POST", f"/v1/{queue}/messages", {"messages": [{"body": body}]})
            if response.status == 201:
                stored.add(body)
            elif response.code == "quota-exceeded":
                rejected.add(body)
            else:
                # Replicas on version 0.2 can disagree about the last free space.
                assert response.json["outcome"] == "unknown", response

    def is_drained():
        messages = admin.call("POST", f"{queue}/leases", {"max_messages": BATCH})["messages"]
        received.update(it["body"] for it in messages)
        if messages:
            admin.call("POST", f"{queue}/settlements", {"ack": [it["receipt"] for it in messages]})
        return not messages and stored <= received

    run_concurrently(2 * len(nodes), fill)
    assert stored and rejected
    wait_until("the queue is drained", is_drained, TIMEOUT_SECONDS)
    assert not rejected & received
    for node in nodes:
        node.client("alice", retry_interval=0.1).expect(201, "POST", f"/v1/{queue}/messages", {"messages": [{"body": "fits"}]})
        check_integrity(node)


@pytest.mark.parametrize("is_rollback", [False, True], ids=["upgrade", "rollback"])
def test_backup_of_every_backlog_is_restorable(sandbox, old, new, is_rollback):
    """Until the level is raised, 0.2 also restores a backup that 0.3 has made. test_golden.py covers the other contents."""
    source = sandbox.node()
    source.binary = old
    source.start().register("alice")
    backlogs = [TrackedBacklog(name, source).create() for name in KINDS]
    for backlog in backlogs:
        backlog.add(2)
    if is_rollback:
        source.stop()
        source.binary = new
        source.start()
    file = sandbox.directory / "level-0.2.backup"
    run(source, source.tokens["alice"], "backup", "create", file)
    source.stop()

    target = sandbox.node()
    target.binary = old if is_rollback else new
    target.start().register("alice")
    run(target, target.tokens["alice"], "backup", "restore", file)
    for backlog in backlogs:
        backlog.connect(target)
        backlog.verify_messages()
    check_integrity(target)
