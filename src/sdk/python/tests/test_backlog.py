"""Which items share a request. An item's name starts with its group, or with `-` without one."""

from tertulia._backlog import BATCH_BYTES_MAX, Backlog
from tertulia._batcher import Item


def filled(names, batch_items_max=3, size=0):
    backlog = Backlog(batch_items_max)
    for name in names.split():
        backlog.add(item(name, size))
    return backlog


def item(name, size=0):
    group = None if name.startswith("-") else name[0]
    return Item(bytes, group, dedup_id=name, payload=bytes(size))


def names(batch):
    return " ".join(member.dedup_id for member in batch)


def test_group_fills_a_batch_and_waits_until_all_of_it_is_finished():
    backlog = filled("a1 a2 a3 a4")
    batch = backlog.take()
    assert names(batch) == "a1 a2 a3"

    for member in batch:
        assert (backlog.has_ready, backlog.take()) == (False, [])
        backlog.finish(member)

    assert names(backlog.take()) == "a4"


def test_new_item_waits_for_its_own_group_only():
    backlog = filled("a1 -1")
    backlog.take()

    for name in "a2", "b1", "-2":
        backlog.add(item(name))

    assert names(backlog.take()) == "b1 -2"


def test_groups_take_turns():
    backlog = filled("a1 a2 a3 a4 a5 b1 b2 b3 b4", batch_items_max=2)

    order = []
    while batch := backlog.take():
        order.append(names(batch))
        for member in batch:
            backlog.finish(member)

    assert order == ["a1 a2", "b1 b2", "a3 a4", "b3 b4", "a5"]


def test_small_item_does_not_overtake_one_that_did_not_fit():
    backlog = filled("a1 a2", size=BATCH_BYTES_MAX + 1)
    backlog.add(item("a3"))

    assert names(backlog.take()) == "a1"
    assert backlog.take() == []


def test_rejected_batch_goes_first_in_smaller_batches_and_in_order():
    backlog = filled("-1 a1 a2 a3 a4 b1", batch_items_max=4)
    rejected = backlog.take()
    for member in rejected:
        member.batch_items_max = 2

    backlog.put_back(rejected)

    first = backlog.take()
    assert (names(first), names(backlog.take())) == ("-1 a1", "b1")
    backlog.finish(first[1])
    assert names(backlog.take()) == "a2 a3"
