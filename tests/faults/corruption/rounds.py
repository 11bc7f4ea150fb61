"""One round: a workload, faults, and the laws."""

import re
import subprocess
import time
from dataclasses import dataclass, field

from . import damage
from .deployment import HOLES, PAST_DAMAGE, STREAMS_DAMAGED, TIMEOUT_SECONDS, Exited
from .plan import JOURNAL, RUNNING, STOPPED, TABLES, Plan
from .workload import Unavailable, Violation, WrongBytes

# How long a drain is retried before the round looks for damage that explains its failure.
DEGRADED_DRAIN_SECONDS = 5
# The same for one queue of a single node, if the node has reported no damage so far.
SINGLE_DRAIN_SECONDS = 20
SNAPSHOT = "damaged-data"
DAMAGE_IN_LOG = rf"(?m)^(?!.*{PAST_DAMAGE}).*(WARN|ERROR|tertulia:).*damaged"

NOTHING, COPY_USED, MESSAGES, QUEUES, REPLACED = "nothing", "local repair", "messages", "queues", "store"
REPORTED, REPORTED_LOSS, REFUSED, TAIL_LOST = "reported", "reported loss", "exit", "tail lost"
CLUSTER_RESPONSES = [NOTHING, COPY_USED, MESSAGES, QUEUES, REPLACED]
SINGLE_RESPONSES = [NOTHING, COPY_USED, REPORTED, REPORTED_LOSS, REFUSED, TAIL_LOST]


@dataclass
class Result:
    plan: Plan
    faults: list = field(default_factory=list)
    response: str | None = None
    restarts: int = 0
    was_unavailable: bool = False  # while another node was down, which G19 allows
    violation: str | None = None


class Round:
    def __init__(self, deployment, workload, result):
        self.deployment, self.workload, self.result, self.plan = deployment, workload, result, result.plan
        self.victim, self.rng = deployment.victim, result.plan.random("workload")

    def inject(self):
        """Damages the node in the planned state. Afterwards its process has been started, but may not be ready."""
        self.deployment.begin_round()
        if self.plan.state != RUNNING:
            self.deployment.stop(self.victim, is_clean=self.plan.state == STOPPED)
        self.result.faults = damage.inject(self.victim.data_dir, self.plan.faults, self.plan.random("faults"))
        self._take_snapshot()
        if self.plan.state != RUNNING:
            self.deployment.start(self.victim, scrubs=self.plan.scrubs_first)

    def _take_snapshot(self):
        snapshot = self.deployment.sandbox.directory / SNAPSHOT
        snapshot.mkdir(exist_ok=True)
        # A running node may move its store away at any moment, so this can fail.
        files = [self.victim.data_dir / name for name in (TABLES, JOURNAL)]
        subprocess.run(["cp", "--sparse=always", *files, snapshot], stderr=subprocess.DEVNULL)

    def restart_victim(self):
        self.deployment.stop(self.victim, is_clean=False)
        self.deployment.start(self.victim)

    def has_logged(self, pattern, start=0):
        return bool(re.search(pattern, self.deployment.round_log()[start:]))

    def local_response(self):
        return COPY_USED if self.has_logged(DAMAGE_IN_LOG) else NOTHING


class ClusterRound(Round):
    def run(self):
        old_id = self._prepare()
        self.inject()
        if self.plan.state == RUNNING:
            self.workload.run(self.rng.choice(self.deployment.others), self.rng)
        self._recover(self.plan.scrubs_first)
        if self.plan.restarts_first:
            self.restart_victim()
            self._recover()
        self._drain()
        if self.plan.may_hide_damage:
            # Otherwise it would be attributed to the next round.
            self.deployment.wait_until_healthy()
            self.restart_victim()
            self._recover()
        new_id = self.deployment.wait_until_healthy()
        self.workload.drain(self.rng.choice(self.deployment.others), TIMEOUT_SECONDS)
        self.result.response = REPLACED if new_id != old_id else self._repair_response()

    def _prepare(self):
        """Runs the workload. Returns the id of the node that will be damaged."""
        self.workload.run(self.rng.choice(self.deployment.nodes), self.rng)
        absent, present = self.rng.sample(self.deployment.others, 2)
        if self.plan.has_outage:
            self.deployment.stop(absent, is_clean=self.rng.random() < 0.5)
        self.workload.run(self.rng.choice([self.victim, present]), self.rng)
        if self.plan.has_outage:
            self.deployment.start(absent)
            self.workload.synchronize(absent)
        return self.deployment.wait_until_healthy()

    def _recover(self, scrubs=True):
        if scrubs:
            self.deployment.wait_for_scrub()
        self.deployment.wait_until_healthy()

    def _drain(self):
        if self.plan.drains_degraded:
            absent, log_start = self.rng.choice(self.deployment.others), len(self.deployment.round_log())
            self.deployment.stop(absent, is_clean=self.rng.random() < 0.5)
            self._drain_degraded(log_start)
            self.deployment.start(absent)
        if not self.plan.drains_degraded or self.result.was_unavailable:
            self.workload.drain(self.victim, TIMEOUT_SECONDS)

    def _drain_degraded(self, log_start):
        """With a node down, a queue may be unavailable only if damage has come to light since then (G19)."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not self.result.was_unavailable:
            try:
                return self.workload.drain(self.victim, DEGRADED_DRAIN_SECONDS)
            except Unavailable as error:
                self.result.was_unavailable = self.has_logged(DAMAGE_IN_LOG, log_start)
                if not self.result.was_unavailable and time.monotonic() > deadline:
                    raise Violation(f"two nodes that report no damage do not serve a queue: {error}") from error

    def _repair_response(self):
        # A repair can be over between two looks at the metrics.
        symptoms = self.deployment.symptoms
        if STREAMS_DAMAGED in symptoms or self.has_logged(r"queue or topic (is|was) damaged|damaged stream"):
            return QUEUES
        if HOLES in symptoms or self.has_logged(r"a message does not open|damaged message"):
            return MESSAGES
        return self.local_response()


class SingleRound(Round):
    def run(self):
        for _ in range(self.rng.randint(2, 4)):
            self.workload.run(self.victim, self.rng)
        files = self._store_files()
        self.inject()
        try:
            self.result.response = self._judge(self._find_loss())
        except Exited:
            self._check_error_message()
            self.result.response = REFUSED
        if self._store_files() != files:
            raise Violation("the node did not keep the files of its store")

    def _store_files(self):
        paths = [self.victim.data_dir / name for name in (TABLES, JOURNAL)]
        return [path.exists() and path.stat().st_ino for path in paths]

    def _find_loss(self):
        """Drains the node, and returns the first difference from what it had acknowledged, if there is one."""
        self.deployment.wait_until_ready()
        if self.plan.restarts_first:
            self.restart_victim()
        if self.plan.scrubs_first:
            self.deployment.wait_for_scrub()
        losses = self._drain()
        if self.plan.may_hide_damage:
            self.restart_victim()
            self.deployment.wait_for_scrub()
            losses += self._drain()
        return losses[0] if losses else None

    def _drain(self):
        losses = []
        # Each source gets its turn even after a loss, because none may serve wrong bytes.
        for step in self.workload.drain_steps():
            try:
                self._run_step(step)
            except WrongBytes:
                raise
            except (Violation, Unavailable) as loss:
                losses.append(loss)
        self.deployment.wait_until_ready()
        return losses

    def _run_step(self, step):
        try:
            self.deployment.retry(self.victim, step, timeout=0)
        except Unavailable:
            self.deployment.wait_until_ready()
            is_explained = self.deployment.symptoms or self._hit_tail()
            self.deployment.retry(self.victim, step, 0 if is_explained else SINGLE_DRAIN_SECONDS)

    def _hit_tail(self):
        return any(fault.hits_journal_tail for fault in self.result.faults)

    def _judge(self, loss):
        if self.deployment.symptoms:
            return REPORTED_LOSS if loss else REPORTED
        if loss and not self._hit_tail():
            raise Violation(f"the node reports no damage, but {loss}")
        return TAIL_LOST if loss else self.local_response()

    def _check_error_message(self):
        code, ending = self.victim.process.returncode, "\n".join(self.deployment.round_log().splitlines()[-5:])
        if code not in (1, 4) or not re.search(r"damaged|incomplete", ending):
            raise Violation(f"the node exited with {code} and did not name the damage: {ending}")
