"""Builds large backlogs of every kind of message, with as little client CPU time as possible."""

import dataclasses
import json
import re
import time
from collections.abc import Callable

from .waiting import run_concurrently, wait_until

BATCH, RECEIPTS_PER_SETTLEMENT, CLIENTS = 100, 1_000, 6
WEEK_SECONDS = 7 * 86_400
RETRY_SECONDS = 20
RECEIPT = re.compile(rb'"receipt":("[^"]+")')


@dataclasses.dataclass
class Kind:
    """How to store one kind of message.

    `fields(index)` returns the fields of a message in a batch, in which `#` stands for the number of the batch.
    `state` is the field of the stats that counts the backlog. With `release`, each message is received and released.
    With `has_gaps`, every second message is ready, and is acknowledged.
    """

    label: str
    fields: Callable = lambda index: {}
    settings: dict = dataclasses.field(default_factory=dict)
    state: str = "ready"
    release: dict | None = None
    has_gaps: bool = False


KINDS = {
    "plain": Kind("Plain"),
    "delayed": Kind("Delayed", lambda index: {"delay_seconds": WEEK_SECONDS - 60 * index}, state="delayed"),
    "scattered": Kind(
        "Delayed, scattered", lambda index: {"delay_seconds": index % 2 * WEEK_SECONDS}, state="delayed", has_gaps=True
    ),
    "grouped": Kind("100 groups", lambda index: {"group_id": str(index)}, {"ordering": "group"}),
    "own-group": Kind("One group per message", lambda index: {"group_id": f"{index}.#"}, {"ordering": "fair"}),
    "prioritized": Kind("Prioritized", lambda index: {"priority": 1 + index % 31}),
    "keyed": Kind("Keyed", lambda index: {"dedup_id": f"#.{index}"}, {"dedup_window_seconds": WEEK_SECONDS}),
    "fifo": Kind(
        "FIFO",
        lambda index: {"group_id": str(index), "dedup_id": f"#.{index}"},
        {"ordering": "group", "dedup_window_seconds": WEEK_SECONDS},
    ),
    "retrying": Kind("Retrying", state="retrying", release={"outcome": "failed", "delay_seconds": WEEK_SECONDS}),
    "dead": Kind("Dead", state="dead", release={"outcome": "poison"}),
    "kept": Kind("Kept", settings={"keep_seconds": WEEK_SECONDS}, state="kept_messages"),
}


def batch_template(fields, count=BATCH):
    messages = [{"body": f"#.{index}"} | fields(index) for index in range(count)]
    return json.dumps({"messages": messages}, separators=(",", ":")).encode()


class Backlog:
    """A queue or topic that is named after its kind. Each message's body is `BATCH_NUMBER.INDEX`.

    Messages are sent to `target` and received from `source`. The counts of sends are multiples of `BATCH`.
    `retries` counts the responses with 429 or 503.
    """

    def __init__(self, name, node, user="alice"):
        self.kind, self.user = KINDS[name], user
        self.target = f"/v1/topics/{name}" if name == "kept" else f"/v1/queues/{name}"
        self.source = f"{self.target}/subscriptions/live" if name == "kept" else self.target
        self.next_batch = self.retries = 0
        self.connect(node)

    def connect(self, node):
        """Uses new connections to `node` from now on. Call it after a restart."""
        self._clients = [
            node.client(self.user, keep_alive=True, timeout=60, retry_interval=0.05) for _ in range(CLIENTS)
        ]
        self.client = self._clients[0]
        for client in self._clients:
            node.sandbox.cleanup.callback(client.close)

    def create(self):
        self.client.expect(range(200, 202), "PUT", self.target, self.kind.settings)
        if self.source != self.target:
            self.client.expect(range(200, 202), "PUT", self.source, {"filter": {"routing_key": "live"}})
        return self

    def size(self):
        def stats():
            return self.client.expect(200, "GET", self.target).get("stats")

        return wait_until(f"{self.target} has stats", stats)[self.kind.state]

    def fill(self, count):
        self.send(2 * count if self.kind.has_gaps else count, self.kind.fields)
        if self.kind.release or self.kind.has_gaps:
            self.settle(count, self.kind.release)

    def deliverable_fields(self, index):
        """Returns the fields of a message that is ready at once, and of the backlog's kind if that is possible."""
        if self.kind.state == "ready":
            return self.kind.fields(index)
        return {} if self.source == self.target else {"routing_key": "live"}

    def send(self, count, fields):
        template, numbers = batch_template(fields), range(self.next_batch, self.next_batch + count // BATCH)
        self.next_batch = numbers.stop

        def send_share(index):
            for number in numbers[index::CLIENTS]:
                self._post(self._clients[index], f"{self.target}/messages", template.replace(b"#", b"%d" % number))

        run_concurrently(CLIENTS, send_share)

    def settle(self, count, release=None):
        """Receives `count` messages and acknowledges them, or releases them with the given fields."""
        # A lease blocks the rest of its ordered group, so one batch at a time can be leased.
        clients, step = (
            (1, BATCH) if self.kind.settings.get("ordering") == "group" else (CLIENTS, RECEIPTS_PER_SETTLEMENT)
        )
        action, item = (
            (b"release", b'{"receipt":%s,' + json.dumps(release)[1:].encode()) if release else (b"ack", b"%s")
        )

        def settle_share(index):
            client = self._clients[index]
            for first in range(0, count, step)[index::clients]:
                items = b",".join(item % receipt for receipt in self._lease(client, min(step, count - first)))
                self._post(client, f"{self.source}/settlements", b'{"%s":[%s]}' % (action, items))

        run_concurrently(clients, settle_share)

    def _lease(self, client, count):
        receipts = []
        while wanted := min(BATCH, count - len(receipts)):
            options = b'{"max_messages":%d,"max_per_group":100,"wait_seconds":20,"lease_seconds":600}' % wanted
            leased = RECEIPT.findall(self._post(client, f"{self.source}/leases", options))
            assert leased, f"{self.source} delivers nothing"
            receipts += leased
        return receipts

    def _post(self, client, path, body):
        """Returns the response's body without parsing it."""
        deadline = time.monotonic() + RETRY_SECONDS
        while True:
            response = client.send("POST", path, body).getresponse()
            text = response.read()
            if response.status not in (429, 503) or time.monotonic() > deadline:
                break
            self.retries += 1
            time.sleep(0.05)
        has_failed = response.status >= 300 or re.search(rb'"failed_count":[1-9]', text)
        assert not has_failed, f"POST {path} -> {response.status} {text[:400].decode(errors='replace')}"
        return text
