"""The cluster, and what an operator or bad luck does to it."""

import contextlib
import itertools
import os
import shutil
import signal
import socket
import subprocess
import time
import types
from pathlib import Path

from harness import MIB, NETWORK_ERRORS, Sandbox, new_secret, wait_until
from harness.disks import fill_disk, mount
from harness.endpoint import Endpoint
from harness.node import process_memory
from helpers.commands import api, listing, run
from helpers.members import DATA_DIR, summary
from helpers.rotation import status, wait_for_phase

from .fleet import Fleet
from .history import DEPLOY_WORKERS, KILL_WORKERS, START_COPY, key_of
from .workload import Workload

# Only a cluster that is stuck takes this long. It is less than the deduplication window of SQS, which no retry may outlast.
TIMEOUT_SECONDS = 240
# How long the throughput may take to recover, once the cluster is healthy and messages flow.
RECOVERY_TIMEOUT_SECONDS = 60
# Large enough that the node does not report it as nearly full.
DISK_BYTES = 2048 * MIB
# At this load, a node would take most of the run to fill one segment of the default size, and would never reclaim any.
SEGMENT_BYTES = MIB
MUST_BE_ZERO = (
    "tertulia_invariant_violations_total",
    "tertulia_task_panics_total",
    "tertulia_lost_messages",
    "tertulia_store_repairs_total",
)


def mount_ext4(sandbox):
    image = sandbox.directory / "disk.ext4"
    with open(image, "wb") as file:
        file.truncate(DISK_BYTES)
    subprocess.run(["mkfs.ext4", "-q", "-F", "-m", "0", "-N", "256", image], check=True)
    return mount(sandbox, "-o", "loop", image)


def machine_times():
    """Returns the idle time and the total time of all CPUs, in seconds. A CPU that waits for a disk is idle."""
    _, *ticks = Path("/proc/stat").read_text().split()[:9]
    seconds = [int(count) / os.sysconf("SC_CLK_TCK") for count in ticks]
    return {"idle_seconds": seconds[3] + seconds[4], "machine_seconds": sum(seconds)}


def membership(node):
    """Returns the layout version, and the HTTP address of each member."""
    status = summary(node)
    return status["layout_version"], status["addresses"]


def is_listening(address):
    host, port = address.split(":")
    try:
        socket.create_connection((host, int(port)), TIMEOUT_SECONDS).close()
    except ConnectionRefusedError:
        return False
    return True


def list_keys(call):
    """Returns the keys of all stored messages, by the source that will deliver them.

    It lists subscriptions before queues, and dead-letter queues last, so that it cannot miss a message that is being forwarded.
    """
    places = []
    for topic in call("GET", "topics")["items"]:
        path = f"topics/{topic['name']}/subscriptions"
        for it in call("GET", path)["items"]:
            places.append((f"{path}/{it['name']}", it["config"].get("deliver_to") or f"{topic['name']}/{it['name']}"))
    queues = sorted(call("GET", "queues")["items"], key=lambda it: not it["config"].get("dead_letter_queue"))
    places += [(f"queues/{it['name']}", it["name"]) for it in queues]
    keys = {}
    for path, source in places:
        for message in listing(call, path):
            keys.setdefault(source, []).append(key_of(message))
    return keys


class Deployment:
    """Three nodes that grow to five, and their clients. A fault lasts for at least `fault_seconds`."""

    def __init__(self, sandbox, history, rate, streams, job_logs, fault_seconds):
        self._sandbox = sandbox
        self._history = history
        self._fault_seconds = fault_seconds
        self._disk = mount_ext4(sandbox)
        endpoint = Endpoint(sandbox)
        settings = endpoint.settings | {"STORE__SEGMENT_BYTES": SEGMENT_BYTES}
        self._cluster = sandbox.cluster(**settings)
        initial = self._cluster.nodes
        joining = settings | {
            "SECRET": self._cluster.settings["SECRET"],
            "CLUSTER__JOIN": f"127.0.0.1:{initial[0].peer_port}",
        }
        self._on_small_disk = sandbox.node(DATA_DIR=self._disk / "data", **joining)
        self.nodes = [*initial, self._on_small_disk, sandbox.node(**joining)]
        for node in self.nodes:
            node.tokens = self._cluster.tokens
        # The other two nodes keep running from the warm-up to the end, because a restart would hide a leak.
        self._to_kill = itertools.cycle([self.nodes[1], self.nodes[4], self.nodes[2]])
        self._to_freeze = itertools.cycle(self.nodes)
        self._to_move = self.nodes[2]
        self._new_hosts = itertools.cycle(f"127.0.0.{number}" for number in range(2, 255))
        self._copy_port = sandbox.allocate_ports()
        self._outdated_copy = None
        self._running = set()
        self._backups = []
        self._cpu_seconds = {}
        self.workload = Workload(self.nodes, endpoint, history, rate)
        self.fleet = Fleet(streams, self.nodes, history, job_logs, self.wait, self.workload.start_thread)

    def start(self, installation, backlog):
        self._running.update(self._cluster.start().nodes)
        self.nodes[0].register("alice", retry_interval=0.2)
        self._admin = api(self.nodes[0])
        self.workload.start(installation, backlog)
        self.wait_for_recovery()

    def wait(self, description, condition, timeout=TIMEOUT_SECONDS, interval=0.5):
        """Waits as `wait_until` does, but fails as soon as a node or a client has crashed."""

        def is_met():
            for it in *self._running, *self.workload.applications:
                assert it.process.poll() is None, (
                    f"{it.name} exited with {it.process.returncode}:\n{self._sandbox.log(it.name)[-2000:]}"
                )
            assert not self.workload.crashes, self.workload.crashes[0]
            self.fleet.poll()
            return condition()

        return wait_until(description, is_met, timeout, interval)

    def run_until(self, deadline):
        self.wait("the period ends", lambda: time.monotonic() >= deadline, timeout=float("inf"))

    def _wait_for_deliveries(self):
        now = time.monotonic()

        def stalled():
            return self.workload.stalled_sources(now) + self.fleet.stalled_queues(now)

        self.wait(lambda: f"{stalled()} deliver new messages", lambda: not stalled())

    def wait_for_recovery(self):
        def problems():
            return status(self.nodes[0]).get("problems")

        self.wait(lambda: f"the cluster has no problems: {problems()}", lambda: not problems())
        healthy = time.monotonic()
        self._wait_for_deliveries()

        self.wait(
            lambda: f"the throughput recovers from {self.fleet.slow_queues(healthy)} jobs per second",
            lambda: not self.fleet.slow_queues(healthy),
            RECOVERY_TIMEOUT_SECONDS,
        )

    def _hold_fault(self):
        """The fault ends only once every source has delivered a new message in spite of it (G19)."""
        deadline = time.monotonic() + self._fault_seconds
        self._wait_for_deliveries()
        self.run_until(deadline)

    def _start_node(self, node):
        node.spawn().wait_until_ready(TIMEOUT_SECONDS, interval=0.25)
        self._running.add(node)

    def _check_counters(self, node):
        """A restart resets the counters, so this precedes each one."""
        raised = {
            series: value
            for series, value in node.metrics("alice").items()
            if value and series.startswith(MUST_BE_ZERO)
        }
        assert not raised, f"{node.name} reports {raised}"

    @contextlib.contextmanager
    def _event(self, name):
        with self._history.period(name):
            yield
            self.wait_for_recovery()

    def grow(self):
        with self._event("grow"):
            new_nodes = [node.spawn() for node in self.nodes if node not in self._running]
            for node in new_nodes:
                node.wait_until_ready(TIMEOUT_SECONDS, interval=0.25)
            self._running.update(new_nodes)
            self._cluster.nodes += new_nodes
            self._cluster.wait_for_layout()

    def rotate_secret(self):
        """Follows docs/operations/rotation.md."""
        old = self._cluster.settings["SECRET"]
        new = new_secret()
        with self._event("rotate the secret"):
            for secrets, phase in ([old, new], "added"), ([new, old], "removing"), ([new], None):
                for node in self.nodes:
                    self._restart(node, SECRET=",".join(secrets))
                wait_for_phase(self.nodes[0], phase)
                if phase != "removing":
                    self.workload.redeploy()

    def _restart(self, node, **settings):
        self._stop_node(node)
        node.settings |= settings
        self._start_node(node)

    def _stop_node(self, node):
        path = f"cluster/nodes/{status(node)['node']}/ok-to-stop"
        self.wait(f"{node.name} is ok to stop", lambda: self._admin("GET", path)["ok_to_stop"])
        self._check_counters(node)
        self._running.remove(node)
        node.stop(TIMEOUT_SECONDS)

    def kill(self):
        node = next(self._to_kill)
        with self._event(f"kill {node.name}"):
            self._check_counters(node)
            self._running.remove(node)
            node.kill()
            self._hold_fault()
            self._start_node(node)

    def freeze(self):
        node = next(self._to_freeze)
        with self._event(f"freeze {node.name}"):
            node.freeze()
            self._hold_fault()
            node.process.send_signal(signal.SIGCONT)

    def fill_disk(self):
        """Takes every free byte and inode of a node's disk, as another program might."""
        node = self._on_small_disk
        directory = self._disk / "other-program"
        with self._event(f"fill the disk of {node.name}"):
            directory.mkdir()
            # Allocating most of the space is cheaper than writing it.
            with open(directory / "allocated", "wb") as file:
                os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(directory).free - 32 * MIB)
            fill_disk(directory)
            self.wait(f"{node.name} reports a full disk", lambda: node.metrics("alice")["tertulia_store_full"])
            self._hold_fault()
            shutil.rmtree(directory)

    def back_up(self):
        file = self._sandbox.directory / f"{len(self._backups)}.backup"
        with self._event("back up"):
            started = time.monotonic()
            run(self.nodes[0], "backup", "create", file)
            self._backups.append((file, started, time.monotonic()))

    def deploy_workers(self):
        with self._event(DEPLOY_WORKERS):
            self.fleet.deploy()

    def kill_workers(self):
        with self._event(KILL_WORKERS):
            self.fleet.kill()

    def start_copy(self):
        """Starts a snapshot of a member next to the original (G36), and keeps another one for `move`."""
        node = self._to_move
        with self._event(f"snapshot {node.name}"):
            node.freeze()
            copy = self._copy(node)
            node.thaw()
            self._outdated_copy = self._copy(copy)

        with self._event(START_COPY):
            self._expect_rejection(copy, f"is already running at {node.peer_address}")

    def _copy(self, original):
        """Returns a stopped node at a spare address, with a copy of the data directory and the settings of `original`."""
        copy = self._sandbox.node(self._copy_port)
        address = f"127.0.0.1:{copy.peer_port}"
        copy.settings = original.settings | copy.settings | {"CLUSTER__LISTEN": address, "CLUSTER__ADVERTISE": address}
        copy.tokens = original.tokens

        # Unlike `shutil`, this keeps the journal sparse.
        subprocess.run(
            ["cp", "-a", "--sparse=always", original.data_dir, copy.data_dir], check=True, timeout=TIMEOUT_SECONDS
        )
        return copy

    def _expect_rejection(self, copy, reason):
        """G36: a copy serves no request, changes nothing in the cluster, and exits."""

        def has_exited():
            for path in "/readyz", "/v1/queues":
                with contextlib.suppress(*NETWORK_ERRORS):
                    response = copy.client("alice").request("GET", path)
                    assert response.status >= 400, f"the copy {copy.name} served {response}"
            return copy.process.poll() is not None

        before = membership(self.nodes[0])
        copy.spawn()
        self.wait(f"the copy {copy.name} exits", has_exited, interval=0.05)

        log = copy.log()
        assert copy.process.returncode == DATA_DIR and reason in log.splitlines()[-1] and "is ready" not in log, (
            f"the copy {copy.name} exited with {copy.process.returncode}:\n{log[-2000:]}"
        )
        for node in self._running:
            assert membership(node) == before, f"a copy changed {before} to {membership(node)} on {node.name}"
        shutil.rmtree(copy.data_dir)

    def move(self):
        """Gives a member a new IP address, as docs/operations/addresses.md does (G35). Its clients keep their URL.

        While it is stopped, the outdated copy from `start_copy` tries to take its place (G36).
        """
        node = self._to_move
        old = node.peer_address
        new = f"{next(self._new_hosts)}:{node.peer_port}"
        members = dict.fromkeys(summary(self.nodes[0])["members"], ("member", "alive"))

        with self._event(f"move {node.name}"):
            self._stop_node(node)
            self._expect_rejection(self._outdated_copy, "outdated")

            node.settings |= {"CLUSTER__LISTEN": new, "CLUSTER__ADVERTISE": new}
            for other in self.nodes:
                if seeds := other.settings.get("CLUSTER__SEEDS"):
                    other.settings["CLUSTER__SEEDS"] = seeds.replace(old, new)
            self._start_node(node)

            # The status does not show peer addresses. If only the new one is open, a healthy cluster must be using it.
            assert is_listening(new) and not is_listening(old), f"{node.name} has not moved from {old} to {new}"
            for other in self.nodes:
                self.wait(
                    lambda: f"{other.name} reaches the members {list(members)}: {summary(other)}",
                    lambda: (view := summary(other))["members"] == members and not view["problems"],
                )

    def drain(self):
        """Stops the producers, waits until the consumers have emptied the cluster (G33), and stops them too."""
        self.workload.stop_sending()
        self.fleet.stop_sending()
        self.wait("the last sends end", lambda: not self.workload.is_sending() and not self.fleet.is_sending())
        self.workload.pause_schedules()
        self._wait_until_empty()
        self.fleet.stop()
        self.workload.stop()
        assert not self.workload.crashes, self.workload.crashes[0]
        for node in self.nodes:
            self._check_counters(node)

    def _wait_until_empty(self):
        """The timeout applies to each decrease, so a slow machine only needs to make progress."""
        left = {}
        fewest = float("inf")

        def has_decreased():
            nonlocal left
            time.sleep(2)  # A listing is expensive.
            left = list_keys(self._admin)
            return sum(map(len, left.values())) < fewest

        while fewest:
            self.wait(
                lambda: f"the cluster drains: { {source: keys[:3] for source, keys in left.items()} }", has_decreased
            )
            fewest = sum(map(len, left.values()))

    def restore_backups(self):
        """Restores each backup on a new node, and records what it contains."""
        for file, started, finished in self._backups:
            with Sandbox(self._sandbox.binary) as sandbox:
                node = sandbox.node().start()
                node.register("alice")
                run(node, "backup", "restore", file)
                self._history.add("backup", started=started, finished=finished, contents=list_keys(api(node)))

    def sample(self):
        """Records the resources in use. `cpu_seconds` is the total of all node processes so far."""
        memory = {}
        disk = {}
        # A process may exit, or a file be deleted, at any point. An exiting process has no memory field.
        for node in self._running.copy():
            with contextlib.suppress(OSError, TypeError):
                self._cpu_seconds[node.process] = node.cpu_seconds()
                memory[node.name] = node.memory()
                disk[node.name] = node.store_bytes()
        for application in self.workload.applications:
            with contextlib.suppress(OSError, TypeError):
                if process := application.process:
                    memory[application.name] = process_memory(process)
        memory["harness"] = process_memory(types.SimpleNamespace(pid=os.getpid()))

        self._history.add(
            "sample",
            memory=memory,
            disk=disk,
            cpu_seconds=sum(self._cpu_seconds.values()),
            harness_cpu_seconds=time.process_time(),
            **machine_times(),
        )
