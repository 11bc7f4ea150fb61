"""The workloads, as flags for the load generator."""

from typing import NamedTuple


class Workload(NamedTuple):
    """`target` is the ratio to RabbitMQ that Tertulia aims for. Workloads with equal `rabbitmq` flags share its runs."""

    label: str
    target: float | None
    tertulia: str
    rabbitmq: str


def _workload(label, target, flags, protocol="http1"):
    return Workload(label, target, f"--protocol {protocol} {flags}", f"--protocol amqp {flags}")


_SINGLE_ACKS = "--in-flight 128 --receive-batch 1 --consumers 3"

WORKLOADS = {
    "receive-one": Workload("Send, receive one, acknowledge one", 1.2,
                            "--protocol http1 --in-flight 128 --receive-batch 1 --consumers 64",
                            f"--protocol amqp {_SINGLE_ACKS}"),
    "receive-one-websocket": _workload("Send, receive one, acknowledge one, WebSocket", None, _SINGLE_ACKS, "websocket"),
    "end-to-end": _workload("Single sends, consumers in batches", 1.5, "--in-flight 128 --consumers 3"),
    "sends": _workload("Single sends, 256 in flight, HTTP/1.1", 1.3, "--in-flight 256"),
    "sends-http2": _workload("Single sends, 256 in flight, HTTP/2", 2.5, "--in-flight 256", "http2"),
    "sends-websocket": _workload("Single sends, 256 in flight, WebSocket", 2.5, "--in-flight 256", "websocket"),
    "16-in-flight": _workload("Single sends, 16 in flight", 1.5, "--in-flight 16"),
    "one-in-flight": _workload("Single sends, one in flight", 1.5, "--in-flight 1"),
    "batches": _workload("Batches of 100, sends", 5, "--in-flight 16 --batch 100"),
    "batches-end-to-end": _workload("Batches of 100, end to end", 3, "--in-flight 16 --batch 100 --consumers 3"),
    "python": Workload("Python client against aio-pika, end to end", 2, "--library tertulia", "--library aio-pika"),
}

# Light enough that a gap comes from the fault and not from the load. The queue cannot be deleted while a node is frozen.
FAILOVER = _workload("Failover", None, "--rate 200 --in-flight 16 --connections 2 --consumers 2 --recovery-seconds 90 --keep")


def scaling(nodes):
    """Returns the end-to-end workload with a producer and a consumer on every node."""
    clients = max(3, nodes)
    return _workload("Scaling", None, f"--in-flight 128 --connections {clients} --consumers {clients}")
