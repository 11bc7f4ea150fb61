"""Observes a cluster and its data while the binaries change."""

import hashlib

from harness import wait_for_value, wait_until
from harness.backlog import BATCH, Backlog

TIMEOUT_SECONDS = 120


def get(node, path):
    return node.client("alice", retry_interval=0.1).expect(200, "GET", path)


def wait_until_connected(nodes):
    """Waits until each node reaches all others."""
    for node in nodes:
        path = f"/v1/cluster/nodes/{get(node, '/v1/cluster')['node']}/ok-to-stop"
        wait_until(f"{node.name} may stop", lambda: get(node, path)["ok_to_stop"], TIMEOUT_SECONDS, 0.25)


def snapshot(directory):
    """Returns every entry below `directory`, with the modification time and the hash of each file."""

    def describe(path):
        return path.stat().st_mtime_ns, path.name == "ballast" or hashlib.sha256(path.read_bytes()).hexdigest()

    return {path: path.is_file() and describe(path) for path in directory.rglob("*")}


class TrackedBacklog(Backlog):
    """`bodies` holds the messages that the backlog must contain, in the order of their sends."""

    def __init__(self, name, node):
        super().__init__(name, node)
        self.name, self.bodies = name, []

    def add(self, batches):
        for _ in range(batches):
            first = self.next_batch
            self.fill(BATCH)
            bodies = [f"{number}.{index}" for number in range(first, self.next_batch) for index in range(BATCH)]
            self.bodies += bodies[1::2] if self.kind.has_gaps else bodies

    def wait_for_size(self):
        wait_for_value(self.target, self.size, len(self.bodies), timeout=TIMEOUT_SECONDS, interval=0.2)

    def browse(self):
        messages, cursor = [], ""
        while True:
            page = self.client.expect(
                200, "GET", f"{self.source}/messages?state={self.kind.state}&include=body&limit=500{cursor}"
            )
            messages += page["items"]
            if not page.get("next_cursor"):
                return messages
            cursor = f"&cursor={page['next_cursor']}"

    def replace_some(self):
        """Deletes messages throughout the backlog, and adds as many, so that its size does not reveal the change."""
        for message in [] if self.name == "kept" else self.browse()[:: len(self.bodies) // BATCH]:
            self.client.expect(204, "DELETE", f"{self.source}/messages/{message['id']}")
            self.bodies.remove(message["body"])
        self.add(1)

    def drain(self):
        source, messages = self.source, []
        if self.name == "kept":
            self.client.expect(201, "PUT", source := f"{self.target}/subscriptions/replay", {"start": "earliest"})
        if self.name == "retrying":
            wait_until(
                "all are due", lambda: not self.client.expect(200, "POST", f"{source}/retries", {})["remaining_count"]
            )
        options = {"max_messages": BATCH, "auto_ack": True, "from": "dead" if self.name == "dead" else "ready"}

        def receive():
            wait_seconds = 20 if len(messages) < len(self.bodies) else 0
            return self.client.expect(200, "POST", f"{source}/leases", options | {"wait_seconds": wait_seconds})[
                "messages"
            ]

        while received := receive():
            messages += received
        return messages

    def verify(self):
        if "dedup_id" in self.kind.fields(0):
            # Every key is remembered, even that of a deleted message.
            batches, self.next_batch = self.next_batch, 0
            self.fill(batches * BATCH)
        self.verify_messages()

    def verify_messages(self):
        self.wait_for_size()
        if self.kind.state != "ready":
            assert not self.client.expect(200, "POST", f"{self.source}/leases", {})["messages"], self.name
        messages = self.browse() if self.kind.state == "delayed" else self.drain()
        assert sorted(it["body"] for it in messages) == sorted(self.bodies), self.name
        priorities = [it.get("priority", 0) for it in messages]
        assert priorities == sorted(priorities, reverse=True)
        if self.name == "retrying":
            assert {it["failure_count"] for it in messages} == {1}
        if self.kind.settings.get("ordering") == "group":

            def by_group(bodies):
                return sorted(bodies, key=lambda body: body.partition(".")[2])

            assert by_group(it["body"] for it in messages) == by_group(self.bodies), self.name
