"""Creates messages in every state, tracks what the broker acknowledged, and checks what it returns later."""

import time
import uuid
from dataclasses import dataclass

from harness import NETWORK_ERRORS

# Longer than a deployment runs, so that leases, delays and deduplication windows of this length do not expire.
LONG_SECONDS = 6 * 3600
# If the response to a receive is lost, the drain has to wait this long for its messages.
SHORT_LEASE_SECONDS = 15
TOPIC = "/v1/topics/events"
# Message states. UNCERTAIN means that the send was not acknowledged, so the message may or may not be delivered.
UNCERTAIN, READY, DELAYED, LEASED, DEAD, SETTLED = "uncertain", "ready", "delayed", "leased", "dead", "settled"


class Violation(AssertionError):
    """An invariant was violated."""


class CorruptPayload(Violation):
    """The broker returned a message that was never sent. This is a violation regardless of the injected faults."""


class Unavailable(Exception):
    """A request failed but may succeed if retried."""


def call(client, method, path, body=None, headers=()):
    """Sends a request and returns the JSON body. Raises `Unavailable` unless the request succeeds."""
    try:
        response = client.request(method, path, body, headers)
    except NETWORK_ERRORS as error:
        raise Unavailable(f"{method} {path}: {error!r}") from error
    if response.status >= 300:
        raise Unavailable(repr(response))
    return response.json


@dataclass
class Message:
    label: str
    body_hash: int
    state: str
    is_delayed: bool
    receipt: str = ""
    # Measured on this process's clock, and never later than the actual expiry.
    lease_expires_at: float = 0


class Source:
    """A queue or subscription with its expected messages. A method that raises `Unavailable` may be retried."""

    def __init__(self, path, **config):
        self.path, self.config = path, {"max_failures": 1000} | config
        self.messages = {}
        self.unconfirmed = []  # settlements to send or retry, as (message, next state) pairs

    def _in_state(self, *states):
        return [message for message in self.messages.values() if message.state in states]

    def _identify(self, item):
        body = item.get("body") or ""
        message = self.messages.get(body.partition(":")[0])
        if not message or message.body_hash != hash(body):
            raise CorruptPayload(f"{self.path} returned a message that was never sent to it: {str(item)[:300]}")
        return message

    def receive(self, client, count, lease_seconds, key=None):
        started = time.monotonic()
        request = {"max_messages": count, "lease_seconds": lease_seconds}
        items = call(client, "POST", f"{self.path}/leases", request, {"idempotency-key": key})["messages"]
        messages = [self._identify(item) for item in items]
        for message, item in zip(messages, items):
            if message.state in (SETTLED, DEAD) or message.is_delayed:
                raise Violation(f"{self.path} delivered {message.label}, which is {message.state}")
            if time.monotonic() < message.lease_expires_at:
                raise Violation(f"{self.path} granted a second lease on {message.label}")
            # A retried request returns the leases from its first attempt, which started earlier.
            lease_expires_at = started + min(lease_seconds, item["lease_remaining_ms"] / 1000) - 1
            message.receipt, message.lease_expires_at = item["receipt"], lease_expires_at
            message.state = LEASED if lease_seconds == LONG_SECONDS else READY
        return messages

    def settle(self, client):
        """Sends the unconfirmed settlements."""
        if not self.unconfirmed:
            return
        pending = {message.receipt: (message, state) for message, state in self.unconfirmed}
        request = {
            "ack": [receipt for receipt, (_, state) in pending.items() if state == SETTLED],
            "release": [
                {"receipt": receipt, "outcome": "poison"} for receipt, (_, state) in pending.items() if state == DEAD
            ],
        }
        for result in call(client, "POST", f"{self.path}/settlements", request)["results"]:
            if result["status"] in ("unknown", "rejected"):
                continue
            message, state = pending.pop(result["receipt"])
            if result["status"] == "done":
                message.state = state
            elif time.monotonic() < message.lease_expires_at:
                raise Violation(f"{self.path} lost the unexpired lease of {message.label}: {result['status']}")
        self.unconfirmed = list(pending.values())
        if pending:
            raise Unavailable(f"{self.path} did not confirm {len(pending)} settlements")

    def consume(self, client):
        """Acknowledges all messages that can be received now."""
        self.settle(client)
        while messages := self.receive(client, 100, SHORT_LEASE_SECONDS):
            self.unconfirmed += [(message, SETTLED) for message in messages]
            self.settle(client)

    def browse(self, client):
        """Returns the state of each listed message, keyed by label."""
        states, query = {}, "include=body&limit=100"
        page = call(client, "GET", f"{self.path}/messages?{query}")
        while True:
            states |= {self._identify(item).label: item["state"] for item in page["items"]}
            if not page.get("next_cursor"):
                return states
            page = call(client, "GET", f"{self.path}/messages?{query}&cursor={page['next_cursor']}")

    def check_nothing_is_missing(self, client):
        """Checks that every confirmed message with no settlement attempt is listed, in any state."""
        accounted_for = self.browse(client).keys() | {message.label for message, _ in self.unconfirmed}
        if lost := [it for it in self._in_state(READY, DELAYED, LEASED, DEAD) if it.label not in accounted_for]:
            raise Violation(f"{self.path} lost {len(lost)} messages whose bodies are intact, such as {lost[0].label}")

    def drain(self, client):
        """Consumes all messages except dead and delayed ones, and checks that exactly those remain."""
        self.consume(client)
        if leased := self._in_state(LEASED):
            self.unconfirmed += [(message, SETTLED) for message in leased]
            self.consume(client)
        listed = self.browse(client)
        if lost := [message for message in self._in_state(READY, DELAYED, DEAD) if message.label not in listed]:
            raise Violation(f"{self.path} lost {len(lost)} messages, such as {lost[0].label} ({lost[0].state})")
        for label, state in listed.items():
            message = self.messages[label]
            if state != (DELAYED if message.is_delayed else DEAD) or message.state not in (state, UNCERTAIN):
                raise Unavailable(f"{self.path} still lists {label} as {state}; it should be {message.state}")


class Workload:
    """Five queues and a topic with two subscriptions. Dead and delayed messages persist across rounds."""

    def __init__(self, deployment):
        self.deployment, self.sent_count = deployment, 0
        self.plain, self.mixed, self.bulk = (Source(f"/v1/queues/{name}") for name in ("plain", "mixed", "bulk"))
        self.keyed = Source("/v1/queues/keyed", dedup_window_seconds=LONG_SECONDS)
        self.grouped = Source("/v1/queues/grouped", ordering="group")
        self.subscriptions = [Source(f"{TOPIC}/subscriptions/{name}") for name in ("first", "second")]
        self.sources = [self.plain, self.mixed, self.keyed, self.grouped, *self.subscriptions, self.bulk]
        self.keyed_batch = []

    def create(self, node):
        for path, config in [(TOPIC, {})] + [(source.path, source.config) for source in self.sources]:
            self.deployment.retry(node, lambda client: call(client, "PUT", path, config))

    def run(self, node, rng):
        """Sends to every queue and the topic. Then leases some messages, and acks or poisons some of those."""

        def batch(fields=lambda number: {}):
            size = rng.choice([20, 200, 2000])
            return [
                self._new_message(rng, rng.randint(1, size)) | fields(number) for number in range(rng.randint(20, 70))
            ]

        self._send(node, [self.plain], batch())
        self._send(
            node, [self.mixed], batch(lambda number: {"delay_seconds": LONG_SECONDS} if number % 10 == 0 else {})
        )
        self._send(node, [self.grouped], batch(lambda number: {"group_id": f"group-{number % 25}"}))
        self._send(node, self.subscriptions, batch(), TOPIC)
        keyed = batch(lambda number: {"dedup_id": rng.randbytes(8).hex()})
        self.keyed_batch = self._send(node, [self.keyed], keyed)
        for source in self.sources[:-1]:
            self._lease_and_settle(node, source, rng)
        # Fill journal segments so that checkpoints move rows into the tables and copy the payloads of sparse segments.
        for _ in range(rng.randint(0, 2)):
            self._send(node, [self.bulk], [self._new_message(rng, 100_000) for _ in range(4)])
            self.deployment.retry(node, self.bulk.consume)

    def _new_message(self, rng, size):
        self.sent_count += 1
        return {"body": f"m{self.sent_count}:{rng.randbytes(size // 2).hex()}"}

    def _send(self, node, sources, batch, path=None):
        """Sends once, because a retry without a key may store a duplicate. Returns the acknowledged messages."""
        self.deployment.retry(node, lambda client: call(client, "GET", f"{sources[0].path}/messages?limit=1"))
        try:
            path = f"{path or sources[0].path}/messages"
            results = call(self.deployment.client(node), "POST", path, {"messages": batch})["results"]
            stored = {result["index"] for result in results if result["status"] == "stored"}
        except Unavailable:
            stored = set()
        for index, sent in enumerate(batch):
            label, is_delayed = sent["body"].partition(":")[0], "delay_seconds" in sent
            state = UNCERTAIN if index not in stored else DELAYED if is_delayed else READY
            for source in sources:
                source.messages[label] = Message(label, hash(sent["body"]), state, is_delayed)
        return [batch[index] for index in sorted(stored)]

    def _lease_and_settle(self, node, source, rng):
        count, key = rng.randint(8, 20), str(uuid.uuid4())
        messages = self.deployment.retry(node, lambda client: source.receive(client, count, LONG_SECONDS, key))
        for message in messages:
            # A dead message could block its group.
            [state] = rng.choices([SETTLED, LEASED, DEAD], [6, 3, source is not self.grouped])
            if state != LEASED:
                source.unconfirmed.append((message, state))
        self.deployment.retry(node, source.settle)

    def synchronize(self, node):
        """Forces a node to catch up: listing a queue makes the node sync it with the other replicas first."""
        for source in self.sources:
            self.deployment.retry(node, lambda client: call(client, "GET", f"{source.path}/messages?limit=1"))

    def drain_steps(self):
        """Returns functions that each take a client and that together check every message."""
        return [self._resend_keyed] + [source.drain for source in self.sources]

    def drain(self, node, timeout):
        """Drains all sources through one node. Raises `Unavailable` if some are not done after `timeout` seconds."""
        steps = self.drain_steps()

        def run_remaining(client):
            errors = []
            for step in list(steps):
                try:
                    step(client)
                    steps.remove(step)
                except Unavailable as error:
                    errors.append(error)
            if errors:
                raise errors[-1]

        self.deployment.retry(node, run_remaining, timeout)

    def _resend_keyed(self, client):
        """Checks that deduplication keys survived. If one were lost, a retry could resurrect a settled message."""
        if self.keyed_batch:
            results = call(client, "POST", f"{self.keyed.path}/messages", {"messages": self.keyed_batch})["results"]
            statuses = {result["status"] for result in results}
            if "stored" in statuses:
                raise Violation(f"{self.keyed.path} stored a retry as a new message")
            if statuses != {"duplicate"}:
                raise Unavailable(f"{self.keyed.path} responded to retries with {statuses}")
