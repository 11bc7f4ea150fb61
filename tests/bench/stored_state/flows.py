"""The cost of keyed and FIFO traffic and of idle consumers, and failures in large or growing clusters."""

import contextlib
import statistics
import time

from harness import run_concurrently, wait_until
from harness.backlog import Backlog, batch_template
from harness.faults import Faults
from harness.streams import WEBSOCKET, open_stream, send_frame
from harness.traffic import Traffic
from sqs import SqsJson

from .runs import paced, percentiles

SQS_BATCH, SQS_CLIENTS = 10, 6
CONSUMERS_PER_CONNECTION = 100


def time_deliveries(run, backlog):
    """Sends ten requests per second to a waiting consumer. Latency lasts from the start of a send until its delivery."""
    dispatcher, requests = run.replicas_first(backlog.source)[0], run.options.requests
    template, count = batch_template(backlog.kind.fields, run.options.batch), requests * run.options.batch
    sent_at, latencies = {}, []

    def produce(client):
        for _ in paced(requests, 0.1):
            number = str(backlog.next_batch)
            backlog.next_batch += 1
            sent_at[number] = time.monotonic()
            client.expect(201, "POST", f"{backlog.target}/messages", template.replace(b"#", number.encode()))

    def consume(client):
        while len(latencies) < count:
            messages = client.expect(
                200, "POST", f"{backlog.source}/leases", {"max_messages": 100, "wait_seconds": 15}
            )["messages"]
            assert messages, f"{count - len(latencies)} messages were not delivered"
            now = time.monotonic()
            latencies.extend(now - sent_at[it["body"].partition(".")[0]] for it in messages)
            client.expect(200, "POST", f"{backlog.source}/settlements", {"ack": [it["receipt"] for it in messages]})

    def run_client(index):
        with contextlib.closing(dispatcher.client("alice").connect()) as client:
            (consume, produce)[index](client)

    before = run.metric("tertulia_peer_bytes_total")
    cpu = run.cpu_cost(lambda: run_concurrently(2, run_client))
    peer_bytes = run.metric("tertulia_peer_bytes_total") - before
    return {"message_us": cpu * 1e6 / count, "message_bytes": peer_bytes / count} | percentiles(latencies)


def keyed(run):
    faults = Faults(run.create_cluster(run.options.nodes).nodes, proxied=True)
    run.start()
    backlogs = {name: Backlog(name, run.nodes[0]).create() for name in ("plain", "keyed")}
    for backlog in backlogs.values():
        backlog.fill(run.options.keys)
        backlog.settle(run.options.keys)
    for round_trip_ms in run.options.round_trips_ms:
        for proxy in faults.proxies.values():
            proxy.delay = round_trip_ms / 2000
        rounds = [{name: time_deliveries(run, it) for name, it in backlogs.items()} for _ in range(run.options.rounds)]
        result = {}
        for field in rounds[0]["plain"]:
            result |= {f"{name}_{field}": statistics.median(it[name][field] for it in rounds) for name in backlogs}
            result[f"{field}_ratio"] = result[f"keyed_{field}"] / result[f"plain_{field}"]
        run.record(round_trip_ms=round_trip_ms, batch=run.options.batch, **result)


def fifo(run):
    run.create_cluster(run.options.nodes)
    key = run.start().expect(201, "POST", "/v1/api-keys", {"name": "benchmark"})
    nodes = (run.nodes * SQS_CLIENTS)[:SQS_CLIENTS]
    apis = [SqsJson(node.client(keep_alive=True, retry_interval=0.1), key) for node in nodes]
    queue = apis[0].call("CreateQueue", QueueName="orders.fifo", Attributes={"FifoQueue": "true"})
    interval = SQS_BATCH * SQS_CLIENTS / run.options.rate

    def run_client(index, period, seconds):
        """Returns the number of messages that it deleted."""

        def call_batch(action, entries):
            response = apis[index].call(action, **queue, Entries=[{"Id": str(n)} | it for n, it in enumerate(entries)])
            assert not response.get("Failed"), response

        deleted = 0
        time.sleep(interval * index / SQS_CLIENTS)
        for step in paced(max(1, round(seconds / interval)), interval):
            call_batch(
                "SendMessageBatch",
                (
                    {
                        "MessageBody": "x" * 16,
                        "MessageGroupId": f"{index}.{n}",
                        "MessageDeduplicationId": f"{period}.{index}.{step}.{n}",
                    }
                    for n in range(SQS_BATCH)
                ),
            )
            # Like a real consumer, it polls until the queue is empty.
            while (
                messages := apis[index].call("ReceiveMessage", **queue, MaxNumberOfMessages=SQS_BATCH).get("Messages")
            ):
                call_batch("DeleteMessageBatch", ({"ReceiptHandle": it["ReceiptHandle"]} for it in messages))
                deleted += len(messages)
        return deleted

    run_concurrently(SQS_CLIENTS, lambda index: run_client(index, 0, 2))
    first_us = None
    for period in range(1, run.options.periods + 1):
        peer_bytes, started, cpu = run.metric("tertulia_peer_bytes_total"), time.monotonic(), run.cpu_seconds()
        count = sum(run_concurrently(SQS_CLIENTS, lambda index: run_client(index, period, run.options.period_seconds)))
        assert count, "no message was delivered"
        message_us = (run.cpu_seconds() - cpu) * 1e6 / count
        first_us = first_us or message_us
        run.record(
            period=period,
            per_second=count / (time.monotonic() - started),
            message_us=message_us,
            ratio=message_us / first_us,
            message_bytes=round((run.metric("tertulia_peer_bytes_total") - peer_bytes) / count),
            keys=run.nodes[0].metric_sum("tertulia_dedup_keys"),
            memory_mib=run.memory_mib(),
        )


def subscribe(node, queue, count, user="alice", source="127.0.0.1"):
    """Opens a WebSocket with `count` push consumers, and returns it."""
    stream = open_stream(node, WEBSOCKET, node.authorization(user), source=source)
    for ref in range(count):
        send_frame(stream, op="subscribe", ref=ref, queue=queue, credit=1)
    replies = b""
    while replies.count(b'"ref"') < count:
        data = stream.recv(65536)
        replies += data
        assert data and b'"error"' not in replies, f"a consumer was rejected: {replies[-400:]}"
    return stream


def idle_consumers(run):
    run.create_cluster(run.options.nodes)
    admin, total, sends = run.start(), run.options.consumers, 50
    for queue in "idle", "other":
        admin.expect(201, "PUT", f"/v1/queues/{queue}", {})
    outsiders = run.replicas_first("/v1/queues/idle")[3:]
    assert outsiders, "every node has a replica: use at least four nodes"
    base_cores, base_calls = run.observe(run.options.seconds)
    for index, first in enumerate(range(0, total, CONSUMERS_PER_CONNECTION)):
        subscribe(outsiders[index % len(outsiders)], "idle", min(CONSUMERS_PER_CONNECTION, total - first))
    # Each new consumer starts with a receive.
    _, starting_calls = run.observe(3)
    cores, calls = run.observe(run.options.seconds)
    run.record(
        consumers=total,
        waiting=run.metric("tertulia_consumers_waiting"),
        extra_calls_per_second=calls - base_calls,
        starting_calls_per_second=starting_calls,
        extra_cores=cores - base_cores,
        memory_mib=run.memory_mib(),
    )
    body = {"messages": [{"body": "x"}]}
    responses = (
        outsiders[n % len(outsiders)].admin.request("POST", "/v1/queues/other/messages", body)
        for n in paced(sends, 0.05)
    )
    failures = [it for it in responses if it.status != 201]
    run.record(consumers=total, sends=sends, failed_requests=len(failures))
    assert not failures, failures[:3]
    admin.expect(201, "POST", "/v1/queues/idle/messages", body)
    wait_until("a consumer gets a message", lambda: run.metric("tertulia_messages_pushed_total"))


def finish_traffic(run, traffic, **values):
    traffic.stop_sending()
    with contextlib.suppress(AssertionError):
        wait_until("all messages are delivered", lambda: not traffic.undelivered())
    messages = traffic.sent_since(0)
    run.record(
        **values,
        sends=len(messages),
        failed_requests=len(traffic.failures),
        undelivered=len(traffic.undelivered()),
        duplicates=len(traffic.duplicates()),
        **percentiles(it.deliveries[0] - it.started for it in messages if it.deliveries),
    )
    assert not traffic.failures and not traffic.undelivered(), traffic.failures[:10]


def many_nodes(run):
    run.create_cluster(run.options.nodes)
    admin = run.start()
    cores, calls = run.observe(5)
    run.record(idle_cores=cores, idle_calls_per_second=calls, memory_mib=run.memory_mib())
    traffic = Traffic(run.nodes, None, run.options.interval_seconds).start()
    cores, calls = run.observe(run.options.seconds)
    finish_traffic(
        run, traffic, cores=cores, calls_per_second=calls, problems=admin.expect(200, "GET", "/v1/cluster")["problems"]
    )


def growth(run):
    cluster = run.create_cluster(3)
    run.start()
    backlog = Backlog("fifo", run.nodes[0]).create()
    backlog.fill(run.options.backlog)
    traffic = Traffic(list(run.nodes), None, run.options.interval_seconds).start()
    settings = cluster.settings | {"CLUSTER__JOIN": f"127.0.0.1:{run.nodes[0].peer_port}"}
    del settings["CLUSTER__BOOTSTRAP_EXPECT"]
    started = time.monotonic()
    while count := min(run.options.step, run.options.nodes - len(run.nodes)):
        run.nodes.extend(run.sandbox.node(**settings) for _ in range(count))
        run.start_nodes(run.nodes[-count:])
        cluster.wait_for_layout()
    growth_seconds = time.monotonic() - started
    # The former replicas give up their data after the change.
    time.sleep(run.options.seconds)
    finish_traffic(run, traffic, growth_seconds=growth_seconds)
    backlog.settle(run.options.backlog)
