"""Generates the plan for each round. A plan depends only on the seed and the round number."""

import itertools
import random
from dataclasses import dataclass, replace

FLIP, ZERO, SWAP, TRUNCATE = "bit flip", "zeroed page", "swapped pages", "truncation"
KILLED, STOPPED, RUNNING = "killed", "stopped", "running"
TABLES, JOURNAL, BALLAST, MEMBER = "store/tables.redb", "store/journal", "store/ballast", "member"
MINOR_FILES = [BALLAST, "ca.pem", "pid"]

# The sets of files that a round may corrupt, with their weights. Journal corruption often invalidates the entire
# store, which would mask the effect of other faults. Losing both `member` and the store requires manual recovery.
TARGETS = [([TABLES], 48), ([JOURNAL], 30), ([TABLES, JOURNAL] * 4 + MINOR_FILES, 16), ([MEMBER] * 2 + MINOR_FILES, 6)]
SINGLE_FAULT_FRACTION = 0.4
TRUNCATION_FRACTION = 0.15
# The fraction of a single node's rounds that damage exactly one page that a table is using.
INDEX_FRACTION = 0.6


@dataclass(frozen=True)
class Plan:
    seed: int
    number: int
    state: str  # the node's state while its files are corrupted
    faults: list  # (kind, file) pairs
    has_outage: bool  # another node misses part of the workload
    drains_degraded: bool  # another node is down during the drain
    scrubs_first: bool  # otherwise the drain may be the first to read the corrupt data
    restarts_first: bool  # a running node loses its caches before the drain
    targets_index: bool = False

    @property
    def damages_one_page(self):
        """Whether the only fault is in one page of the tables. The workload's bodies are all in the journal."""
        return self.faults in ([(FLIP, TABLES)], [(ZERO, TABLES)])

    @property
    def may_hide_corruption(self):
        """Whether corruption can go undetected by the drain, because the data is never read or is served from a cache."""
        return not self.scrubs_first or (self.state == RUNNING and not self.restarts_first)

    def random(self, purpose):
        return random.Random(f"{self.seed}/{self.number}/{purpose}")


def plan_round(seed, number, is_single_node):
    rng = random.Random(f"{seed}/{number}")
    state = rng.choice([KILLED, STOPPED, RUNNING])
    plan = Plan(
        seed,
        number,
        state,
        _plan_faults(rng),
        has_outage=rng.random() < 0.3,
        drains_degraded=rng.random() < 0.5,
        scrubs_first=state == RUNNING or rng.random() < 0.7,
        restarts_first=state == RUNNING and rng.random() < 0.5,
    )
    if is_single_node and rng.random() < INDEX_FRACTION:
        return replace(plan, faults=[(rng.choice([FLIP, FLIP, ZERO]), TABLES)], targets_index=True)
    return plan


def _plan_faults(rng):
    [files] = rng.choices(*zip(*TARGETS))
    count = 1 if rng.random() < SINGLE_FAULT_FRACTION else rng.randint(3, 13)
    # The other files have a single page, or only zeros, so there is nothing to swap.
    faults = [
        (rng.choice([FLIP, FLIP, ZERO] + [SWAP] * (file in (TABLES, JOURNAL))), file)
        for file in rng.choices(files, k=count)
    ]
    if rng.random() < TRUNCATION_FRACTION:
        faults = [*faults[1:3], (TRUNCATE, faults[0][1])]
    return faults


def plan_campaign(seed, fault_count, is_single_node):
    """Yields a seed's rounds in order until they total at least `fault_count` faults."""
    for number in itertools.count():
        if fault_count <= 0:
            return
        plan = plan_round(seed, number, is_single_node)
        fault_count -= len(plan.faults)
        yield plan
