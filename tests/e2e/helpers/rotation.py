"""Follows a rotation of the cluster secret."""

from harness import wait_for_value

TIMEOUT_SECONDS = 90


def status(node):
    return node.client("alice", retry_interval=0.1).expect(200, "GET", "/v1/cluster")


def wait_for_phase(node, phase):
    wait_for_value(
        f"the phase on {node.name}",
        lambda: status(node).get("secret_rotation", {}).get("phase"),
        phase,
        timeout=TIMEOUT_SECONDS,
        interval=0.25,
    )
