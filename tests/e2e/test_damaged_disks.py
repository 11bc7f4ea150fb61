"""Damage that a node repairs without an operator. The corruption campaign tries random variants."""

import shutil

import pytest

from harness import wait_until


def members(node):
    return node.admin.expect(200, "GET", "/v1/cluster")["members"]


def destroy_store(node):
    node.stop()
    for file in (node.data_dir / "store").iterdir():
        if file.name != "ballast":
            file.write_bytes(b"\xff" * 8192)


def restore_older_store(node):
    store, copy = node.data_dir / "store", node.sandbox.directory / "copy"
    node.stop()
    shutil.copytree(store, copy, ignore=shutil.ignore_patterns("ballast"))
    node.start().stop()
    shutil.copytree(copy, store, dirs_exist_ok=True)


def wait_for_member_file(node):
    return wait_until("the file `member` is written", lambda: (node.data_dir / "member").exists()
                      and (node.data_dir / "member").read_text().split()[0])


@pytest.mark.parametrize("damage", [destroy_store, restore_older_store])
def test_a_member_with_an_unusable_store_replaces_itself(cluster, damage):
    healthy, other, victim = cluster.nodes
    client, bodies = healthy.client("alice"), [str(number) for number in range(20)]
    client.expect(201, "PUT", "/v1/queues/orders", {})
    client.expect(201, "POST", "/v1/queues/orders/messages", {"messages": [{"body": body} for body in bodies]})
    old = wait_for_member_file(victim)
    damage(victim)
    victim.spawn().wait_until_ready(timeout=120)
    assert (victim.data_dir / f"store.damaged-{old}").is_dir()
    wait_until("the replacement is complete", lambda: len(members(healthy)) == 3 and all(
        member["role"] == "member" and member["node"] != old for member in members(healthy)), timeout=120)
    other.kill()
    received = victim.client("alice").expect(200, "POST", "/v1/queues/orders/leases", {"max_messages": 100, "wait_seconds": 15})
    assert sorted(message["body"] for message in received["messages"]) == sorted(bodies)


def test_a_cluster_whose_stores_are_all_unusable_does_not_start_over_empty(cluster):
    old = [wait_for_member_file(node) for node in cluster.nodes]
    for node in cluster.nodes:
        destroy_store(node)
    for node in cluster.nodes:
        node.spawn()
    for node, member in zip(cluster.nodes, old):
        wait_until("the node names the kept store", lambda: node.status("/readyz") == 503
                   and f"store.damaged-{member}" in node.client().request("GET", "/readyz").text)


def test_the_time_of_the_last_scrub_is_shown_and_survives_a_restart(sandbox):
    node = sandbox.node(STORE__SCRUB_INTERVAL_SECONDS=1).start()
    node.register("alice")
    wait_until("a pass has ended", lambda: members(node)[0]["scrubbed_at"])
    node.stop()
    del node.settings["STORE__SCRUB_INTERVAL_SECONDS"]
    node.start()
    wait_until("the time is loaded", lambda: members(node)[0]["scrubbed_at"])
    node.wait_for_metric("tertulia_scrub_last_pass_timestamp_seconds", 1, "alice")
