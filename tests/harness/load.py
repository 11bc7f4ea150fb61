"""Setup helpers for the tests and benchmarks that measure a node's memory under load."""

import contextlib
import resource

from . import MIB
from .waiting import wait_until


def raise_open_file_limit():
    """Raises the soft limit to the hard limit, for this process and the nodes that it starts from now on."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def memory_limit_wrapper(limit_bytes):
    """Returns a `wrapper` for `Node.spawn` that makes the node see a cgroup memory limit. Nothing enforces it. Needs root."""
    mounts = f'mount -t tmpfs tmpfs /sys/fs/cgroup && echo {limit_bytes} >/sys/fs/cgroup/memory.max && exec "$@"'
    return ["unshare", "--mount", "sh", "-c", mounts, "-"]


def add_victim_and_attacker(node):
    """Registers the users `victim` (the administrator) and `mallory`, each with a queue of the same name."""
    for user in ("victim", "mallory"):
        node.register(user).expect(201, "PUT", f"/v1/queues/{user}", {"max_message_bytes": 16 * MIB})
    return node


def let_memory_settle(node):
    """Waits up to three seconds for the allocator to release password hashing memory. A timeout is not an error."""

    def has_settled():
        node.admin.expect(200, "GET", "/v1/users/me")
        return node.memory() <= 100 * MIB

    with contextlib.suppress(AssertionError):
        wait_until("memory is released", has_settled, timeout=3, interval=0.1)
    node.admin.expect(200, "GET", "/v1/users/me")
