"""Runs a producer and standalone workers for the queues in streams.py, and deploys and kills those workers.

No message passes through this process. Each program writes its own log, with one JSON object per line and one line per batch,
in the order of their times (`at`). job_check.py merges the logs after the run.

| event | meaning | fields |
| --- | --- | --- |
| ready | the program has started | |
| sending | the producer is about to send the next messages of a queue | queue, count |
| refused | the library has given up on some of them, so the producer sends those again | queue, code, count |
| confirmed | all of them are stored | queue, count |
| started | a handler has been called | run, queue, seconds, is_cancellable, and the numbers and failures of its messages |
| finished, cancelled | the handler is about to return, or to raise | run |
| error | `on_error` has been called | text, is_expected |
"""

import collections
import dataclasses
import itertools
import json
import signal
import time

from aws.helpers import create_key
from helpers.commands import api

from .streams import BATCH, GRACE_SECONDS, SHUTDOWN_SECONDS, SINGLE, TEAM

PROGRAMS = {"python": "worker.py", "typescript": "worker.mjs"}
# A process manager would kill a worker sooner, but this machine may be busy.
EXIT_TIMEOUT_SECONDS = GRACE_SECONDS + 15
# A job that still needs this long is certain to be running when a kill arrives.
KILL_MARGIN_SECONDS = 5
# The throughput has recovered once it reaches this share of the offered rate over this long.
RECOVERED_SHARE = 0.8
RECOVERED_SECONDS = 3


class Program:
    """One process, and what its log has said so far. `runs` holds the `started` events of its running handlers."""

    def __init__(self, name, process, log):
        self.name = name
        self.process = process
        self.is_ready = False
        self.runs = {}
        self.signal = None
        self.signalled = None
        self.has_exited = False
        self._log = log
        self._offset = 0

    def read(self):
        """Returns the complete lines that have been added to the log."""
        with open(self._log, "rb") as file:
            file.seek(self._offset)
            lines = [line for line in file if line.endswith(b"\n")]

        self._offset += sum(map(len, lines))
        return map(json.loads, lines)

    def send_signal(self, number):
        self.signal = number
        self.signalled = time.monotonic()
        self.process.send_signal(number)

    def slow_jobs(self, since, seconds_left):
        """Returns the queue and number of each job that has started after `since`, and still needs `seconds_left`.

        Returns none unless there is both a handler that stops when it is cancelled, and one that does not.
        """
        runs = [
            run
            for run in self.runs.values()
            if run["at"] > since and run["at"] + run["seconds"] > time.monotonic() + seconds_left
        ]
        has_both_kinds = {run["is_cancellable"] for run in runs} == {True, False}
        return {(run["queue"], run["numbers"][0]) for run in runs} if has_both_kinds else set()


class Fleet:
    """A worker in each language for each pool, and the producer.

    `wait` waits for a condition and calls `poll` meanwhile. `start_thread` runs a function in the background.
    """

    def __init__(self, streams, nodes, history, directory, wait, start_thread):
        self._streams = streams
        self._nodes = nodes
        self._sandbox = nodes[0].sandbox
        self._history = history
        self._directory = directory
        self._wait = wait
        self._start_thread = start_thread
        self._serials = itertools.count(1)
        self._programs = []
        self._workers = {}
        self._producer = None
        # The slow jobs that a signal has interrupted, and that no worker has started since.
        self._interrupted = set()
        # For each queue, the times and sizes of the batches that have finished lately.
        self._finished = collections.defaultdict(collections.deque)

    def start(self, installation):
        """Creates the team, without quotas so that they do not limit the rate, and starts its programs."""
        first = self._nodes[0]
        first.register(TEAM, retry_interval=0.2)
        for stream in self._streams:
            api(first, TEAM)("PUT", f"queues/{stream.queue}", stream.settings)

        self._installation = installation
        self._env = {
            "HOME": str(self._sandbox.directory),
            "TERTULIA_TOKEN": create_key(first, TEAM)["secret"],
            "TERTULIA_CA": str(first.ca_file),
            "TERTULIA_ENDPOINT": ",".join(node.url for node in self._nodes),
        }
        for pool, language in itertools.product((SINGLE, BATCH), PROGRAMS):
            self._start_worker(pool, language)
        self._producer = self._spawn(
            "producer", "producer.py", None, json.dumps([dataclasses.asdict(stream) for stream in self._streams])
        )

    def _start_worker(self, pool, language):
        queues = [stream.queue for stream in self._streams if stream.pool == pool and language in stream.languages]
        self._workers[pool, language] = self._spawn(f"{pool}-{language}", PROGRAMS[language], pool, pool, *queues)

    def _spawn(self, prefix, file, pool, *arguments):
        name = f"{prefix}-{next(self._serials)}"
        log = self._directory / f"{name}.jsonl"
        log.touch()

        command = self._installation.command(self._installation.directory / file)
        program = Program(name, self._sandbox.spawn(name, [*command, log, *arguments], self._env), log)
        self._programs.append(program)
        self._start_thread(self._record_exit, program, pool)

        self._wait(f"{name} starts", lambda: program.is_ready)
        return program

    def _record_exit(self, program, pool):
        program.process.wait()
        self._history.add(
            "exited",
            name=program.name,
            pool=pool,
            signalled=program.signalled,
            is_killed=program.signal == signal.SIGKILL,
        )
        program.has_exited = True

    def poll(self):
        """Follows the logs. Fails if a program has crashed, or if a worker does not shut down."""
        for program in self._programs.copy():
            has_exited = program.has_exited
            for event in program.read():
                self._apply(program, event)

            if has_exited:
                code = program.process.returncode
                expected = {signal.SIGTERM: 0, signal.SIGKILL: -signal.SIGKILL}.get(program.signal)
                assert code == expected, (
                    f"{program.name} exited with {code}:\n{self._sandbox.log(program.name)[-2000:]}"
                )
                self._programs.remove(program)
            elif program.signal and program is not self._producer:
                assert time.monotonic() < program.signalled + EXIT_TIMEOUT_SECONDS, f"{program.name} does not exit"

    def _apply(self, program, event):
        match event["event"]:
            case "ready":
                program.is_ready = True
            case "started":
                program.runs[event["run"]] = event
                if not program.signal:
                    self._interrupted.discard((event["queue"], event["numbers"][0]))
            case "cancelled":
                del program.runs[event["run"]]
            case "finished":
                run = program.runs.pop(event["run"])
                finished = self._finished[run["queue"]]
                finished.append((event["at"], len(run["numbers"])))
                while finished[0][0] < event["at"] - RECOVERED_SECONDS:
                    finished.popleft()

    def _finished_since(self, queue, since):
        return sum(count for at, count in self._finished[queue] if at > since)

    def stalled_queues(self, since):
        """Returns the queues in which no job has finished after `since`."""
        if not self._producer:
            return []
        return [stream.queue for stream in self._streams if not self._finished_since(stream.queue, since)]

    def slow_queues(self, since):
        """Returns the bulk queues that have not regained their throughput after `since`, with their current rates."""
        start = max(since, time.monotonic() - RECOVERED_SECONDS)
        return {
            stream.queue: round(rate)
            for stream in self._streams
            if self._producer
            and stream.pool == BATCH
            and (rate := self._finished_since(stream.queue, start) / RECOVERED_SECONDS) < RECOVERED_SHARE * stream.rate
        }

    def deploy(self):
        """Replaces one worker after another. As in Kubernetes, the old one shuts down while the deploy goes on.

        It interrupts jobs that have started during the deploy, so that no earlier fault can explain a failure.
        """
        self._replace_workers(signal.SIGTERM, since=time.monotonic(), seconds_left=SHUTDOWN_SECONDS + 1)

    def kill(self):
        """Kills one worker after another, and restarts it as a supervisor would."""
        self._replace_workers(signal.SIGKILL, since=0, seconds_left=KILL_MARGIN_SECONDS)

    def _replace_workers(self, number, since, seconds_left):
        """A worker with slow jobs gets the signal once it has some that it will not be able to finish."""
        for (pool, language), worker in list(self._workers.items()):
            if pool == SINGLE:
                jobs = self._wait(f"{worker.name} has slow jobs", lambda: worker.slow_jobs(since, seconds_left))
                self._interrupted |= jobs

            worker.send_signal(number)
            self._start_worker(pool, language)

        self._wait_for_handover()

    def _wait_for_handover(self):
        self._wait("the old workers exit", lambda: not any(program.signal for program in self._programs))
        self._wait(lambda: f"the interrupted jobs {self._interrupted} start again", lambda: not self._interrupted)

        for stream in self._streams:
            dead = api(self._nodes[0], TEAM)("GET", f"queues/{stream.queue}")["stats"]["dead"]
            assert not dead, f"{stream.queue} has {dead} dead letters"

    def stop_sending(self):
        """Tells the producer to stop once its current batches are confirmed."""
        self._producer.send_signal(signal.SIGTERM)

    def is_sending(self):
        return self._producer in self._programs

    def stop(self):
        for worker in self._workers.values():
            worker.send_signal(signal.SIGTERM)
        self._wait("the workers exit", lambda: not self._programs)
