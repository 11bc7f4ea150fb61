"""Compares the logs of the producer and the workers (fleet.py) with the guarantees and docs/guides/workers.md.

There may be millions of jobs, so it reads the logs once, in the order of their times, and keeps 11 bytes for each job.
"""

import array
import collections
import heapq
import json

from .history import is_node_fault
from .streams import BATCH, GRACE_SECONDS, LIMITED

EXAMPLES_MAX = 100
# Allows for the time that a signal takes to arrive, and for the granularity of timers.
GRACE_TOLERANCE_SECONDS = 0.5
FINISHED = 1
# The worker that last finished the job was killed later, perhaps before it could acknowledge it.
FINISHED_BEFORE_KILL = 2


def read_log(path):
    with open(path) as lines:
        # An aborted run may end in the middle of a line.
        yield from (json.loads(line) | {"name": path.stem} for line in lines if line.endswith("\n"))


class Jobs:
    """The state of the jobs of one stream, by their numbers."""

    def __init__(self, stream):
        self.stream = stream
        self.confirmed = 0
        # When each was last started, or else sent.
        self.since = array.array("d")
        # Its failure count when it was last started.
        self.failures = array.array("H")
        # 0 until it has finished, and then `FINISHED` or `FINISHED_BEFORE_KILL`.
        self.finished = bytearray()
        # The `started` events of the running handlers, by worker and run.
        self.runs = {}

    def add(self, count, at):
        self.since.extend([at] * count)
        self.failures.extend([0] * count)
        self.finished.extend([0] * count)

    def exclusive(self, numbers):
        """Returns what only one handler may have at a time: the groups of these jobs, or else the jobs themselves."""
        return {number % self.stream.groups for number in numbers} if self.stream.groups else set(numbers)


class JobChecker:
    """`throughput` maps each queue to the number of jobs that first finished in each second."""

    def __init__(self, streams, records, directory):
        self.throughput = {stream.queue: collections.Counter() for stream in streams}
        self._jobs = {stream.queue: Jobs(stream) for stream in streams}
        self._node_faults = [it for it in records["period"] if is_node_fault(it)]
        self._exits = {it["name"]: it for it in records["exited"]}
        self._kills = [it for it in records["exited"] if it["is_killed"]]
        self._found = collections.defaultdict(list)
        self._counts = collections.Counter()

        exits = sorted((it | {"event": "exited"} for it in records["exited"]), key=lambda it: it["at"])
        for event in heapq.merge(exits, *map(read_log, directory.glob("*.jsonl")), key=lambda it: it["at"]):
            self._apply(event)

    def _apply(self, event):
        match event["event"]:
            case "sending":
                self._jobs[event["queue"]].add(event["count"], event["at"])
            case "confirmed":
                self._jobs[event["queue"]].confirmed += event["count"]
            case "refused" if event["queue"] == LIMITED.queue and event["code"] == "quota-exceeded":
                self._counts["refused"] += event["count"]
            case "started":
                self._start(self._jobs[event["queue"]], event)
            case "finished" | "cancelled" | "exited":
                self._end_runs(event)
            case "error" if not event["is_expected"]:
                self._add("unexpected_worker_error", f"{event['name']}: {event['text']}")

    def _add(self, label, text):
        if len(self._found[label]) < EXAMPLES_MAX:
            self._found[label].append(text)

    def _had_node_fault(self, start, end):
        """A node that fails or restarts may cost a worker a lease, or the response that granted one."""
        return any(it["started"] < end and start < it["finished"] for it in self._node_faults)

    def _had_kill(self, pool, start, end):
        return any(it["pool"] == pool and it["signalled"] < end and start < it["at"] for it in self._kills)

    def _start(self, jobs, run):
        if max(run["numbers"]) >= len(jobs.since):
            self._add("job_never_sent", f"{run['name']} got {run['queue']}/{max(run['numbers'])}, which was not sent")
            run["numbers"] = []

        run["exclusive"] = jobs.exclusive(run["numbers"])
        self._check_exclusion(jobs, run)
        if jobs.stream.groups:
            self._check_order(jobs, run)

        for number, failures in zip(run["numbers"], run["failures"]):
            if jobs.finished[number]:
                self._check_repetition(jobs, run, number)
            if failures > jobs.failures[number]:
                self._check_failure(jobs, run, number)
            jobs.since[number] = run["at"]
            jobs.failures[number] = failures

        jobs.runs[run["name"], run["run"]] = run

    def _check_exclusion(self, jobs, run):
        """G3, G23: no job or ordered group runs twice at once, even during a deploy, and `max_in_flight` holds."""
        others = list(jobs.runs.values())
        for other in others:
            if run["exclusive"] & other["exclusive"] and not self._had_node_fault(other["at"], run["at"]):
                self._add("job_overlapped", f"{describe(run)} started while {describe(other)} was running")

        limit = jobs.stream.limits.get("max_in_flight")
        if limit and len(others) >= limit and not self._had_node_fault(others[0]["at"], run["at"]):
            self._add("too_many_in_flight", f"{describe(run)} started while {len(others)} jobs were running")

    def _check_order(self, jobs, run):
        """G23: a job starts only once its predecessor in the group has finished, or follows it in a batch."""
        groups = jobs.stream.groups
        in_batch = set()
        for number in run["numbers"]:
            earlier = number - groups
            if earlier >= 0 and not jobs.finished[earlier] and earlier not in in_batch:
                self._add(
                    "job_out_of_order", f"{run['name']} started {run['queue']}/{number} before {earlier} was done"
                )
            in_batch.add(number)

            # G4: a successor is delivered only after the acknowledgment, unless the two are received together.
            later = number + groups
            if jobs.stream.pool != BATCH and later < len(jobs.finished) and jobs.finished[later]:
                self._add("job_out_of_order", f"{run['name']} started {run['queue']}/{number} after {later} was done")

    def _check_repetition(self, jobs, run, number):
        """G4, G8: a finished job runs again only if a kill of its worker or a node fault has prevented its acknowledgment."""
        self._counts["repeated"] += 1
        window = (jobs.since[number], run["at"])
        is_by_kill = jobs.finished[number] == FINISHED_BEFORE_KILL and self._had_kill(jobs.stream.pool, *window)
        if not is_by_kill and not self._had_node_fault(*window):
            self._add("job_repeated", f"{run['name']} started {run['queue']}/{number} after it had finished")

    def _check_failure(self, jobs, run, number):
        """No handler fails, so only a kill or a node fault counts a failure. In particular, a deploy does not."""
        window = (jobs.since[number], run["at"])
        if self._had_kill(jobs.stream.pool, *window):
            self._counts["failed by kill"] += 1
        elif self._had_node_fault(*window):
            self._counts["failed by node"] += 1
        else:
            self._add("failure_counted", f"{run['name']} got {run['queue']}/{number} with a new failure")

    def _end_runs(self, event):
        """Ends the run that the event names, or all runs of a worker that has exited."""
        for jobs in self._jobs.values():
            if event["event"] == "exited":
                for key in [key for key in jobs.runs if key[0] == event["name"]]:
                    self._interrupt(jobs.runs.pop(key), event["at"])
            elif run := jobs.runs.pop((event["name"], event["run"]), None):
                if event["event"] == "finished":
                    self._finish(jobs, run, event["at"])
                else:
                    self._interrupt(run, event["at"])

    def _finish(self, jobs, run, at):
        state = FINISHED_BEFORE_KILL if self._exits.get(run["name"], {}).get("is_killed") else FINISHED
        for number in run["numbers"]:
            if not jobs.finished[number]:
                self.throughput[run["queue"]][int(at)] += 1
            jobs.finished[number] = state

    def _interrupt(self, run, at):
        """A handler keeps its lease however long it runs, and a deploy gives it the whole grace period."""
        worker = self._exits.get(run["name"], {})
        signalled = worker.get("signalled")
        if signalled and worker["is_killed"] and at > signalled:
            self._counts["killed"] += 1
        elif signalled and at > signalled + GRACE_SECONDS - GRACE_TOLERANCE_SECONDS:
            self._counts["deployed"] += 1
        elif not self._had_node_fault(run["at"], at):
            self._add("job_interrupted", f"{describe(run)} was interrupted after {at - run['at']:.1f} s")

    def _lost(self):
        """G1: each confirmed job finishes."""
        for queue, jobs in self._jobs.items():
            if missing := jobs.finished[: jobs.confirmed].count(0):
                yield f"{missing} confirmed jobs of {queue} never finished, starting with {jobs.finished.index(0)}"

    def _not_exercised(self):
        """The checks prove nothing about a situation that has not occurred."""
        for name, text in [
            ("refused", f"no send to {LIMITED.queue} timed out because it was full"),
            ("deployed", "no deploy interrupted a job"),
            ("killed", "no kill interrupted a job"),
            ("failed by kill", "no kill counted a failure"),
        ]:
            if not self._counts[name]:
                yield text

    def violations(self, is_drained=True):
        """Returns the descriptions of the violations, by label. Two checks need a run that has reached its end."""
        found = dict(self._found)
        if is_drained:
            found |= {"job_lost": list(self._lost()), "not_exercised": list(self._not_exercised())}
        return {label: texts for label, texts in found.items() if texts}

    def summary(self):
        """Returns counts that show what the checks have covered."""
        return {
            "confirmed jobs for the workers": sum(jobs.confirmed for jobs in self._jobs.values()),
            "of them in ordered groups at a limit": self._jobs[LIMITED.queue].confirmed,
            "jobs sent again after a timeout at that limit": self._counts["refused"],
            "handlers interrupted by deploys": self._counts["deployed"],
            "handlers interrupted by kills": self._counts["killed"],
            "failures counted after kills": self._counts["failed by kill"],
            "failures counted after node faults": self._counts["failed by node"],
            "finished jobs that workers repeated": self._counts["repeated"],
        }


def describe(run):
    return f"{run['queue']}/{','.join(map(str, run['numbers'][:5]))} on {run['name']}"
