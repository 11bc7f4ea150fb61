"""Runs a transport against stand-ins for the nodes "a", "b" and "c". It starts at "a"."""

import asyncio
import json
import logging
import math
import queue
import ssl
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from tertulia import _abandoned, _dispatchers, _endpoints, _renewer, _watchdog
from tertulia._config import Config
from tertulia._dispatchers import (
    AVOID_SECONDS,
    FORWARDS_PER_PROBE,
    HOLD_SECONDS,
    IDENTITY_SECONDS,
    RESOURCES_MAX,
    Dispatchers,
)
from tertulia._http import HttpResponse, NetworkError
from tertulia._receiver import Receiver
from tertulia._transport import Request, Transport

SENDS = "/v1/queues/orders/messages"
# Enough requests to probe every endpoint.
MANY = 5 * FORWARDS_PER_PROBE


class Cluster:
    """Replaces the connection pool. The id of a node is its endpoint in uppercase."""

    def __init__(self, loop, clock, endpoints):
        self.loop = loop
        self.clock = clock
        # The dispatcher, according to each node.
        self.views = dict.fromkeys("abc", "C")
        self.ids = {url: url.upper() for url in "abc"}
        self.down = set()
        self.stopping = set()
        # Load balancers, whose requests reach another node than their probe did.
        self.balancers = set()
        self.is_probe_hanging = False
        self.attempts = []
        self.probes = []

        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.transport = Transport(Config(list(endpoints), "t", None, None, None, tls, 60, None))
        self.transport._pool = self

    def start(self, method, url, *_):
        respond = self._probe if url.endswith("/readyz") else self._serve
        return SimpleNamespace(wait=lambda _: respond(url[0]), is_written=False)

    async def close(self):
        pass

    async def _probe(self, node):
        self.probes.append(node)
        if self.is_probe_hanging:
            await asyncio.Event().wait()
        if node in self.down:
            raise NetworkError("refused")

        if node in self.stopping:
            return HttpResponse(503, {}, b"")
        return HttpResponse(200, {"X-Node-Id": self.ids[node]} if node in self.ids else {}, b"")

    async def _serve(self, node):
        self.attempts.append(node)
        await asyncio.sleep(0)
        if node in self.down:
            raise NetworkError("refused")

        headers = {"X-Node-Stopping": "true"} if node in self.stopping else {}
        if node in self.balancers or self.views[node] not in (None, self.ids.get(node)):
            headers["X-Dispatcher"] = self.views[node]
        return HttpResponse(201, headers, json.dumps({"results": []}).encode())

    def send(self, count=1, path=SENDS):
        """Returns the endpoints of the attempts."""
        self.attempts.clear()
        for _ in range(count):
            call = self.transport.call(Request("POST", path, b"", {}, "results"), 60)
            self.loop.run_until_complete(call)
        return "".join(self.attempts)

    def set_dispatcher(self, node):
        self.views = dict.fromkeys("abc", node)


class Worker:
    """Consumes the queues "orders" and "mail", and has a real watchdog, on a thread."""

    def __init__(self, cluster):
        self.transport = cluster.transport
        self.extensions = queue.SimpleQueue()

    async def start(self):
        options = SimpleNamespace(max_processing=math.inf, kill_after=math.inf, liveness_file=None)
        consumer = SimpleNamespace(worker=self, options=options)
        self.receivers = {name: Receiver(consumer, name, print) for name in ("orders", "mail")}

        self.watchdog = _watchdog.Watchdog(self.transport, self._register, lambda *_: None)
        await self.watchdog.ready.wait()

    def _register(self):
        for receiver in self.receivers.values():
            receiver.register()

    def post(self, endpoint, path, headers, body, timeout):
        if "extend" not in body:
            return 204, {}

        self.extensions.put(endpoint)
        return 200, {"results": [{**item, "status": "done"} for item in body["extend"]]}

    def extend(self, name):
        """Holds a lease whose extension is due, and returns the endpoint of that extension."""
        self.watchdog.tell("hold", id(self.receivers[name]), 3600, [(name, "uuid", 1000)])
        self.watchdog.flush()
        return self.extensions.get(timeout=300)


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(seconds=0)
    monkeypatch.setattr(_dispatchers, "time", SimpleNamespace(monotonic=lambda: clock.seconds))
    return clock


@pytest.fixture
def cluster(clock, request, monkeypatch):
    monkeypatch.setattr(_endpoints.random, "choice", min)
    loop = asyncio.new_event_loop()
    cluster = Cluster(loop, clock, getattr(request, "param", "abc"))
    yield cluster

    loop.run_until_complete(cluster.transport.close())
    assert not asyncio.all_tasks(loop)
    loop.close()


@pytest.fixture
def worker(cluster, monkeypatch):
    worker = Worker(cluster)
    monkeypatch.setattr(_watchdog, "_start_process", _watchdog._start_thread)
    monkeypatch.setattr(_renewer.Renewer, "_post", worker.post)
    cluster.loop.run_until_complete(worker.start())
    yield worker

    cluster.loop.run_until_complete(worker.watchdog.close())


def test_only_the_requests_of_that_queue_move_to_its_dispatcher(cluster):
    cluster.send(MANY)
    assert cluster.probes == ["a", "b", "c"]

    for route in "messages", "leases", "settlements":
        assert cluster.send(path=f"/v1/queues/orders/{route}") == "c"

    cluster.set_dispatcher("B")
    assert cluster.send(2, "/v1/topics/orders/messages") == "ab"
    assert cluster.probes == ["a", "b", "c"]


def test_short_lived_client_does_not_probe(cluster):
    cluster.send(FORWARDS_PER_PROBE - 1)
    assert cluster.probes == []


@pytest.mark.parametrize("cluster", ["a"], indirect=True)
def test_only_endpoint_is_never_probed(cluster):
    assert (cluster.send(MANY), cluster.probes) == ("a" * MANY, [])


def test_broker_that_names_no_dispatcher_is_not_probed(cluster):
    cluster.set_dispatcher(None)
    assert (cluster.send(MANY), cluster.probes) == ("a" * MANY, [])


def test_each_endpoint_is_probed_once_if_none_is_the_dispatcher(cluster):
    cluster.set_dispatcher("Z")
    del cluster.ids["b"]

    cluster.send(MANY)
    cluster.clock.seconds += AVOID_SECONDS
    assert (cluster.send(MANY), cluster.probes) == ("a" * MANY, ["a", "b", "c"])


def test_replaced_node_is_found_eventually(cluster):
    cluster.set_dispatcher("Z")
    cluster.send(MANY)

    cluster.ids["b"] = "Z"
    cluster.clock.seconds += IDENTITY_SECONDS
    assert cluster.send(MANY).endswith("b")


def test_endpoint_that_now_reaches_another_node_is_left(cluster):
    cluster.send(MANY)
    cluster.ids.update(b="C", c="B")
    assert cluster.send(2) == "ca"

    cluster.clock.seconds += IDENTITY_SECONDS
    assert cluster.send(MANY).endswith("b")


def test_load_balancer_is_left_and_not_probed_again(cluster):
    cluster.balancers.add("b")
    cluster.ids.update(b="C", c="B")
    assert cluster.send(MANY).count("b") == 1

    cluster.clock.seconds += AVOID_SECONDS
    assert (cluster.send(MANY), cluster.probes) == ("a" * MANY, ["a", "b", "c"])


def test_hanging_probe_delays_no_request_and_is_the_only_one(cluster):
    cluster.is_probe_hanging = True
    assert (cluster.send(MANY), cluster.probes) == ("a" * MANY, ["a"])


def test_dead_endpoint_does_not_take_every_probe_of_a_slow_client(cluster):
    cluster.down.add("b")
    for _ in range(4):
        cluster.send(FORWARDS_PER_PROBE)
        cluster.clock.seconds += AVOID_SECONDS
    assert cluster.send() == "c"


def test_failed_dispatcher_is_avoided_for_a_while_although_it_is_named(cluster, caplog):
    caplog.set_level(logging.INFO, "tertulia")
    cluster.send(MANY)

    cluster.down.add("c")
    assert cluster.send() == "ca"
    assert caplog.messages == ["switched from c to a"]

    cluster.down.clear()
    assert cluster.send(MANY) == "a" * MANY

    cluster.clock.seconds += AVOID_SECONDS
    assert cluster.send(MANY).endswith("c")


def test_successor_of_a_failed_dispatcher_is_followed_at_once(cluster):
    cluster.send(MANY)
    cluster.down.add("c")
    cluster.set_dispatcher("B")
    assert cluster.send(3) == "cabb"


def test_failover_from_the_dispatcher_tries_each_endpoint_once(cluster):
    cluster.set_dispatcher("B")
    cluster.send(MANY)
    cluster.down.update("ab")
    assert cluster.send() == "bac"


def test_silent_dispatcher_is_left_for_the_node_that_has_responded(cluster, caplog):
    caplog.set_level(logging.INFO, "tertulia")
    cluster.send(MANY)

    cluster.transport.endpoints.leave_silent("c", "b")
    assert cluster.send(MANY) == "b" * MANY
    assert caplog.messages == ["switched from c to b"]


def test_stopping_dispatcher_is_left_and_not_chosen_again(cluster):
    cluster.send(MANY)
    cluster.stopping.add("c")
    assert cluster.send(2) == "ca"

    cluster.clock.seconds += AVOID_SECONDS
    assert cluster.send(MANY) == "a" * MANY
    assert cluster.probes == ["a", "b", "c", "c"]


def test_nodes_that_name_each_other_move_the_client_only_after_a_while(cluster):
    cluster.send(MANY)
    cluster.views["c"] = "B"
    assert cluster.send(MANY) == "c" * MANY

    cluster.clock.seconds += HOLD_SECONDS
    assert cluster.send(MANY) == "c" + "b" * (MANY - 1)


def test_leases_are_extended_where_their_queue_is_polled(cluster, worker):
    assert worker.extend("orders") == "a"

    cluster.send(MANY)
    assert (worker.extend("orders"), worker.extend("mail")) == ("c", "a")


def test_renewed_token_does_not_move_the_extensions(cluster, worker):
    cluster.send(MANY)
    worker.extend("orders")

    cluster.transport.credentials.token = "renewed"
    assert worker.extend("orders") == "c"


def test_extensions_leave_a_silent_dispatcher_with_the_client(cluster, worker):
    cluster.send(MANY)
    assert worker.extend("orders") == "c"

    cluster.transport.endpoints.leave_silent("c", "a")
    assert worker.extend("orders") == "a"


def test_lease_of_an_abandoned_job_is_kept_where_its_queue_was_polled(cluster, monkeypatch):
    async def run(keeper):
        chosen.append(keeper._watchdog._transport.endpoints.current)
        await keeper._watchdog.close()

    chosen = []
    monkeypatch.setattr(_abandoned._Keeper, "run", run)
    cluster.send(MANY)

    job = Mock(path="/v1/queues/orders")
    cluster.loop.run_until_complete(_abandoned._keep_all([job], cluster.transport))
    assert chosen == ["c"]


def test_probe_does_not_override_a_later_failure(clock):
    dispatchers = Dispatchers(["a", "b"])
    dispatchers.record_forward(SENDS, "B")
    dispatchers.avoid("b")
    dispatchers.record_identity("b", "B")
    assert dispatchers.endpoint_for(SENDS) is None


def test_oldest_queue_is_forgotten(clock):
    dispatchers = Dispatchers(["a", "b"])
    dispatchers.record_identity("b", "B")

    paths = [f"/v1/queues/{number}/messages" for number in range(RESOURCES_MAX + 1)]
    for path in paths:
        dispatchers.record_forward(path, "B")
    assert [dispatchers.endpoint_for(path) for path in paths] == [None] + ["b"] * RESOURCES_MAX
