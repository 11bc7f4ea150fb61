#!/usr/bin/env python3
"""Measures what a deploy, a crash and a frozen node cost the users of the client libraries.

    tests/bench/fleet.py path/to/tertulia [--clients NAME ...] [--runs NAME ...] [--scale X] [--check]

In the runs `none`, `deploy`, `kill` and `freeze`, three workers with 50 slots each work on a backlog of jobs that sleep for
5 to 60 seconds, and the jobs that finish in the five minutes after the event are counted. `silence` measures sends and
deliveries while the client's own node is frozen, and `idle` what a client costs that has nothing to do.

Each run has its own cluster of three nodes. The runs of one client are concurrent, and take seven minutes.
Needs the packages of `tests/e2e/run.sh --install-only -m gate`.
"""

import argparse
import collections
import contextlib
import itertools
import json
import os
import random
import re
import shutil
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(1, str(Path(__file__).resolve().parents[1] / "e2e"))

from harness import ROOT, Sandbox, exit_on_sigterm, wait_until

TOOLS = ROOT / "target/e2e"
CLIENTS = {"python": "Python", "typescript": "TypeScript", "consume": "`tertulia consume`"}
WORKERS, SLOTS, BACKLOG = 3, 50, 300
IDLE_WORKERS = 5
TIMEOUT_SECONDS = 120
SEND_INTERVAL_SECONDS = 0.25

# --scale multiplies these. The last two are the defaults of a queue and of a worker.
JOB_SECONDS = (5, 60)
WARM_UP_SECONDS, WINDOW_SECONDS, IDLE_SECONDS = 90, 300, 120
FREEZE_SECONDS = 45
LEASE_SECONDS, GRACE_SECONDS = 30, 25

# The limits of --check. They are far from the targets, because a client's timeouts do not scale and the machine may be busy.
FINISHED_SHARE_MIN = 0.7
# A client that does not notice the silence waits for at least 15 seconds.
PAUSE_SECONDS_MAX = 12

EVENT_LINE = re.compile(r"^(start|end|error|suspect) (\S+) ([\d.]+)\n", re.M)
SHELL_WORKER = "read name seconds; echo start $name $(date +%s.%N); sleep $seconds; echo end $name $(date +%s.%N)"
# Each `tertulia send` is a new client. The arguments are the binary and the queue.
SHELL_SENDER = """
for name in $(seq -f unwritten-%g 1000); do
  { echo start $name $(date +%s.%N); "$0" send $1 $name >/dev/null && event=end || event=error; echo $event $name $(date +%s.%N); } &
  sleep 2
done
"""


class Program:
    """A worker or a sender. It prints each event with the name of the job or send, and the time."""

    def __init__(self, sandbox, name, command, env):
        self.sandbox, self.name = sandbox, name
        self.process = sandbox.spawn(name, command, env)

    def events(self, kind):
        """Returns the name and time of each event of this kind."""
        return [
            (name, float(at)) for event, name, at in EVENT_LINE.findall(self.sandbox.log(self.name)) if event == kind
        ]

    def log_lines(self):
        """Returns what the library has printed."""
        return EVENT_LINE.sub("", self.sandbox.log(self.name)).splitlines()

    def connected_ports(self):
        assert self.process.poll() is None, f"{self.name} exited:\n{self.sandbox.log(self.name)}"
        files = set()
        for descriptor in Path(f"/proc/{self.process.pid}/fd").iterdir():
            with contextlib.suppress(FileNotFoundError):
                files.add(os.readlink(descriptor))

        sockets = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
        return {int(fields[2].partition(":")[2], 16) for fields in sockets if f"socket:[{fields[9]}]" in files}

    def cpu_seconds(self):
        """Returns the CPU time of the process and of its children, such as a watchdog."""
        tasks = Path(f"/proc/{self.process.pid}/task").iterdir()
        children = [int(pid) for task in tasks for pid in (task / "children").read_text().split()]
        return sum(time.clock_gettime(~pid << 3 | 2) for pid in [self.process.pid, *children])

    def kill(self):
        """Kills its children too, as a container or a systemd service would. It must not notice that they die."""
        self.process.send_signal(signal.SIGSTOP)
        self.sandbox.kill(self.process)


class Deployment:
    """A cluster with the queue `jobs`, and the programs of one client. `victim` is the node that dispatches the queue."""

    def __init__(self, sandbox, client, installation, args):
        self.sandbox, self.client, self.installation = sandbox, client, installation
        self.scale, self.seed, self.cli = args.scale, args.seed, (args.cli or args.binary).resolve()
        self._numbers = itertools.count(1)

        self.nodes = sandbox.cluster(LOG__LEVEL="warn").start().nodes
        self.admin = self.nodes[0].register("root", retry_interval=0.2, timeout=TIMEOUT_SECONDS)
        self._token = self.admin.expect(201, "POST", "/v1/api-keys", {"name": "fleet"})["secret"]

        self.create_queue("jobs", lease_seconds=round(LEASE_SECONDS * self.scale))
        dispatcher = self.admin.expect(200, "GET", "/v1/queues/jobs")["stats"]["replicas"][0]["node"]
        self.nodes.sort(key=lambda node: self._admin_of(node).expect(200, "GET", "/v1/cluster")["node"] != dispatcher)
        self.victim = self.nodes[0]
        self.admin = self._admin_of(self.nodes[1])

    @staticmethod
    def _admin_of(node):
        return node.client("root", retry_interval=0.2, timeout=TIMEOUT_SECONDS)

    def create_queue(self, name, **settings):
        self.admin.expect(range(200, 202), "PUT", f"/v1/queues/{name}", settings)

    def send(self, queue, bodies):
        """Sends through a node that is never frozen."""
        body = {"messages": [{"body": text} for text in bodies]}
        self.admin.expect(
            range(200, 202), "POST", f"/v1/queues/{queue}/messages", body, {"idempotency-key": os.urandom(8).hex()}
        )

    def start_worker(self, queue):
        grace = GRACE_SECONDS * self.scale
        if self.client == "consume":
            options = [f"--concurrency={SLOTS}", f"--grace={round(grace)}s"]
            return self._start("worker", [self.cli, "consume", queue, *options, "--", "sh", "-c", SHELL_WORKER])
        return self._start(
            "worker", [*self._command("worker"), queue, json.dumps({"concurrency": SLOTS, "grace": grace})]
        )

    def start_sender(self, kinds, interval=SEND_INTERVAL_SECONDS):
        if self.client == "consume":
            return self._start("sender", ["sh", "-c", SHELL_SENDER, self.cli, "jobs"])
        return self._start("sender", [*self._command("sender"), "jobs", str(interval), *kinds])

    def start_on_victim(self, start, argument):
        """A library picks its node at random, so this repeats `start(argument)` until the program has picked the victim."""
        ports = {node.port for node in self.nodes}
        for _ in range(50):
            program = start(argument)
            if wait_until(f"{program.name} connects", lambda: program.connected_ports() & ports, TIMEOUT_SECONDS) == {
                self.victim.port
            }:
                return program
            program.kill()
        raise AssertionError(f"no program has connected to {self.victim.name}")

    @contextlib.contextmanager
    def frozen_victim(self, seconds):
        """Freezes the victim, and on exit waits until it has been frozen for this long."""
        self.victim.freeze()
        deadline = time.monotonic() + seconds
        yield
        time.sleep(max(deadline - time.monotonic(), 0))
        self.victim.process.send_signal(signal.SIGCONT)

    def _command(self, name):
        suffix = "py" if self.client == "python" else "mjs"
        return self.installation.command(self.installation.directory / f"{name}.{suffix}")

    def _start(self, role, command):
        env = {
            "PATH": os.environ["PATH"],
            "HOME": str(self.sandbox.directory),
            "TERTULIA_TOKEN": self._token,
            "TERTULIA_CA": str(self.victim.ca_file),
            "TERTULIA_ENDPOINT": ",".join(node.url for node in self.nodes),
        }
        return Program(self.sandbox, f"{role}-{next(self._numbers)}", command, env)


class Fleet:
    """The workers of a deployment, including those that have exited, and their backlog."""

    def __init__(self, deployment):
        self.deployment = deployment
        self.workers = [deployment.start_on_victim(deployment.start_worker, "jobs") for _ in range(WORKERS)]
        self._random = random.Random(deployment.seed)
        self._sent = 0

    def events(self, kind):
        return [event for worker in self.workers for event in worker.events(kind)]

    def keep_backlog(self, seconds):
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            missing = BACKLOG + len(dict(self.events("start"))) - self._sent
            if missing > 0:
                self.deployment.send("jobs", [self._next_job() for _ in range(min(missing, 100))])
            time.sleep(1)

    def _next_job(self):
        self._sent += 1
        return f"job-{self._sent} {self._random.uniform(*JOB_SECONDS) * self.deployment.scale:.3f}"

    def deploy(self):
        """Stops one worker after the other. Each successor starts only when its predecessor has exited."""
        for worker in self.workers[:WORKERS]:
            worker.process.terminate()
            worker.process.wait(TIMEOUT_SECONDS)
            self.workers.append(self.deployment.start_worker("jobs"))

    def kill(self):
        self.workers[0].kill()
        self.workers.append(self.deployment.start_worker("jobs"))

    def freeze(self):
        with self.deployment.frozen_victim(FREEZE_SECONDS * self.deployment.scale):
            pass


EVENTS = {"none": lambda fleet: None, "deploy": Fleet.deploy, "kill": Fleet.kill, "freeze": Fleet.freeze}


@dataclass
class Throughput:
    # The jobs that ran to their end for the first time after the event.
    finished: int
    # The jobs that were started more than once, and those that also ended more than once.
    restarted: int
    finished_twice: int
    # None if the client does not tell its handler.
    suspects: int | None
    failures: int
    log_lines: int


def count_repeated(events):
    return sum(count > 1 for count in collections.Counter(name for name, _ in events).values())


def measure_throughput(deployment, event):
    fleet = Fleet(deployment)
    fleet.keep_backlog(WARM_UP_SECONDS * deployment.scale)

    started, seconds = time.time(), WINDOW_SECONDS * deployment.scale
    with ThreadPoolExecutor(1) as pool:
        disturbance = pool.submit(EVENTS[event], fleet)
        fleet.keep_backlog(seconds)
        disturbance.result()

    ends = fleet.events("end")
    first_ends = dict(sorted(ends, key=lambda end: end[1], reverse=True))
    return Throughput(
        finished=sum(started <= at < started + seconds for at in first_ends.values()),
        restarted=count_repeated(fleet.events("start")),
        finished_twice=count_repeated(ends),
        suspects=None if deployment.client == "consume" else len(dict(fleet.events("suspect"))),
        failures=round(deployment.nodes[1].metrics("root")['tertulia_queue_failures_total{queue="jobs"}']),
        log_lines=sum(len(worker.log_lines()) for worker in fleet.workers),
    )


@dataclass
class Silence:
    # The longest time of each kind of send, and of `delivery`, in seconds.
    longest: dict
    failed_sends: int
    # The most that one program has printed.
    log_lines: int


def finished_sends(sender, frozen_at, thawed_at):
    """Returns the kind and duration of each send that overlapped the freeze, or None if one is still running."""
    starts = [(name, at) for name, at in sender.events("start") if at < thawed_at]
    ends = dict(sender.events("end") + sender.events("error"))
    if all(name in ends for name, _ in starts):
        return [(name.partition("-")[0], ends[name] - at) for name, at in starts if ends[name] > frozen_at]
    return None


def measure_silence(deployment):
    """The clients' timeouts do not scale, so this freeze does not either."""
    queues = [f"idle-{number}" for number in range(IDLE_WORKERS)]
    for queue in queues:
        deployment.create_queue(queue)
    workers = {queue: deployment.start_on_victim(deployment.start_worker, queue) for queue in queues}

    # One client sends both kinds, because a send without a key must not hold up one that has a key.
    mixes = [] if deployment.client == "consume" else [["keyed"], ["plain"], ["plain", "keyed"]]
    senders = [deployment.start_on_victim(deployment.start_sender, kinds) for kinds in mixes]
    senders.append(deployment.start_sender(["unwritten"], interval=1))
    time.sleep(5)

    frozen_at, sent_at = time.time(), {}
    with deployment.frozen_victim(FREEZE_SECONDS):
        for queue in queues:
            sent_at[queue] = time.time()
            deployment.send(queue, ["job 0"])
    thawed_at = time.time()

    durations = []
    for sender in senders:
        durations += wait_until(
            "the sends end", lambda: finished_sends(sender, frozen_at, thawed_at), TIMEOUT_SECONDS, 1
        )
    for queue, worker in workers.items():
        (_, started), *_ = wait_until("the job starts", lambda: worker.events("start"), TIMEOUT_SECONDS, 1)
        durations.append(("delivery", started - sent_at[queue]))

    return Silence(
        longest=dict(sorted(durations)),
        failed_sends=sum(len(sender.events("error")) for sender in senders),
        log_lines=max(len(program.log_lines()) for program in [*senders, *workers.values()]),
    )


def idle_cost(deployment, program):
    """Returns the requests and the milliseconds of CPU time per minute."""

    def totals():
        metrics = [item for node in deployment.nodes for item in node.metrics().items()]
        requests = sum(
            value
            for series, value in metrics
            if series.startswith("tertulia_http_requests_total") and "/metrics" not in series
        )
        return requests, program.cpu_seconds() * 1000

    time.sleep(10)
    seconds = IDLE_SECONDS * deployment.scale
    before = totals()
    time.sleep(seconds)
    return [(end - start) * 60 / seconds for start, end in zip(before, totals())]


def measure_idle(deployment):
    """Returns the cost of a client that has sent one message, and that of a worker on an empty queue."""
    costs = [None, None]
    if deployment.client != "consume":
        costs = idle_cost(deployment, deployment.start_sender(["plain"], interval=86_400))

    deployment.create_queue("empty")
    return costs + idle_cost(deployment, deployment.start_worker("empty"))


def measure(sandbox, run, client, installation, args):
    try:
        deployment = Deployment(sandbox, client, installation, args)
        if run in EVENTS:
            return measure_throughput(deployment, run)
        return measure_silence(deployment) if run == "silence" else measure_idle(deployment)
    finally:
        if args.logs:
            (args.logs / client / run).mkdir(parents=True, exist_ok=True)
            for log in sandbox.directory.glob("*.log"):
                shutil.copy(log, args.logs / client / run)
        sandbox.cleanup.close()


def measure_client(client, installation, args):
    """Returns the result of each run."""
    # After Ctrl-C, the sandboxes close first, which ends the threads.
    with ThreadPoolExecutor(args.jobs) as pool, contextlib.ExitStack() as stack:
        sandboxes = {run: stack.enter_context(Sandbox(args.binary)) for run in args.runs}
        futures = {
            run: pool.submit(measure, sandbox, run, client, installation, args) for run, sandbox in sandboxes.items()
        }
        return {run: future.result() for run, future in futures.items()}


def install_libraries(sandbox, sources):
    from sdk.packages import Installation, Packages

    installation = Installation(Packages(sandbox, TOOLS / "node_modules", sources), "application")
    shutil.copytree(Path(__file__).with_name("fleet_apps"), installation.directory, dirs_exist_ok=True)
    return installation


def cell(value, template="{:,.0f}"):
    return "-" if value is None else template.format(value)


def print_table(columns, rows):
    if rows:
        for cells in [columns, ["---"] * len(columns), *rows]:
            print("|", " | ".join(cells), "|")
        print()


def finished_share(runs, event):
    return runs[event].finished / runs["none"].finished if "none" in runs else None


def print_results(results):
    throughput, silence, idle = [], [], []
    for client, runs in results.items():
        for run, result in runs.items():
            if run in EVENTS:
                counts = [result.restarted, result.finished_twice, result.suspects, result.failures, result.log_lines]
                throughput.append(
                    [
                        CLIENTS[client],
                        run,
                        cell(result.finished),
                        cell(finished_share(runs, run), "{:.0%}"),
                        *map(cell, counts),
                    ]
                )
            elif run == "silence":
                times = [
                    cell(result.longest.get(kind), "{:.1f} s") for kind in ("keyed", "unwritten", "plain", "delivery")
                ]
                silence.append([CLIENTS[client], *times, cell(result.failed_sends), cell(result.log_lines)])
            else:
                idle.append([CLIENTS[client], *map(cell, result)])

    print_table(
        [
            "Client",
            "Event",
            "Jobs finished",
            "Share",
            "Started again",
            "Finished twice",
            "Suspects",
            "Failures",
            "Log lines",
        ],
        throughput,
    )
    print_table(
        [
            "Client",
            "Send with a key",
            "Send not yet written",
            "Other send",
            "Delivery to an idle worker",
            "Failed sends",
            "Log lines per process",
        ],
        silence,
    )
    print_table(["Client", "Idle client, requests/min", "CPU ms/min", "Idle worker, requests/min", "CPU ms/min"], idle)


def expectations(runs, run):
    """Yields what --check expects of a run, and whether it is true."""
    result = runs[run]
    if run in EVENTS:
        yield "there are no suspects", not result.suspects
    if run in EVENTS and run != "none":
        yield f"at least {FINISHED_SHARE_MIN:.0%} of the jobs finish", finished_share(runs, run) >= FINISHED_SHARE_MIN
    if run in ("deploy", "kill"):
        yield "interrupted jobs start again", result.restarted > 0
    if run in ("none", "deploy"):
        yield "no job fails", result.failures == 0

    if run == "silence":
        yield "no send fails", result.failed_sends == 0
        for kind in sorted(result.longest.keys() - {"plain"}):
            yield f"the longest pause ({kind}) is below {PAUSE_SECONDS_MAX} s", result.longest[kind] < PAUSE_SECONDS_MAX


def check(results):
    """Prints a line for each expectation, and returns whether all were met."""
    outcomes = [
        (f"{client}, {run}: {text}", is_met)
        for client, runs in results.items()
        for run in runs
        for text, is_met in expectations(runs, run)
    ]
    for text, is_met in outcomes:
        print(f"fleet: {'passed' if is_met else 'failed'}: {text}")
    return all(is_met for _, is_met in outcomes)


def parse_arguments():
    runs = [*EVENTS, "silence", "idle"]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("binary", type=Path)
    add("--clients", nargs="+", choices=CLIENTS, default=list(CLIENTS), help="the clients (default: all)")
    add("--runs", nargs="+", choices=runs, default=runs, help="the runs (default: all)")
    add(
        "--libraries",
        type=Path,
        default=ROOT / "src/sdk",
        metavar="DIR",
        help="the sources of the libraries (default: src/sdk)",
    )
    add("--cli", type=Path, metavar="BINARY", help="the binary for `tertulia consume` (default: that of the nodes)")
    add(
        "--scale",
        type=float,
        default=1,
        help="multiplies the times of jobs, leases, grace periods and runs (default: 1)",
    )
    add("--seed", type=int, default=1, help="the seed for the lengths of the jobs (default: 1)")
    add("--jobs", type=int, default=len(runs), help="how many runs are concurrent (default: all)")
    add("--logs", type=Path, metavar="DIR", help="keep the output of all processes")
    add("--check", action="store_true", help="exit with 1 if a result is far from its target")
    args = parser.parse_args()

    if args.scale < 0.1:
        parser.error("--scale must be at least 0.1")
    if args.check and "none" not in args.runs and EVENTS.keys() & args.runs:
        parser.error("--check compares with the undisturbed run, so add `none` to --runs")
    if not (TOOLS / "venv").is_dir():
        parser.error("the packages are missing: run `tests/e2e/run.sh --install-only -m gate`")
    return args


def main():
    args = parse_arguments()

    # The libraries are built with the tools, and get the dependencies, of the end-to-end tests.
    if not (TOOLS / "venv").samefile(sys.prefix):
        python = TOOLS / "venv/bin/python"
        os.execv(python, [python, *sys.argv])

    exit_on_sigterm()
    with Sandbox(args.binary) as sandbox:
        installation = None if args.clients == ["consume"] else install_libraries(sandbox, args.libraries)
        results = {client: measure_client(client, installation, args) for client in args.clients}

    print_results(results)
    if args.check and not check(results):
        sys.exit(1)


if __name__ == "__main__":
    main()
