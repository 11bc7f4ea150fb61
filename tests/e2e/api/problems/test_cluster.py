"""Errors that only a cluster returns. Each test starts three nodes with `tertulia dev`."""

import functools
import os
import signal

import pytest

from harness import wait_until

from .helpers import basic_header, password_for, register

pytestmark = pytest.mark.gate


CHANGES = "/v1/cluster/layout/changes"

eventually = functools.partial(wait_until, timeout=30, interval=0.2)


@pytest.fixture
def nodes(sandbox):
    """Starts `tertulia dev`. Returns its three nodes, whose `process` is their common parent."""
    port, directory = sandbox.allocate_ports(nodes=3), sandbox.directory / "dev"
    parent = sandbox.spawn("dev", [sandbox.binary, "dev", "--port", str(port), "--dir", directory])
    nodes = [sandbox.node(port + 10 * n, DATA_DIR=directory / f"node-{n + 1}") for n in range(3)]
    for node in nodes:
        node.name, node.process = "dev", parent
    return [node.wait_until_ready() for node in nodes]


@pytest.fixture
def node(nodes):
    return nodes[0]


@pytest.fixture
def zoe(client):
    """The credentials of the administrator."""
    register(client, "zoe")
    return basic_header("zoe", password_for("zoe"))


@pytest.fixture
def ids(client, nodes, zoe):
    """The id of each node."""
    ids = []
    for node in nodes:
        client.connect(node)
        ids.append(client.ok(200, "GET", "/v1/cluster", auth=zoe).json["node"])
    client.connect(nodes[0])
    return ids


def send_signal(node, number):
    os.kill(int((node.data_dir / "pid").read_text()), number)


@pytest.mark.error_codes("upgrade-blocked", "would-lose-data")
def test_unreachable_node(client, nodes, zoe, ids):
    remove = {"kind": "remove", "node": ids[2], "dry_run": True}

    # Create queues until the third node holds the only replica of one, then make that node unreachable.
    for name in range(200):
        client.ok(201, "PUT", f"/v1/queues/single-{name}", {"replicas": 1}, zoe)
        if client.ok(200, "POST", CHANGES, remove, zoe).json["at_risk"]:
            break
    send_signal(nodes[2], signal.SIGSTOP)

    eventually(
        "removing the unreachable node would lose data",
        lambda: client.call("POST", CHANGES, remove, zoe).code == "would-lose-data",
    )
    client.problem("validation-failed", "POST", CHANGES, {"kind": "drain", "node": ids[2]}, zoe, "node")
    client.problem("upgrade-blocked", "POST", "/v1/cluster/upgrade", auth=zoe)

    send_signal(nodes[2], signal.SIGCONT)
    drain = {"kind": "drain", "node": ids[2]}
    eventually("the node is reachable again", lambda: client.call("POST", CHANGES, drain, zoe).status == 202)


@pytest.mark.error_codes("layout-change-in-progress", "not-a-member")
def test_drained_node(client, nodes, zoe, ids):
    drain = {"kind": "drain", "node": ids[2]}
    eventually("the drain is accepted", lambda: client.call("POST", CHANGES, drain, zoe).status == 202)
    exclude = {"kind": "exclude", "node": ids[0]}
    client.problem("layout-change-in-progress", "POST", CHANGES, exclude, zoe)

    client.connect(nodes[2])
    eventually("the drained node is no longer a member", lambda: client.call("GET", "/readyz").code == "not-a-member")

    client.connect(nodes[0])
    layout = client.ok(200, "GET", "/v1/cluster/layout", auth=zoe).json
    assert "change" not in layout and {m["node"] for m in layout["members"]} == set(ids[:2]), (
        f"the drained node is still in the layout: {layout}"
    )


@pytest.mark.error_codes("not-enough-replicas")
def test_lost_quorum(client, nodes, zoe):
    for node in nodes[1:]:
        send_signal(node, signal.SIGKILL)

    eventually(
        "the cluster has lost its quorum",
        lambda: client.call("PUT", "/v1/queues/late", {}, zoe).code == "not-enough-replicas",
    )
    eventually(
        "the error names lost nodes as a cause",
        lambda: "nodes are down" in client.call("PUT", "/v1/queues/late", {}, zoe).text,
    )


@pytest.mark.error_codes("starting")
def test_member_without_its_peers(sandbox, client, nodes):
    nodes[0].process.terminate()
    nodes[0].process.wait(30)

    # Start one member without its peers, using the settings that `dev` left in its data directory.
    member = sandbox.node(nodes[0].port, DATA_DIR=nodes[0].data_dir)
    del member.settings["HTTP__LISTEN"]
    member.spawn()
    wait_until("the node is listening", lambda: member.status("/readyz") == 503)
    client.connect(member)
    client.problem("starting", "GET", "/readyz")
