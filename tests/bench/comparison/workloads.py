"""The workloads, as flags for the load generator."""

from typing import NamedTuple


class Workload(NamedTuple):
    """`target` is the ratio to RabbitMQ that Tertulia aims for. Workloads with equal flags for a broker share its runs.

    A broker whose flags are None does not run the workload.
    """

    label: str
    target: float | None
    tertulia: str
    rabbitmq: str | None = None
    nats: str | None = None
    # At a fixed rate, the ratio compares messages per CPU second.
    has_fixed_rate: bool = False
    # Spreads the peers' leaders over the nodes. Each consumer still connects to the leader of its queue.
    has_many_queues: bool = False
    is_sustained: bool = False
    # The same workload without the feature that this one measures. The report compares their CPU time.
    variant_of: str | None = None


def _workload(label, target, flags, protocol="http1", **traits):
    return Workload(
        label,
        target,
        f"--protocol {protocol} {flags}",
        f"--protocol amqp {flags}",
        f"--protocol nats {flags}",
        **traits,
    )


_SINGLE_ACKS = "--in-flight 128 --receive-batch 1 --consumers 3"
_RECEIVE_ONE = "--in-flight 128 --receive-batch 1 --consumers 64"
_END_TO_END = "--in-flight 128 --consumers 3"
_64_KIB = "--size 65536 --in-flight 32 --consumers 3 --backlog 1000"

WORKLOADS = {
    "receive-one": Workload(
        "Send, receive one, acknowledge one",
        1.37,
        f"--protocol http1 {_RECEIVE_ONE}",
        f"--protocol amqp {_SINGLE_ACKS}",
        f"--protocol nats {_RECEIVE_ONE}",
    ),
    "separate-acks": Workload(
        "Send, receive one, acknowledge in a separate request",
        1.03,
        f"--protocol http1 {_RECEIVE_ONE} --acks separate",
        f"--protocol amqp {_SINGLE_ACKS}",
        f"--protocol nats {_RECEIVE_ONE} --acks separate",
    ),
    "receive-one-websocket": Workload(
        "Send, receive one, acknowledge one, WebSocket",
        None,
        f"--protocol websocket {_SINGLE_ACKS}",
        f"--protocol amqp {_SINGLE_ACKS}",
        # A pull and its unconfirmed acknowledgments add up to the prefetch of the others.
        f"--protocol nats {_END_TO_END} --receive-batch 256",
    ),
    "end-to-end": _workload("Single sends, consumers in batches", 1.27, _END_TO_END),
    "ordered-groups": Workload(
        "Single sends to 1,000 ordered groups, consumers in batches",
        None,
        f"--protocol http1 {_END_TO_END} --groups 1000",
        variant_of="end-to-end",
    ),
    "sends": _workload("Single sends, 256 in flight, HTTP/1.1", 1.35, "--in-flight 256"),
    "sends-with-keys": Workload(
        "Single sends with idempotency keys, 256 in flight",
        None,
        "--protocol http1 --in-flight 256 --send-keys",
        nats="--protocol nats --in-flight 256 --send-keys",
        variant_of="sends",
    ),
    "sends-http2": _workload("Single sends, 256 in flight, HTTP/2", 2.5, "--in-flight 256", "http2"),
    "sends-websocket": _workload("Single sends, 256 in flight, WebSocket", 2.37, "--in-flight 256", "websocket"),
    "16-in-flight": _workload("Single sends, 16 in flight", 1.5, "--in-flight 16"),
    "one-in-flight": _workload("Single sends, one in flight", 1.5, "--in-flight 1"),
    "batches": _workload("Batches of 100, sends", 5, "--in-flight 16 --batch 100"),
    "batches-end-to-end": _workload("Batches of 100, end to end", 2.33, "--in-flight 16 --batch 100 --consumers 3"),
    "100b": _workload("100-byte messages, end to end", None, f"--size 100 {_END_TO_END}"),
    "64k": _workload("64 KiB messages, end to end", 0.69, _64_KIB),
    "binary": Workload(
        "64 KiB binary messages, end to end",
        None,
        f"--protocol http1 {_64_KIB} --binary --raw",
        f"--protocol amqp {_64_KIB} --binary",
        f"--protocol nats {_64_KIB} --binary",
    ),
    "1m": _workload(
        "1 MB messages, end to end",
        1.2,
        "--size 1000000 --in-flight 8 --consumers 3 --backlog 100 --receive-batch 4 --prefetch 8",
    ),
    "200-per-second": _workload(
        "200 messages/s (ratio of messages per CPU second)",
        1.6,
        "--rate 200 --in-flight 6 --consumers 3 --receive-batch 1",
        has_fixed_rate=True,
    ),
    "many-queues": _workload(
        "24 queues at once, end to end",
        1.5,
        "--queues 24 --in-flight 72 --connections 72 --consumers 24 --receive-batch 10 --backlog 4800",
        has_many_queues=True,
    ),
    "fan-out": _workload(
        "Fan-out to ten subscribers",
        None,
        "--subscribers 10 --in-flight 128 --consumers 10 --backlog 1000",
        has_many_queues=True,
    ),
    "sustained": _workload("Single sends, consumers in batches, sustained", None, _END_TO_END, is_sustained=True),
    "python": Workload("Python client against aio-pika, end to end", 2, "--library tertulia", "--library aio-pika"),
}

# Light enough that a gap comes from the fault and not from the load. The queue cannot be deleted while a node is frozen.
FAILOVER = _workload(
    "Failover", None, "--rate 200 --in-flight 16 --connections 2 --consumers 2 --recovery-seconds 90 --keep"
)
LIBRARY_FAILOVER = Workload(
    "Failover of a library", None, "--library tertulia", "--library aio-pika", "--library nats-py"
)


def scaling(nodes):
    """Returns the end-to-end workload with a producer and a consumer on every node."""
    clients = max(3, nodes)
    return _workload("Scaling", None, f"--in-flight 128 --connections {clients} --consumers {clients}")
