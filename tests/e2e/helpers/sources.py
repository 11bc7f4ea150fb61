"""A queue, topic or subscription as an object."""


class Source:
    """A queue, topic or subscription."""

    def __init__(self, client, path, **config):
        self.client, self.path = client, f"/v1/{path}"
        client.expect(201, "PUT", self.path, config)

    def call(self, status, method, suffix="", body=None):
        return self.client.expect(status, method, self.path + suffix, body)

    def send(self, *bodies, **fields):
        messages = [{"body": body, **fields} for body in bodies]
        return self.call(201, "POST", "/messages", {"messages": messages})["results"]

    def receive(self, **request):
        return self.call(200, "POST", "/leases", {"max_messages": 100, **request})["messages"]

    def consume(self, count):
        """Receives and acknowledges the next `count` messages, and returns their bodies."""
        bodies = []
        while len(bodies) < count:
            messages = self.receive(auto_ack=True, wait_seconds=15, max_messages=min(100, count - len(bodies)))
            assert messages, f"expected {count} messages, but received only {bodies}"
            bodies += [message["body"] for message in messages]
        return bodies

    def poison(self, message):
        self.call(204, "POST", f"/leases/{message['receipt']}/releases", {"outcome": "poison"})

    def states(self):
        return [message["state"] for message in self.call(200, "GET", "/messages")["items"]]

    def list_through(self, node):
        """Returns the ids that `node` lists. Its replica first catches up with a majority."""
        page = node.client("alice", retry_interval=0.1).expect(200, "GET", f"{self.path}/messages")
        return [message["id"] for message in page["items"]]


def release(source, message, outcome="failed", **fields):
    source.call(204, "POST", f"/leases/{message['receipt']}/releases", {"outcome": outcome, **fields})
