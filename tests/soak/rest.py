"""An application on the plain REST API, which does what the libraries do not.

It sends batches with several messages of a group into small queues, and retries them unchanged. It competes for leases, extends
and abandons them, and carries acknowledgments on receives. Meanwhile it moves, redrives, purges and subscribes.
"""

import dataclasses
import itertools
import json
import math
import random
import time
import uuid

from harness.client import NETWORK_ERRORS, Client

from .flows import DRAFTS, LEASE_SECONDS, ORIGINS, STOCK, path_of
from .history import digest

# Longer than the broker's own deadline for a request.
TIMEOUT_SECONDS = 15
RETRY_SECONDS = 0.3
WAIT_SECONDS = 3
BATCH_SIZES = (1, 1, 3, 8)
GROUPS_PER_PRODUCER = 4
# With mixed sizes, a full queue may have space for a later message, but not for an earlier one.
PADDING_BYTES = (0, 100, 2_000)
DELAYS_SECONDS = (0, 0, 0, 2, 5)
# What a consumer does with a message, and how often.
ACTIONS = {"ack": 86, "extend": 4, "failed": 4, "requeue": 2, "postpone": 2, "poison": 1, "abandon": 1}
RELEASES = {
    "failed": {"outcome": "failed"},
    "requeue": {"outcome": "requeue"},
    "poison": {"outcome": "poison"},
    "postpone": {"outcome": "requeue", "delay_seconds": 1},
}
# The queues whose dead letters have a consumer.
MAY_POISON = ("shop.returns", "shop.tenants")
ORDERED = ("shop.picking", "shop.packing", *STOCK.sources)
# Allows for a node whose clock runs faster than this process's.
LEASE_TOLERANCE_SECONDS = 0.1
ADMINISTRATION_SECONDS = 2
CHURN = "topics/shop.stock/subscriptions/churn"
CHORES = [
    ("POST", "queues/shop.refused/redrives", {"max_messages": 5}),
    ("POST", "queues/shop.tenants/redrives", {"max_messages": 5}),
    ("POST", "queues/shop.returns/moves", {"to": "shop.escalated", "max_messages": 5}),
    ("POST", "queues/shop.picking/retries", {}),
    ("PATCH", "queues/shop.restock", {"backoff_max_seconds": 1}),
    ("PATCH", "queues/shop.restock", {"backoff_max_seconds": 2}),
    ("PUT", CHURN, {}),
    ("DELETE", CHURN, None),
]


def is_final(response):
    return response is not None and response.status not in (429, 503)


class Connection:
    """One thread's connection. It goes to the next node after a failure."""

    def __init__(self, nodes, token, history, closed):
        self._ports = itertools.cycle(random.sample([node.port for node in nodes], len(nodes)))
        self._ca_file = nodes[0].ca_file
        self._token = token
        self._history = history
        self._closed = closed
        self._client = self._connect()

    def _connect(self):
        return Client(
            next(self._ports), self._ca_file, f"Bearer {self._token}", keep_alive=True, timeout=TIMEOUT_SECONDS
        )

    def call(self, method, path, body=None, headers=(), tolerated=()):
        """Makes one attempt. Returns None if there is no response. A status in `tolerated` is not an error."""
        try:
            response = self._client.request(method, f"/v1/{path}", body, headers)
        except NETWORK_ERRORS as error:
            self._fail_over(f"{method} {path}: {error!r}")
            return None

        if response.status == 503:
            self._fail_over(repr(response))
        elif response.status == 429:
            self._closed.wait(RETRY_SECONDS)
        elif response.status >= 300 and response.status not in tolerated:
            self._history.add("error", client="rest", text=repr(response), is_expected=False)
            self._closed.wait(RETRY_SECONDS)
        return response

    def insist(self, *request, **options):
        """Repeats an idempotent request until it has a final response, or the run ends."""
        response = self.call(*request, **options)
        while not is_final(response) and not self._closed.is_set():
            response = self.call(*request, **options)
        return response

    def _fail_over(self, text):
        self._history.add("error", client="rest", text=text, is_expected=True)
        self._client.close()
        self._client = self._connect()
        self._closed.wait(RETRY_SECONDS)


@dataclasses.dataclass
class Lease:
    """A message that a consumer has received. It is certain to be leased from `at` until it `expires` or is `settled_at`."""

    place: str
    message: dict
    requested: float
    at: float
    expires: float
    settled_at: float = math.inf

    @property
    def path(self):
        return f"{path_of(self.place)}/leases/{self.message['receipt']}"

    @property
    def copy(self):
        """The fields that identify the message in the history."""
        return {
            "source": ORIGINS.get(self.place, self.place),
            "uuid": self.message["uuid"],
            "place": self.place,
            "id": self.message["id"],
        }

    def start_settling(self):
        self.settled_at = min(self.settled_at, time.monotonic())


def expiry(requested, lease):
    """Returns the earliest time at which a lease can end, given when it was requested."""
    return requested + lease["lease_remaining_ms"] / 1000 - LEASE_TOLERANCE_SECONDS


class RestApplication:
    """`produce`, `consume` and `administer` each take a thread. Only `consume` goes on after `sends_stopped`, until `closed`."""

    def __init__(self, nodes, token, history, sends_stopped, closed):
        self._connect = lambda: Connection(nodes, token, history, closed)
        self._history = history
        self._sends_stopped = sends_stopped
        self._closed = closed

    def produce(self, flow, index, interval):
        """Sends one batch at a time, to groups of its own. `interval` is the mean time per message."""
        connection = self._connect()
        generator = random.Random(f"{flow.target}/{index}")
        keys = (f"{flow.target}/{index}/{number}" for number in itertools.count())

        while True:
            size = generator.choice(BATCH_SIZES)
            if self._sends_stopped.wait(generator.uniform(0, 2 * size * interval)):
                return

            groups = [f"{index}.{generator.randrange(GROUPS_PER_PRODUCER)}" for _ in range(size)]
            messages, records = zip(*(new_message(flow, next(keys), group, generator) for group in groups))
            results, attempts = self._send(connection, flow, messages, records, generator)
            finished = time.monotonic()

            if flow is DRAFTS and results[0]["outcome"] == "confirmed" and generator.random() < 0.3:
                self._change_draft(connection, records[0], results[0]["id"], generator)
            for record, result in zip(records, results):
                self._history.add("sent", **record, finished=finished, outcome=result["outcome"], attempts=attempts)

    def _send(self, connection, flow, messages, records, generator):
        """Returns the outcome and the id of each message, and the number of attempts."""
        headers = {}
        if flow.is_keyed and generator.random() < 0.5:
            headers["idempotency-key"] = str(uuid.uuid4())
        elif flow.is_keyed:
            messages = [message | {"dedup_id": record["key"]} for message, record in zip(messages, records)]

        for attempts in itertools.count(1):
            response = connection.call(
                "POST", f"{path_of(flow.target, flow.is_topic)}/messages", {"messages": messages}, headers
            )
            results = send_results(response, len(messages))
            if not flow.is_keyed or all(it["outcome"] == "confirmed" for it in results):
                return results, attempts
            if self._closed.wait(RETRY_SECONDS):
                return send_results(None, len(messages)), attempts

    def _change_draft(self, connection, record, message_id, generator):
        """Cancels a message, or ends its delay."""
        path = f"{path_of(DRAFTS.target)}/messages/{message_id}"
        if generator.random() < 0.5:
            self._remove(connection, path, record["key"])
        else:
            record["delay"] = 0
            connection.call("PATCH", path, {"delay_seconds": 0}, tolerated=(404, 409))

    def _remove(self, connection, path, key):
        """Cancels the draft with this key, or purges all of them. A purge that gets 202 has not completed."""
        started = time.monotonic()
        response = connection.call("DELETE", path, tolerated=(404, 409))
        self._history.add(
            "removed",
            source=DRAFTS.target,
            key=key,
            started=started,
            finished=time.monotonic(),
            is_confirmed=response is not None and response.status in (200, 204),
        )

    def administer(self, start_consumer):
        connection = self._connect()
        generator = random.Random(0)
        late_sources = list(STOCK.late_sources)

        while not self._sends_stopped.wait(generator.uniform(0, 2 * ADMINISTRATION_SECONDS)):
            draw = generator.random()
            if draw < 0.1:
                self._remove(connection, f"{path_of(DRAFTS.target)}/messages", key=None)
            elif draw < 0.15 and late_sources:
                source = late_sources.pop()
                connection.insist(
                    "PUT",
                    path_of(source),
                    {"lease_seconds": LEASE_SECONDS, "max_failures": 0, "backoff_max_seconds": 2},
                )
                self._history.add("subscribed", source=source)
                start_consumer(source)
            else:
                connection.call(*generator.choice(CHORES), tolerated=(404, 409))

        # It has no consumer, so it would keep the cluster from draining.
        connection.insist("DELETE", CHURN, tolerated=[404])

    def consume(self, place, from_dead=False):
        connection = self._connect()
        generator = random.Random()
        carried = []

        while not self._closed.is_set():
            request = {
                "max_messages": generator.choice([1, 10, 30]),
                "wait_seconds": WAIT_SECONDS,
                "from": "dead" if from_dead else "ready",
            }
            # If an acknowledgment is carried, the consumer cannot wait for it before it handles the next message of the group.
            may_carry = generator.random() < 0.3
            if place in ORDERED and not may_carry:
                request["max_per_group"] = generator.choice([1, 5])
            leases = self._receive(connection, place, request, carried, is_keyed=generator.random() < 0.3)

            if may_carry:
                carried = leases
                for lease in leases:
                    self._history.add("handled", **lease.copy, action="process")
            else:
                carried = []
                self._handle_all(connection, leases, generator, may_poison=place in MAY_POISON and not from_dead)

            # Messages can be moved or redriven only while they wait.
            if place in ("shop.returns", "shop.refused") or from_dead:
                self._sends_stopped.wait(generator.uniform(0, 2))

    def _receive(self, connection, place, request, carried, is_keyed):
        """Acknowledges the `carried` leases, and returns new ones."""
        if carried:
            request |= {"wait_seconds": 0, "settlements": {"ack": [lease.message["receipt"] for lease in carried]}}
        for lease in carried:
            lease.start_settling()

        requested = time.monotonic()
        path = f"{path_of(place)}/leases"
        if is_keyed:
            response = connection.insist("POST", path, request, {"idempotency-key": str(uuid.uuid4())})
        else:
            response = connection.call("POST", path, request)
        at = time.monotonic()
        body = response.json if response is not None and response.status == 200 else {}

        statuses = {it["receipt"]: it["status"] for it in body.get("settlements", {}).get("results", [])}
        for lease in carried:
            if (status := statuses.get(lease.message["receipt"])) in ("done", "lost"):
                self._record_ack(lease, is_done=status == "done")
            else:
                self._acknowledge(connection, lease)

        leases = [
            Lease(place, message, requested, at, expiry(requested, message)) for message in body.get("messages", [])
        ]
        for lease in leases:
            self._history.add_delivery(
                lease.copy["source"], lease.message, requested, at=at, place=place, id=lease.message["id"]
            )
        return leases

    def _handle_all(self, connection, leases, generator, may_poison):
        """Handles messages in order. Once one is not acknowledged, the rest of its ordered group must wait for it."""
        blocked = set()
        for lease in leases:
            group = lease.message.get("group_id")
            if group in blocked:
                self._release(connection, lease, "requeue")
                continue

            [action] = generator.choices(list(ACTIONS), ACTIONS.values())
            if (
                not self._handle(connection, lease, "failed" if action == "poison" and not may_poison else action)
                and lease.place in ORDERED
            ):
                blocked.add(group)

    def _handle(self, connection, lease, action):
        """Returns whether the message has been acknowledged."""
        is_processed = action in ("ack", "extend")
        self._history.add("handled", **lease.copy, action="process" if is_processed else "retry")

        if action == "extend":
            self._extend(connection, lease)
        if is_processed:
            return self._acknowledge(connection, lease)

        if action == "abandon":
            self._record_lease(lease)
        else:
            self._release(connection, lease, action)
        return False

    def _extend(self, connection, lease):
        requested = time.monotonic()
        response = connection.call("PATCH", lease.path, {"lease_seconds": LEASE_SECONDS + 2}, tolerated=[409])
        if response is not None and response.status == 200:
            lease.expires = expiry(requested, response.json)

    def _release(self, connection, lease, action):
        lease.start_settling()
        connection.call("POST", f"{lease.path}/releases", RELEASES[action], tolerated=[409])
        self._record_lease(lease)

    def _acknowledge(self, connection, lease):
        lease.start_settling()
        response = connection.insist("DELETE", lease.path, tolerated=[409])
        if not is_final(response):
            return False

        self._record_ack(lease, is_done=response.status == 204)
        return response.status == 204

    def _record_ack(self, lease, is_done):
        if is_done:
            self._history.add("acked", **lease.copy)
        self._record_lease(lease, lost_early=not is_done and time.monotonic() < lease.expires)

    def _record_lease(self, lease, lost_early=False):
        self._history.add(
            "leased",
            place=lease.place,
            id=lease.message["id"],
            token=lease.message["fencing_token"],
            requested=lease.requested,
            at=lease.at,
            held_until=min(lease.expires, lease.settled_at),
            lost_early=lost_early,
        )


def new_message(flow, key, group, generator):
    """Returns a message, and the fields of its `sent` record that are known before the send."""
    created = time.monotonic()
    is_urgent = generator.random() < 0.5
    delay = generator.choice(DELAYS_SECONDS) if flow.has_delays else 0
    body = json.dumps({"key": key, "created": created, "padding": "x" * generator.choice(PADDING_BYTES)})

    message = {
        "body": body,
        "group_id": group,
        "delay_seconds": delay,
        "priority": generator.choice([0, 0, 0, 1, 2]),
        "attributes": {"urgent": "yes" if is_urgent else "no"},
    }
    return message, {
        "target": flow.target,
        "key": key,
        "digest": digest(body),
        "action": "process",
        "started": created,
        "group": group if flow.is_ordered else None,
        "delay": delay,
        "is_urgent": is_urgent,
    }


def send_results(response, count):
    """Returns the outcome and the id of each message in one attempt."""
    if response is not None and response.status == 201:
        outcomes = {"stored": "confirmed", "duplicate": "confirmed", "failed": "not_stored"}
        return [
            {"outcome": outcomes.get(it["status"], "unknown"), "id": it.get("id")} for it in response.json["results"]
        ]

    is_rejected = response is not None and (
        response.status < 500 or (response.json or {}).get("outcome") == "not_stored"
    )
    return [{"outcome": "not_stored" if is_rejected else "unknown", "id": None}] * count
