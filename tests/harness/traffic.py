"""Light, continuous traffic that records what clients observe while a node fails."""

import contextlib
import dataclasses
import itertools
import threading
import time

from .client import NETWORK_ERRORS
from .waiting import wait_until

# How a flow sends: without a key, with a deduplication key, in a message group, or to a topic that is linked to a queue.
KINDS = ("plain", "keyed", "grouped", "linked")
LEASE_SECONDS = 10


@dataclasses.dataclass
class Message:
    """One send and its deliveries. The times are readings of `time.monotonic`."""

    kind: str
    queue: str
    started: float
    finished: float | None = None
    is_confirmed: bool = False
    deliveries: list = dataclasses.field(default_factory=list)


class Traffic:
    """Runs two flows of each kind through `nodes`, each with one producer and one long-polling consumer.

    `victim`, if any, dispatches one flow of each kind, and is another replica of the second. Clients never retry, so every
    failed request appears in `failures`. Each producer pauses for `interval` seconds between sends.
    """

    def __init__(self, nodes, victim, interval):
        self.messages, self.failures = {}, []
        self._nodes, self._interval, self._names = nodes, interval, itertools.count()
        self._user = next(iter(nodes[0].tokens))
        self._victim_id = victim and victim.admin.expect(200, "GET", "/v1/cluster")["node"]
        self._sends_stopped, self._closed = threading.Event(), threading.Event()
        self._flows = [self._create_flow(kind, is_dispatcher) for is_dispatcher in (True, False) for kind in KINDS]
        self._producers = []

    def start(self):
        """Starts the clients, which run until the sandbox closes, and waits until every flow delivers."""
        self._nodes[0].sandbox.cleanup.callback(self._closed.set)
        self._nodes[0].sandbox.cleanup.callback(self._sends_stopped.set)
        for index, (kind, target, queue) in enumerate(self._flows):
            self._producers.append(_start_thread(self._produce, kind, target, queue))
            _start_thread(self._consume, self._nodes[index % len(self._nodes)], queue)
        self.wait_for_deliveries()
        return self

    def wait_for_deliveries(self):
        """Waits until every flow delivers a message that is sent after this call."""
        __tracebackhide__ = True
        now = time.monotonic()

        def stalled():
            return {queue for *_, queue in self._flows} - {it.queue for it in self.sent_since(now) if it.deliveries}

        wait_until(lambda: f"{sorted(stalled())} deliver; failures: {self.failures[-3:]}", lambda: not stalled())

    def stop_sending(self):
        """Stops the producers and waits for their last requests. The consumers keep running."""
        self._sends_stopped.set()
        for producer in self._producers:
            producer.join()

    def sent_since(self, started):
        return [message for message in list(self.messages.values()) if message.started >= started]

    def undelivered(self):
        return [message for message in self.sent_since(0) if message.is_confirmed and not message.deliveries]

    def duplicates(self):
        return [message for message in self.sent_since(0) if len(message.deliveries) > 1]

    def _create_flow(self, kind, is_dispatcher):
        """Returns the kind, the path to send to, and the path to receive from."""
        admin = self._nodes[0].client(self._user, keep_alive=True, retry_interval=0.1)

        def create(collection, settings, subscription=None):
            # Placement depends on a random id, so try until the victim has the required position.
            for _ in range(200):
                path = source = f"/v1/{collection}/{kind}-{next(self._names)}"
                admin.expect(201, "PUT", path, settings)
                if subscription:
                    admin.expect(201, "PUT", source := f"{path}/subscriptions/link", subscription)
                replicas = [replica["node"] for replica in admin.expect(200, "GET", source)["stats"]["replicas"]]
                if not self._victim_id or self._victim_id in (replicas[:1] if is_dispatcher else replicas[1:]):
                    return path
                admin.expect(204, "DELETE", path)
            raise AssertionError(f"node {self._victim_id} never had the required position among the replicas")

        with contextlib.closing(admin):
            queue = create("queues", {"ordering": "group"} if kind == "grouped" else {})
            target = create("topics", {}, {"deliver_to": queue.rpartition("/")[2]}) if kind == "linked" else queue
        return kind, target, queue

    def _post(self, client, status, path, body):
        """Returns the response body, or records a failure and returns None."""
        try:
            response = client.request("POST", path, body)
            if response.status == status and not response.json.get("failed_count"):
                return response.json
            failure = repr(response)
        except NETWORK_ERRORS as error:
            failure = f"POST {path}: {error!r}"
        self.failures.append(failure)
        self._closed.wait(self._interval)
        return None

    def _produce(self, kind, target, queue):
        clients = [node.client(self._user, keep_alive=True) for node in self._nodes]
        for number, client in enumerate(itertools.cycle(clients)):
            if self._sends_stopped.wait(self._interval):
                break
            body = f"{queue}/{number}"
            fields = {"keyed": {"dedup_id": str(number)}, "grouped": {"group_id": str(number % 8)}}.get(kind, {})
            message = self.messages[body] = Message(kind, queue, time.monotonic())
            message.is_confirmed = bool(
                self._post(client, 201, f"{target}/messages", {"messages": [{"body": body} | fields]})
            )
            message.finished = time.monotonic()
        for client in clients:
            client.close()

    def _consume(self, node, queue):
        # The long wait exposes a consumer that is not woken when the dispatcher changes.
        options = {"max_messages": 100, "wait_seconds": 10, "lease_seconds": LEASE_SECONDS}
        with contextlib.closing(node.client(self._user, keep_alive=True, timeout=30)) as client:
            while not self._closed.is_set():
                leased = (self._post(client, 200, f"{queue}/leases", options) or {}).get("messages", [])
                for message in leased:
                    self.messages[message["body"]].deliveries.append(time.monotonic())
                if leased:
                    self._post(client, 200, f"{queue}/settlements", {"ack": [message["receipt"] for message in leased]})


def _start_thread(target, *args):
    thread = threading.Thread(target=target, args=args, daemon=True)
    thread.start()
    return thread
