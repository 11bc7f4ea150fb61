"""`tertulia cluster set-addresses`, and the moves that need no command."""

import shutil

import pytest

from harness import wait_until

FAILURE, USAGE, DATA_DIR = 1, 2, 4


def set_addresses(node, *members, code=0):
    result = node.run("cluster", "set-addresses", *members)
    assert result.returncode == code, result.stdout
    return result.stdout


def readiness(node):
    return node.client().request("GET", "/readyz").json.get("detail", "")


def copy_directory(source, destination):
    shutil.copytree(source, destination, ignore=shutil.ignore_patterns("ballast"), dirs_exist_ok=True)


def create_orders(node):
    admin = node.register("alice", retry_interval=0.1)
    admin.expect(201, "PUT", "/v1/queues/orders", {})
    admin.expect(201, "POST", "/v1/queues/orders/messages", {"messages": [{"body": "two coffees"}]})


def check_orders(node):
    client = node.client("alice", retry_interval=0.1)
    messages = client.expect(200, "POST", "/v1/queues/orders/leases", {"wait_seconds": 10})["messages"]
    assert [message["body"] for message in messages] == ["two coffees"]


@pytest.mark.gate
def test_copies_of_a_majority_become_a_separate_cluster(sandbox):
    cluster = sandbox.cluster().start()
    create_orders(cluster.nodes[0])
    ids = [node.member_id() for node in cluster.nodes]
    assert "stop that process first" in set_addresses(cluster.nodes[0], code=DATA_DIR)

    copies = sandbox.cluster(SECRET=cluster.settings["SECRET"])
    copies.tokens |= cluster.tokens
    first, second, _ = copies.nodes
    for node in cluster.nodes:
        node.kill()
    for node, copy in zip(cluster.nodes, [first, second]):
        copy_directory(node.data_dir, copy.data_dir)

    stored = set_addresses(first)
    assert all(f"{id}  {node.peer_address}\n" in stored for id, node in zip(ids, cluster.nodes))

    own, other = f"{ids[0]}={first.peer_address}", f"{ids[1]}={second.peer_address}"
    for members, code, text in [
        ([own, "broker:7421"], USAGE, "expected a member's id"),
        ([own, "abc=broker:7421"], USAGE, "16 lowercase hexadecimal digits"),
        ([own, other, other], USAGE, f"{other}: this id is listed twice"),
        ([own, other, f"{'0' * 16}=broker:7421"], FAILURE, "unknown member id"),
        ([own, other, f"{ids[2]}=HOST:PORT"], FAILURE, f"{ids[2]}=HOST:PORT: replace HOST:PORT"),
        ([own, f"{ids[1]}=0.0.0.0:7421"], FAILURE, "not a host and port that other nodes can connect to"),
        ([own, f"{ids[1]}=Broker:7421", f"{ids[2]}=broker:7421"], FAILURE, "this address is also given for"),
        ([other, f"{ids[2]}=broker:7421"], FAILURE, f"add the argument {own}"),
        ([f"{ids[0]}=broker:7421", other], FAILURE, f"but it advertises {first.peer_address}"),
        ([own], FAILURE, "a majority of the members must be listed"),
    ]:
        assert text in set_addresses(first, *members, code=code)
    assert set_addresses(first) == stored

    for copy in first, second:
        assert f"{ids[2]}  forgotten" in set_addresses(copy, own, other)
    assert f"{ids[2]}  unknown" in set_addresses(first)
    member_file = (first.data_dir / "member").read_text()
    assert sorted(member_file.splitlines()[1:]) == sorted(it.replace("=", " ") for it in (own, other))

    # While the first copy waits for the second, its seeds do not lead it to the original cluster.
    cluster.start()
    first.settings["CLUSTER__SEEDS"] = cluster.nodes[0].settings["CLUSTER__SEEDS"]
    first.spawn()
    wait_until("the copy waits", lambda: first.status("/readyz") and "0 confirmed" in readiness(first))

    # Each cluster has its own copy of the message.
    second.start()
    check_orders(first.wait_until_ready())
    check_orders(cluster.nodes[2])


def test_outdated_directory_stays_outdated(sandbox):
    cluster = sandbox.cluster(SHUTDOWN__DELAY_SECONDS=0).start()
    create_orders(cluster.nodes[0])
    victim, backup = cluster.nodes[2], sandbox.directory / "backup"
    members = [f"{node.member_id()}={node.peer_address}" for node in cluster.nodes]

    victim.freeze()
    copy_directory(victim.data_dir, backup)
    victim.thaw()
    victim.admin.expect(201, "PUT", "/v1/queues/later", {})

    # One of the two peers gets three of these polls. The second reports the write, and the third follows its response.
    polls = 'tertulia_task_runs_total{task="metadata_sync"'
    victim.wait_for_metric(polls, victim.metric_sum(polls) + 5)
    victim.kill()
    copy_directory(backup, victim.data_dir)

    # These are more commits than the directory has lost.
    for _ in range(30):
        set_addresses(victim, *members)
    victim.spawn()
    wait_until("the store is moved aside", lambda: "is missing acknowledged writes" in victim.log())


@pytest.mark.gate
def test_single_node_moves_without_a_command(sandbox):
    node = sandbox.node().start()
    create_orders(node)
    node.kill()

    moved = sandbox.node()
    moved.tokens = node.tokens
    node.data_dir.rename(moved.data_dir)
    check_orders(moved.start())

    # Its new address is the one at which it can grow.
    secret = moved.data_dir / "secret"
    sandbox.node(SECRET_FILE=secret, CLUSTER__JOIN=moved.peer_address).start()
