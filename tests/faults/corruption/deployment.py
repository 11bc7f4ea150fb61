"""Starts and supervises the nodes of a deployment, and watches the health of the one that gets damaged."""

import base64
import os
import shutil
import subprocess
import threading
import time

from harness import MIB, NETWORK_ERRORS, Client

from .workload import Unavailable, Violation, call

TIMEOUT_SECONDS = 120
RESTARTS_MAX = 5
# The smallest store there is, so that rows reach the tables and reads reach the disk.
SETTINGS = {"STORE__SEGMENT_BYTES": MIB, "STORE__CACHE_BYTES": MIB, "STORE__RESERVE_BYTES": 32 * MIB,
            "SHUTDOWN__NOTICE_SECONDS": 0}
SCRUB_INTERVAL = "STORE__SCRUB_INTERVAL_SECONDS"
SCRUB_RATE = "STORE__SCRUB_BYTES_PER_SECOND"
LAST_SCRUB = "tertulia_scrub_last_pass_timestamp_seconds"
HOLES, STREAMS_DAMAGED, METADATA_DAMAGED = "tertulia_holes", "tertulia_streams_damaged", "tertulia_metadata_damaged"
# This problem is a notice about the past, which stays after the repair.
PAST_DAMAGE = "since it started"

# Set to make all deployments stop at their next wait.
interrupted = threading.Event()


class Exited(Exception):
    """The only node of a deployment has exited."""


class Deployment:
    """One node or three. Only `victim` is ever damaged, so latent damage cannot add up to two bad copies."""

    def __init__(self, sandbox, is_single, can_scrub):
        self.sandbox, self.can_scrub = sandbox, can_scrub
        if is_single:
            self.nodes = [sandbox.node(SECRET=base64.b64encode(os.urandom(32)).decode(), **SETTINGS)]
        else:
            self.nodes = sandbox.cluster(**SETTINGS).nodes
        self.victim, *self.others = self.nodes
        self.running, self.clients, self.api_key = set(), {}, None
        self.begin_round()

    def begin_round(self):
        self.restarts, self.symptoms = 0, set()
        self._log_start = len(self.victim.log()) if self.victim.process else 0

    def round_log(self):
        return self.victim.log()[self._log_start:]

    def bootstrap(self):
        for node in self.nodes:
            self.start(node)
        for node in self.nodes:
            node.wait_until_ready(TIMEOUT_SECONDS, interval=0.1)
        # The clients need a copy that the faults cannot reach.
        ca_file = shutil.copy(self.victim.ca_file, self.sandbox.directory)
        admin = self.victim.register("admin", retry_interval=0.2)
        self.api_key = admin.expect(201, "POST", "/v1/api-keys", {"name": "campaign"})["secret"]
        self.clients = {node: Client(node.port, ca_file, f"Bearer {self.api_key}", keep_alive=True) for node in self.nodes}
        self.monitor = Client(self.victim.port, ca_file, keep_alive=True)
        for client in [self.monitor, *self.clients.values()]:
            self.sandbox.cleanup.callback(client.close)

    def client(self, node):
        return self.clients[node]

    def start(self, node, scrubs=True):
        if self.can_scrub and node is self.victim:
            node.settings |= {SCRUB_INTERVAL: 2 if scrubs else 3600, SCRUB_RATE: 64 * MIB}
        node.spawn()
        self.running.add(node)

    def stop(self, node, is_clean):
        self.supervise()
        self.running.remove(node)
        (node.process.terminate if is_clean else node.process.kill)()
        try:
            node.process.wait(TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            raise Violation(f"{node.name} ignores SIGTERM") from None
        self.clients[node].close()

    def supervise(self):
        """Restarts the damaged node of a cluster if it has exited, as systemd would. No other node may exit."""
        if interrupted.is_set():
            raise KeyboardInterrupt
        for node in [node for node in self.running if node.process.poll() is not None]:
            if not self.others:
                raise Exited
            if node is not self.victim or self.restarts == RESTARTS_MAX:
                which = "the damaged node keeps exiting" if node is self.victim else f"the intact {node.name} exited"
                raise Violation(f"{which} with {node.process.returncode}: {node.log().strip()[-400:]}")
            self.restarts += 1
            node.spawn()

    def retry(self, node, action, timeout=TIMEOUT_SECONDS):
        """Repeats `action(client)` until it does not raise `Unavailable`, or until the timeout."""
        deadline, pause = time.monotonic() + timeout, 0.05
        while True:
            self.supervise()
            try:
                return action(self.clients[node])
            except Unavailable:
                if time.monotonic() > deadline:
                    self.supervise()
                    raise
            time.sleep(pause)
            pause = min(pause * 1.5, 1)

    def observe(self):
        """Returns the damaged node's metrics, and adds the damage that it reports to `symptoms`."""
        problems = call(self.monitor, "GET", "/readyz").get("problems", [])
        try:
            lines = self.monitor.request("GET", "/metrics").text.splitlines()
        except NETWORK_ERRORS as error:
            raise Unavailable(f"GET /metrics: {error!r}") from error
        names = (HOLES, STREAMS_DAMAGED, METADATA_DAMAGED, LAST_SCRUB)
        metrics = dict.fromkeys(names, 0)
        metrics |= {line.split()[0]: float(line.split()[1]) for line in lines if line.startswith(names)}
        self.symptoms |= {name for name in names if name != LAST_SCRUB and metrics[name]}
        self.symptoms |= {problem for problem in problems if "damage" in problem}
        return metrics

    def wait_until_ready(self):
        self.retry(self.victim, lambda _: self.observe())

    def wait_for_scrub(self):
        """Waits for a pass that began after this call, which is the second one to end, or the first of a new process."""
        previous = self.retry(self.victim, lambda _: self.observe())[LAST_SCRUB]
        for _ in range(self.can_scrub and (2 if previous else 1)):
            def next_pass(_):
                if (ended := self.observe()[LAST_SCRUB]) <= previous:
                    raise Unavailable("the scrubber does not finish a pass")
                return ended
            previous = self.retry(self.victim, next_pass)

    def wait_until_healthy(self):
        """Waits until every node sees three members that lack nothing. Returns the id of the damaged node."""
        def check(_):
            metrics = self.observe()
            if metrics[HOLES] or metrics[STREAMS_DAMAGED]:
                raise Unavailable(f"the damage is not repaired: {metrics}")
            return [self._check_view(node) for node in self.nodes][0]
        return self.retry(self.victim, check)

    def _check_view(self, node):
        call(self.clients[node], "GET", "/readyz")
        view = call(self.clients[node], "GET", "/v1/cluster")
        problems = [problem for problem in view["problems"] if PAST_DAMAGE not in problem]
        members = [(member["role"], member["state"], member["under_replicated"], member["streams_to_copy"])
                   for member in view["members"] if member["role"] != "gateway"]
        if problems or members != [("member", "alive", 0, 0)] * len(self.nodes):
            raise Unavailable(f"{node.name} does not report a healthy cluster: {problems} {members}")
        if change := call(self.clients[node], "GET", "/v1/cluster/layout").get("change"):
            raise Unavailable(f"{node.name} reports a layout change: {change}")
        return view["node"]
