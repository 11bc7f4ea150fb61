"""Damages a valid history of the soak test in one way at a time. The matching check must notice, and no other."""

import collections

import pytest

from soak.check import Checker
from soak.report import compare

pytestmark = pytest.mark.gate
SOURCE = "shop.orders"


def valid_history():
    """Two messages of one group. Both are in a backup, and the first is acknowledged before the second is delivered."""
    records = collections.defaultdict(list)
    for key, at in ("a", 10), ("b", 20):
        records["sent"].append({"target": SOURCE, "key": key, "digest": 1, "action": "process", "group": "g", "delay": 0,
                                "started": 1, "finished": 2, "outcome": "confirmed"})
        records["delivered"].append({"source": SOURCE, "uuid": key, "key": key, "digest": 1, "requested": at, "at": at + 1})
        records["handled"].append({"source": SOURCE, "uuid": key, "action": "process", "at": at + 2})
        records["acked"].append({"source": SOURCE, "uuid": key, "at": at + 3})
    records["backup"].append({"started": 3, "finished": 4, "contents": {SOURCE: ["a", "b"]}})
    return records


def deliver_again(records, index, **fields):
    records["delivered"].append(records["delivered"][index] | fields)


@pytest.mark.parametrize(("labels", "damage"), [
    ([], lambda it: deliver_again(it, 0, requested=12, at=30)),
    (["lost"], lambda it: it["handled"][1].update(action="retry")),
    (["never_sent"], lambda it: deliver_again(it, 0, key="c", uuid="c")),
    (["never_sent"], lambda it: it["sent"][1].update(outcome="not_stored")),
    (["never_sent"], lambda it: it["delivered"][1].update(digest=2)),
    (["returned"], lambda it: deliver_again(it, 1, requested=24, at=25)),
    (["duplicated"], lambda it: deliver_again(it, 1, uuid="c")),
    (["duplicated"], lambda it: it["resent"].append({"key": "a", "duplicate": False})),
    (["out_of_order"], lambda it: it["sent"].reverse()),
    (["out_of_order"], lambda it: it["acked"].clear() or deliver_again(it, 0, requested=24, at=25)),
    (["early"], lambda it: it["sent"][0].update(delay=11)),
    (["missing_from_backup"], lambda it: it["backup"][0]["contents"][SOURCE].pop()),
    (["unexpected_error"], lambda it: it["error"].append({"client": "aws", "text": "denied", "is_expected": False})),
])
def test_damage_is_detected(labels, damage):
    records = valid_history()
    damage(records)
    assert list(Checker(records).violations()) == labels


def test_rejected_message_must_reach_the_dead_letter_queue():
    records = valid_history()
    records["sent"][1]["action"] = records["handled"][1]["action"] = "reject"
    assert Checker(records).violations() == {"lost": ["b was confirmed, but never processed from shop.failed"]}


def test_growth_above_a_fifth_is_reported():
    periods = [{("memory", "steady"): steady, ("memory", "leaking"): leaking} for steady, leaking in [(100, 100), (119, 110), (90, 121)]]
    assert [line for line in compare(periods) if line.startswith("GROWTH")] == ["GROWTH: memory, leaking: +21%, from 100.0 to 121.0"]
