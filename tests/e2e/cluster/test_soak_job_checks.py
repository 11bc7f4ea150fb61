"""Gives the soak test's check of the workers' logs one fault at a time. The matching check must notice, and no other."""

import collections
import json

import pytest

from soak.job_check import JobChecker
from soak.streams import GRACE_SECONDS, SINGLE, Stream

pytestmark = pytest.mark.gate
# Jobs 0 and 3 are in one group.
STREAM = Stream("jobs", SINGLE, rate=1, job_seconds=(1,), groups=3, limits={"max_in_flight": 2})
JOBS = 4


def job(number, started, ended, end="finished", failures=0):
    """Returns the events of one run of a handler."""
    run = f"{number}@{started}"
    start = {"event": "started", "queue": STREAM.queue, "numbers": [number], "failures": [failures]}
    return [start | {"run": run, "at": started}, {"event": end, "run": run, "at": ended}]


def worker_exit(signalled, at, is_killed):
    return {"exited": [{"name": "worker", "pool": SINGLE, "signalled": signalled, "at": at, "is_killed": is_killed}]}


def node_fault(started, finished):
    return {"period": [{"name": "kill node-2", "started": started, "finished": finished}]}


def check(directory, records, **runs_by_worker):
    """Returns the checker of a run in which all jobs are confirmed at the start."""
    sent = [{"event": event, "queue": STREAM.queue, "count": JOBS, "at": 0} for event in ("sending", "confirmed")]
    for name, runs in ({"producer": [sent]} | runs_by_worker).items():
        events = sorted((event for run in runs for event in run), key=lambda event: event["at"])
        (directory / f"{name}.jsonl").write_text("".join(json.dumps(event) + "\n" for event in events))

    return JobChecker([STREAM], collections.defaultdict(list, records), directory)


@pytest.mark.parametrize(
    ("labels", "runs", "records"),
    [
        ([], [job(0, 1, 3), job(1, 2, 4), job(3, 5, 6)], {}),
        (["job_never_sent"], [job(JOBS, 1, 2)], {}),
        (["job_overlapped"], [job(0, 1, 3), job(0, 2, 4)], {}),
        (["too_many_in_flight"], [job(0, 1, 4), job(1, 2, 4), job(2, 3, 4)], {}),
        (["job_out_of_order"], [job(3, 1, 2)], {}),
        (["job_out_of_order"], [job(0, 1, 2), job(3, 3, 4), job(0, 5, 6)], node_fault(1, 5)),
        (["job_repeated"], [job(0, 1, 2), job(0, 3, 4)], {}),
        ([], [job(0, 1, 2), job(0, 3, 4)], node_fault(2, 3)),
        (["job_repeated"], [job(0, 1, 2), job(0, 3, 4)], node_fault(5, 6)),
        (["failure_counted"], [job(0, 1, 2, failures=1)], {}),
        (["job_interrupted"], [job(0, 1, 2, "cancelled")], {}),
    ],
)
def test_damage_is_detected(tmp_path, labels, runs, records):
    assert list(check(tmp_path, records, worker=runs).violations(is_drained=False)) == labels


@pytest.mark.parametrize(
    ("labels", "is_killed", "seconds", "failures"),
    [
        ([], False, GRACE_SECONDS, 0),
        (["job_interrupted"], False, GRACE_SECONDS / 2, 0),
        (["failure_counted"], False, GRACE_SECONDS, 1),
        ([], True, 1, 1),
    ],
)
def test_only_a_kill_may_cut_a_job_short_or_count_a_failure(tmp_path, labels, is_killed, seconds, failures):
    unfinished = job(0, 1, 99)[:1]
    records = worker_exit(2, 2 + seconds, is_killed)

    checker = check(tmp_path, records, worker=[unfinished], successor=[job(0, 50, 51, failures=failures)])
    assert list(checker.violations(is_drained=False)) == labels


def test_unfinished_job_is_lost(tmp_path):
    violations = check(tmp_path, {}, worker=[job(0, 1, 2), job(2, 3, 4), job(3, 5, 6)]).violations()
    assert violations["job_lost"] == ["1 confirmed jobs of jobs never finished, starting with 1"]
