"""Damage that a node repairs without an operator. The corruption campaign tries random variants."""

import shutil
import struct
import time

import pytest

from harness import wait_until

PAGE = 4096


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


def zero_page_of_messages(node, position):
    """Zeroes every copy of the page with the message at `position`, from 0 to 1, in a stopped node's only queue."""
    path, pages = node.data_dir / "store/tables.redb", {}
    image = bytearray(path.read_bytes())
    for page in range(0, len(image), PAGE):
        # A leaf of redb: its type, its number of rows, the ends of their keys and values, then the keys.
        kind, count = struct.unpack_from("<BxH", image, page)
        key = bytes(image[page + 4 + 8 * count:][:32])
        # The key of a message: the id of its queue, then its timestamp in ms.
        if kind == 1 and abs(int.from_bytes(key[16:24], "big") / 1000 - time.time()) < 3600:
            pages.setdefault(key, []).append(page)
    for page in pages[sorted(pages)[int(position * len(pages))]]:
        image[page:page + PAGE] = bytes(PAGE)
    path.write_bytes(image)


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


def test_recovery_takes_the_intact_messages_of_two_damaged_copies(sandbox, cluster):
    behind, *damaged = cluster.nodes
    client, path = damaged[0].client("alice"), "/v1/queues/orders"
    client.expect(201, "PUT", path, {})
    wait_until("all nodes know the queue", lambda: behind.status(path, "alice") == 200)
    behind.stop()
    for batch in range(3):
        client.expect(201, "POST", f"{path}/messages", {"messages": [{"body": f"{batch}-{n}"} for n in range(100)]})
    for node, position in zip(damaged, (0.3, 0.8)):
        node.stop()
        zero_page_of_messages(node, position)
    stores = [argument for node in damaged for argument in ("--with", node.data_dir / "store")]
    sandbox.check("recover", [behind.binary, "cluster", "recover", "--yes", *stores], 120, env=behind.environment())
    behind.tokens["alice"] = behind.start().log_in("alice")
    assert behind.client("alice").expect(200, "GET", path)["stats"]["ready"] == 300


def test_the_time_of_the_last_scrub_is_shown_and_survives_a_restart(sandbox):
    node = sandbox.node(STORE__SCRUB_INTERVAL_SECONDS=1).start()
    node.register("alice")
    wait_until("a pass has ended", lambda: members(node)[0].get("scrubbed_at"))
    node.stop()
    del node.settings["STORE__SCRUB_INTERVAL_SECONDS"]
    node.start()
    wait_until("the time is loaded", lambda: members(node)[0].get("scrubbed_at"))
    node.wait_for_metric("tertulia_scrub_last_pass_timestamp_seconds", 1, "alice")
