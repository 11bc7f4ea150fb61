"""Runs the traffic of three teams through faults and maintenance, and checks that every message is accounted for.

During the warm-up, the cluster grows from three nodes to five and rotates its secret. Three fault-free periods follow.
Between them, workers are deployed and killed, nodes are killed, frozen and moved, copies of a data directory are started, a
disk fills up, and backups are taken. Every event happens at least once, so a short run takes longer than --minutes.

Exits with 1 if a guarantee is violated, a process crashes, the cluster gets stuck, or the throughput does not recover. A value
that grows by more than 20% from the first fault-free period to a later one is reported as GROWTH, but does not fail the run.
Requires root and `mkfs.ext4`.
"""

import argparse
import itertools
import math
import shutil
import sys
import threading
import time
import traceback
from pathlib import Path

from harness import ROOT, Sandbox, exit_on_sigterm

from . import libraries, report
from .check import Checker
from .history import FAULT_FREE, History, announce
from .job_check import JobChecker
from .operations import Deployment
from .streams import all_streams

# Shares of the duration. The warm-up of an hour's run outlasts the deduplication windows, during which the store grows.
WARM_UP = 0.25
FAULT_FREE_PERIOD = 0.15
FAULTS = 0.12
RECOVERY = 0.03
# The least duration of one fault.
FAULT = 0.01
SAMPLES = 720
EXAMPLES_MAX = 10
# The traffic of flows.py gets half of the rate, up to this limit. Its clients are threads of this process, some of its queues are
# slow on purpose, and its history is checked in memory. The bulk queues of streams.py get the rest.
MIXED_RATE_MAX = 25


def run_timeline(deployment, installation, history, seconds):
    def run_for(share):
        deployment.run_until(time.monotonic() + share * seconds)

    def run_without_faults():
        run_for(RECOVERY)
        with history.period(FAULT_FREE):
            run_for(FAULT_FREE_PERIOD)

    warm_up_end = time.monotonic() + (WARM_UP - RECOVERY) * seconds
    run_for(FAULT)
    deployment.grow()
    # A rotation restarts every node, so a later one would hide a leak.
    deployment.rotate_secret()
    # These programs read the CA file only once, and a rotation would have to wait for two deploys of them.
    deployment.fleet.start(installation)
    deployment.wait_for_recovery()
    deployment.run_until(warm_up_end)
    run_without_faults()

    schedule = [
        deployment.deploy_workers,
        deployment.kill,
        deployment.fill_disk,
        deployment.start_copy,
        deployment.move,
        deployment.freeze,
        deployment.kill_workers,
        deployment.back_up,
    ]
    events = itertools.cycle(schedule)
    for _ in range(2):
        end = time.monotonic() + FAULTS * seconds
        for count, event in enumerate(events, start=1):
            event()
            if count >= len(schedule) / 2 and time.monotonic() >= end:
                break
        run_without_faults()


def run(sandbox, history, mixed_rate, streams, options):
    seconds = options.minutes * 60
    announce("build the libraries and start the cluster")
    deployment = Deployment(sandbox, history, mixed_rate, streams, options.out / "jobs", FAULT * seconds)
    installation = libraries.install(sandbox)
    deployment.start(installation, options.backlog)
    finished = threading.Event()

    def sample():
        while not finished.is_set():
            deployment.sample()
            finished.wait(max(1, seconds / SAMPLES))

    deployment.workload.start_thread(sample)
    try:
        run_timeline(deployment, installation, history, seconds)
    finally:
        finished.set()
    announce("drain the queues and restore the backups")
    deployment.drain()
    deployment.restore_backups()


def write_report(summary, measurements, violations, directory):
    lines = [f"{count:10,} {name}" for name, count in summary.items()]
    if len(measurements.samples.between(-math.inf, math.inf)) > 1:
        (directory / "soak.svg").write_text(report.plot(measurements))
    if len(periods := measurements.fault_free()) > 1:
        lines += ["", "The fault-free periods, and the largest change from the first:", *report.compare(periods)]
        lines += ["", f"From the first of them to the last, the machine was {measurements.idle_percent():.0f}% idle."]
    for label, found in violations.items():
        lines += ["", f"VIOLATION: {label} ({len(found)})", *(f"  {it}" for it in found[:EXAMPLES_MAX])]
    lines += ["", f"soak: {'failed' if violations else 'passed'}"]
    (directory / "report.txt").write_text("\n".join(lines) + "\n")
    print("", *lines, f"The report, the plot, the history and the logs are in {directory}", sep="\n")


def main():
    parser = argparse.ArgumentParser(
        "tests/soak/run.sh", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("binary")
    parser.add_argument("--minutes", type=float, default=60, help="the duration (default: 60)")
    parser.add_argument(
        "--rate", type=float, default=100, help="new messages per second, besides about 8 slow jobs (default: 100)"
    )
    parser.add_argument(
        "--backlog", type=int, default=5_000, help="messages that wait from the start to the end (default: 5000)"
    )
    parser.add_argument(
        "--out", type=Path, default=ROOT / "target/soak", help="the directory for the results (default: target/soak)"
    )
    options = parser.parse_args()
    exit_on_sigterm()

    mixed_rate = min(options.rate / 2, MIXED_RATE_MAX)
    streams = all_streams(options.rate - mixed_rate)

    options.out = options.out.resolve()
    job_logs = options.out / "jobs"
    job_logs.mkdir(parents=True, exist_ok=True)
    for log in job_logs.glob("*.jsonl"):
        log.unlink()

    history = History(options.out / "history.jsonl")
    failures = {}
    with Sandbox(options.binary) as sandbox:
        try:
            run(sandbox, history, mixed_rate, streams, options)
        except (Exception, KeyboardInterrupt):
            failures["aborted"] = [traceback.format_exc()]
        records = history.close()
        for log in sandbox.directory.glob("*.log"):
            shutil.copy(log, options.out)
        if panics := sandbox.panics():
            failures["panicked"] = panics

    checker = Checker(records)
    job_checker = JobChecker(streams, records, job_logs)
    measurements = report.Measurements(checker, job_checker, streams)
    is_drained = "aborted" not in failures
    violations = failures | checker.violations(is_drained) | job_checker.violations(is_drained)
    if low := list(measurements.low_throughput()):
        violations["low_throughput"] = low

    write_report(checker.summary() | job_checker.summary(), measurements, violations, options.out)
    return 1 if violations else 0


if __name__ == "__main__":
    sys.exit(main())
