"""A client sends the requests of a queue to its dispatcher, so that no node has to forward them.

Any other node forwards every receive and every send with a key, so its count of these requests is the number of forwarded
ones. The counts are per node, which is why the clients take turns.
"""

import uuid
from collections import Counter

import pytest

from .driver import LANGUAGES, TIMEOUT_SECONDS, Driver, Queue, eventually, ids, message

MESSAGES_PER_ROUND = 20


@pytest.fixture(params=LANGUAGES)
def driver(request, installation, sandbox, cluster):
    return Driver(request.param, installation, sandbox, cluster)


def administrator_on(node):
    return node.client("alice", retry_interval=0.2, timeout=TIMEOUT_SECONDS)


def create_queue(replicas):
    """Creates queues until one has these nodes as its first replicas. The test's own requests go to the last of them."""
    admin = administrator_on(replicas[-1])
    wanted = [administrator_on(node).expect(200, "GET", "/v1/cluster")["node"] for node in replicas]

    for _ in range(200):
        queue = Queue(admin)
        found = [replica["node"] for replica in admin.expect(200, "GET", queue.path)["stats"]["replicas"]]
        if found[: len(wanted)] == wanted:
            return queue
        queue.delete()
    raise AssertionError(f"no queue has the replicas {wanted}")


def count_requests(nodes, operation):
    """Returns how many requests for this operation on a queue each node has served successfully."""
    labels = ['method="POST"', f'route="/v1/queues/{{queue}}/{operation}"', 'status="20']
    counts = Counter()
    for node in nodes:
        for series, value in node.metrics("alice").items():
            if series.startswith("tertulia_http_requests_total") and all(label in series for label in labels):
                counts[node.name] += value
    return counts


def nodes_serving(nodes, operation, work):
    """Returns the names of the nodes that serve a request for this operation during `work`."""
    before = count_requests(nodes, operation)
    work()
    return set(count_requests(nodes, operation) - before)


def expect_no_forwarding(nodes, dispatcher, operation, run_round):
    """A client learns from its own requests, so this repeats them until a whole round has gone to the dispatcher."""
    eventually(
        f"only {dispatcher.name} gets requests for {operation}",
        lambda: nodes_serving(nodes, operation, run_round) == {dispatcher.name},
        interval=0,
    )


def send_round(client, queue, **options):
    """Sends one message per request, and returns their bodies."""
    bodies = [uuid.uuid4().hex for _ in range(MESSAGES_PER_ROUND)]
    ids(client.start_sends(queue, [message(body, **options) for body in bodies], parallel=1)())
    return bodies


def order_nodes(driver, client):
    """Returns the nodes, with the one that the client has chosen at random last."""
    nodes, queue = driver.cluster.nodes, driver.queue()
    serving = nodes_serving(nodes, "messages", lambda: ids([client.send(queue, "tea")]))
    return sorted(nodes, key=lambda node: node.name in serving)


@pytest.mark.gate
def test_sends_with_a_key_go_to_the_dispatcher_of_each_queue(driver, cluster):
    client = driver.connect_directly()
    queues = {node: create_queue([node]) for node in cluster.nodes}

    for node, queue in queues.items():
        expect_no_forwarding(cluster.nodes, node, "messages", lambda: send_round(client, queue, idempotent=True))
    client.close()


def test_producer_follows_the_successor_of_a_killed_dispatcher(driver, cluster):
    client = driver.connect_directly()
    first, second, third = order_nodes(driver, client)
    queue, sent = create_queue([first, second, third]), []

    def run_round():
        sent.extend(send_round(client, queue, idempotent=True))

    expect_no_forwarding(cluster.nodes, first, "messages", run_round)
    first.kill()
    expect_no_forwarding([second, third], second, "messages", run_round)

    client.close()
    assert sorted(item["body"] for item in queue.messages()) == sorted(sent)


def test_worker_follows_the_successor_of_a_killed_dispatcher(driver, cluster):
    """Acknowledgments move with the polls, so one may go to another node than the one that delivered its message."""
    client = driver.connect_directly()
    first, second, third = order_nodes(driver, client)
    queue, sent = create_queue([first, second, third]), []
    client.consume(queue, concurrency=1, prefetch=0)

    def run_round():
        sent.extend(queue.fill(MESSAGES_PER_ROUND))
        client.wait_for("handling", len(sent))
        queue.expect_empty()

    expect_no_forwarding(cluster.nodes, first, "leases", run_round)
    first.kill()
    expect_no_forwarding([second, third], second, "leases", run_round)

    client.stop()
    assert (sorted(client.bodies()), client.errors("LeaseLost")) == (sorted(sent), [])


def test_client_with_one_endpoint_makes_no_probe(driver, cluster):
    queue = create_queue([cluster.nodes[1]])
    client = driver.connect(endpoints=driver.proxy.urls[:1])

    send_round(client, queue, idempotent=True)
    client.close()

    assert any("x-dispatcher" in exchange.response_headers for exchange in driver.proxy.exchanges("messages"))
    assert driver.proxy.exchanges("readyz", "livez") == []
