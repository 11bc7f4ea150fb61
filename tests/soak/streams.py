"""The queues of the team `media`, whose producer and workers are processes of their own (fleet.py)."""

import dataclasses

from .flows import LEASE_SECONDS

TEAM = "media"
# The default of the libraries.
GRACE_SECONDS = 25
# After the grace period, a handler has two seconds to stop, and then its process has two to exit.
SHUTDOWN_SECONDS = GRACE_SECONDS + 4
# The pools of workers. One handles a message at a time, and the other batches.
SINGLE = "single"
BATCH = "batch"
LANGUAGES = ("python", "typescript")


@dataclasses.dataclass(frozen=True)
class Stream:
    """The jobs of one queue, which are numbered from 0. If it has `groups`, it is ordered, and they take turns.

    `rate` is in messages per second. Without one, the producer sends as fast as the queue accepts its messages. It is
    consumed by the workers of `pool` that are written in one of the `languages`.
    """

    queue: str
    pool: str
    rate: float | None
    job_seconds: tuple
    groups: int = 0
    padding_bytes: tuple = (100,)
    languages: tuple = LANGUAGES
    limits: dict = dataclasses.field(default_factory=dict)

    @property
    def settings(self):
        return {"lease_seconds": LEASE_SECONDS, "ordering": "group" if self.groups else "best_effort"} | self.limits


# The longer jobs outlast a lease, and the longest a shutdown too.
# Idle workers need not share a queue evenly, so each has its own, and is certain to have such jobs when a signal arrives.
SLOW = [
    Stream(f"media.renders-{language}", SINGLE, rate=1, job_seconds=(0.5, 12, 42), languages=(language,))
    for language in LANGUAGES
]
# With mixed sizes, the full queue may have space for a later message, but not for an earlier one.
LIMITED = Stream(
    "media.uploads",
    SINGLE,
    rate=None,
    job_seconds=(0.5,),
    groups=8,
    padding_bytes=(0, 100, 2_000),
    limits={"max_bytes": 40_000, "max_in_flight": 3},
)
# Several queues spread the bulk of the traffic over the nodes.
BULK_QUEUES = 3


def all_streams(bulk_rate):
    bulk = [
        Stream(f"media.views-{index}", BATCH, bulk_rate / BULK_QUEUES, job_seconds=(0.01,), groups=64)
        for index in range(BULK_QUEUES)
    ]
    return [*SLOW, LIMITED, *bulk]
