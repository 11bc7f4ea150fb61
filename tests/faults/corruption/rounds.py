"""Runs one round: applies a workload, injects faults and checks the invariants."""

import re
import subprocess
import time
from dataclasses import dataclass, field

from . import injection
from .deployment import CORRUPT_MESSAGES, CORRUPT_STREAMS, TIMEOUT_SECONDS, NodeExited
from .plan import JOURNAL, RUNNING, STOPPED, TABLES, Plan
from .workload import CorruptPayload, Unavailable, Violation

# How long a drain is retried before the round looks for corruption that explains the failure.
DEGRADED_DRAIN_SECONDS = 5
# How long the drain of one queue is retried on a single node that has not reported corruption yet.
SINGLE_DRAIN_SECONDS = 20
SNAPSHOT = "corrupt-data"
CORRUPTION_IN_LOG = r"(WARN|ERROR|tertulia:).*corrupt"
CORRUPT_QUEUE_IN_LOG = r"corrupt queue or topic|queue or topic (is|marked as) corrupt"
CORRUPT_MESSAGE_IN_LOG = r"corrupt message"

# The outcomes of a round. The legends in report.py explain them.
NO_EFFECT, LOCAL_REPAIR = "nothing", "local repair"
MESSAGES_REPAIRED, QUEUES_REPAIRED, STORE_REPLACED = "messages", "queues", "store"
REPORTED, REPORTED_LOSS, EXITED, TAIL_LOST = "reported", "reported loss", "exit", "tail lost"
CLUSTER_OUTCOMES = [NO_EFFECT, LOCAL_REPAIR, MESSAGES_REPAIRED, QUEUES_REPAIRED, STORE_REPLACED]
SINGLE_OUTCOMES = [NO_EFFECT, LOCAL_REPAIR, REPORTED, REPORTED_LOSS, EXITED, TAIL_LOST]


@dataclass
class Result:
    plan: Plan
    faults: list = field(default_factory=list)
    outcome: str | None = None
    restarts: int = 0
    was_unavailable: bool = False  # a queue was unavailable while another node was down, which is allowed (G19)
    violation: str | None = None


class Round:
    def __init__(self, deployment, workload, result):
        self.deployment, self.workload, self.result, self.plan = deployment, workload, result, result.plan
        self.victim, self.rng = deployment.victim, result.plan.random("workload")

    def inject(self):
        """Puts the node in the planned state and corrupts its files. On return, it is started but may not be ready."""
        self.deployment.start_round()
        if self.plan.state != RUNNING:
            self.deployment.stop(self.victim, is_clean=self.plan.state == STOPPED)
        self.result.faults = injection.inject(
            self.victim.data_dir, self.plan.faults, self.plan.random("faults"), self.plan.targets_index
        )
        self._take_snapshot()
        if self.plan.state != RUNNING:
            self.deployment.start(self.victim, scrubs=self.plan.scrubs_first)

    def _take_snapshot(self):
        snapshot = self.deployment.sandbox.directory / SNAPSHOT
        snapshot.mkdir(exist_ok=True)
        # A running node may move its store aside at any time, so this can fail.
        files = [self.victim.data_dir / name for name in (TABLES, JOURNAL)]
        subprocess.run(["cp", "--sparse=always", *files, snapshot], stderr=subprocess.DEVNULL)

    def restart_victim(self):
        self.deployment.stop(self.victim, is_clean=False)
        self.deployment.start(self.victim)

    def has_logged(self, pattern, start=0):
        return bool(re.search(pattern, self.deployment.round_log()[start:]))

    def local_outcome(self):
        return LOCAL_REPAIR if self.has_logged(CORRUPTION_IN_LOG) else NO_EFFECT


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
        if self.plan.may_hide_corruption:
            # Expose any latent corruption now, so that it is not attributed to the next round.
            self.deployment.wait_until_healthy()
            self.restart_victim()
            self._recover()
        new_id = self.deployment.wait_until_healthy()
        self.workload.drain(self.rng.choice(self.deployment.others), TIMEOUT_SECONDS)
        self.result.outcome = STORE_REPLACED if new_id != old_id else self._repair_outcome()

    def _prepare(self):
        """Runs the workload. Returns the id of the node that will be corrupted."""
        self.workload.run(self.rng.choice(self.deployment.nodes), self.rng)
        offline, online = self.rng.sample(self.deployment.others, 2)
        if self.plan.has_outage:
            self.deployment.stop(offline, is_clean=self.rng.random() < 0.5)
        self.workload.run(self.rng.choice([self.victim, online]), self.rng)
        if self.plan.has_outage:
            self.deployment.start(offline)
            self.workload.synchronize(offline)
        return self.deployment.wait_until_healthy()

    def _recover(self, scrubs=True):
        if scrubs:
            self.deployment.wait_for_scrub()
        self.deployment.wait_until_healthy()

    def _drain(self):
        if self.plan.drains_degraded:
            offline, log_start = self.rng.choice(self.deployment.others), len(self.deployment.round_log())
            self.deployment.stop(offline, is_clean=self.rng.random() < 0.5)
            self._drain_degraded(log_start)
            self.deployment.start(offline)
        if not self.plan.drains_degraded or self.result.was_unavailable:
            self.workload.drain(self.victim, TIMEOUT_SECONDS)

    def _drain_degraded(self, log_start):
        """A queue may be unavailable only if the victim has found corruption since the other node went down (G19)."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not self.result.was_unavailable:
            try:
                return self.workload.drain(self.victim, DEGRADED_DRAIN_SECONDS)
            except Unavailable as error:
                self.result.was_unavailable = self.has_logged(CORRUPTION_IN_LOG, log_start)
                if not self.result.was_unavailable and time.monotonic() > deadline:
                    raise Violation(
                        f"a queue is unavailable with two nodes up and no corruption logged: {error}"
                    ) from error

    def _repair_outcome(self):
        # A repair can start and finish between two metrics scrapes, so check the log as well.
        symptoms = self.deployment.symptoms
        if CORRUPT_STREAMS in symptoms or self.has_logged(CORRUPT_QUEUE_IN_LOG):
            return QUEUES_REPAIRED
        if CORRUPT_MESSAGES in symptoms or self.has_logged(CORRUPT_MESSAGE_IN_LOG):
            return MESSAGES_REPAIRED
        return self.local_outcome()


class SingleNodeRound(Round):
    def run(self):
        for _ in range(self.rng.randint(2, 4)):
            self.workload.run(self.victim, self.rng)
        if self.plan.targets_index:
            # A restart moves all rows into the tables. The next ones may still be in the journal.
            self.restart_victim()
            self.workload.run(self.victim, self.rng)
        files = self._store_files()
        self.inject()
        try:
            self.result.outcome = self._classify(self._find_loss())
        except NodeExited:
            self._check_error_message()
            self.result.outcome = EXITED
        if self._store_files() != files:
            raise Violation("the node removed or replaced its store files")

    def _store_files(self):
        paths = [self.victim.data_dir / name for name in (TABLES, JOURNAL)]
        return [path.exists() and path.stat().st_ino for path in paths]

    def _find_loss(self):
        """Drains the node and returns the first deviation from the state that it had acknowledged, if any."""
        self.deployment.wait_until_ready()
        if self.plan.restarts_first:
            self.restart_victim()
        if self.plan.scrubs_first:
            self.deployment.wait_for_scrub()
        losses = self._drain()
        if self.plan.may_hide_corruption:
            self.restart_victim()
            self.deployment.wait_for_scrub()
            losses += self._drain()
        if self.plan.damages_one_page:
            self._check_index_repair(losses)
        return losses[0] if losses else None

    def _check_index_repair(self, losses):
        """No message may be missing, even if that is reported. The report of any other loss must survive a restart."""
        for source in self.workload.sources:
            self.deployment.retry(self.victim, source.check_nothing_is_missing)
        if any(isinstance(loss, Violation) for loss in losses):
            self.restart_victim()
            self.deployment.symptoms.clear()
            self.deployment.wait_until_ready()

    def _drain(self):
        losses = []
        # Check every source even after a loss, because no source may ever return a corrupt payload.
        for step in self.workload.drain_steps():
            try:
                self._run_step(step)
            except CorruptPayload:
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
            if self.plan.damages_one_page:
                self.deployment.wait_for_queue_repairs()
            is_explained = self.deployment.symptoms or self._hit_journal_tail()
            self.deployment.retry(self.victim, step, 0 if is_explained else SINGLE_DRAIN_SECONDS)

    def _hit_journal_tail(self):
        return any(fault.hits_journal_tail for fault in self.result.faults)

    def _classify(self, loss):
        if self.deployment.symptoms:
            return REPORTED_LOSS if loss else REPORTED
        if loss and not self._hit_journal_tail():
            raise Violation(f"the node reported no corruption, but {loss}")
        return TAIL_LOST if loss else self.local_outcome()

    def _check_error_message(self):
        code, log_tail = self.victim.process.returncode, "\n".join(self.deployment.round_log().splitlines()[-5:])
        if code not in (1, 4) or not re.search(r"corrupt|incomplete", log_tail):
            raise Violation(f"the node exited with code {code} without reporting corruption: {log_tail}")
