"""Keeps the messages of handlers that are still running when their consumer has shut down.

The client may be closed by then, and its event loop gone, so this has its own daemon thread,
connections and watchdog. It never keeps the process alive. If the process exits, the leases expire
without a failure.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

from ._batcher import send_unchanged
from ._errors import TertuliaError
from ._native import new_event_loop, release_hub, start_thread
from ._pool import DaemonPool
from ._settlements import Settlement
from ._settler import Settler
from ._transport import Transport
from ._watchdog import Watchdog

# The length of these leases, and thus how long a message waits after the process has exited. A
# standalone worker is about to, whereas an application that keeps running must outlast a failover.
STANDALONE_LEASE_SECONDS = 5
HOSTED_LEASE_SECONDS = 15
CHECK_SECONDS = 0.1


@dataclass(eq=False, repr=False, slots=True)
class Ending:
    """How a handler has ended. It has no lock, so that threads and greenlets can share it."""

    has_ended: bool = False
    error: BaseException | None = None
    # Whether work that the handler has passed to an executor is still running.
    has_work: Callable[[], bool] = bool

    def record(self, error: BaseException | None) -> None:
        self.error = error
        self.has_ended = True

    def is_over(self) -> bool:
        return self.has_ended and not self.has_work()


@dataclass(eq=False, repr=False, frozen=True)
class AbandonedJob:
    path: str
    receipt: str
    uuid: str
    lease_seconds: int
    ending: Ending
    # The end of `max_processing` and `grace`, on the clock of `time.monotonic`.
    deadline: float
    # Call it once the handler has ended, or the deadline has passed.
    settlement: Callable[[], Settlement]


def keep_leased(jobs: list[AbandonedJob], transport: Transport) -> None:
    """Extends the leases in the background, and settles each once its handler has ended."""
    if jobs:
        start_thread("tertulia-abandoned", partial(_run, jobs, transport))


def _run(jobs: list[AbandonedJob], transport: Transport) -> None:
    executor = DaemonPool()
    with contextlib.closing(new_event_loop()) as loop:
        loop.set_default_executor(executor)
        loop.run_until_complete(_keep_all(jobs, transport))

    executor.shutdown()
    release_hub()


async def _keep_all(jobs: list[AbandonedJob], original: Transport) -> None:
    transport = Transport(replace(original.config, token=original.credentials.token))
    transport.endpoints.current = original.endpoints.choose(f"{jobs[0].path}/leases")
    transport.is_connected = True

    try:
        await _Keeper(jobs, transport).run()
    finally:
        await transport.close()


class _Keeper:
    def __init__(self, jobs: list[AbandonedJob], transport: Transport) -> None:
        self._jobs = set(jobs)
        self._paths = list({job.path for job in jobs})
        self._watchdog = Watchdog(transport, self._register, lambda *_: None)
        self._settlers = {path: Settler(transport, path, send_unchanged) for path in self._paths}

    async def run(self) -> None:
        try:
            await asyncio.gather(*map(self._keep, self._jobs))
        finally:
            await self._watchdog.close()
            for settler in self._settlers.values():
                await settler.close()

    def _register(self) -> None:
        for source, path in enumerate(self._paths):
            jobs = [job for job in self._jobs if job.path == path]
            limit = max((job.deadline - time.monotonic() for job in jobs), default=0)
            self._watchdog.add_source(source, path, limit, math.inf, None, False)

            for job in jobs:
                lease = (job.receipt, job.uuid, job.lease_seconds * 2 / 3)
                self._watchdog.tell("hold", source, job.lease_seconds, [lease])

    async def _keep(self, job: AbandonedJob) -> None:
        # The handler's own loop or thread cannot wake this one without sharing a lock with it.
        while not job.ending.is_over() and time.monotonic() < job.deadline:  # noqa: ASYNC110
            await asyncio.sleep(CHECK_SECONDS)

        self._jobs.remove(job)
        await self._watchdog.stop_extending(job.receipt)

        # There is no caller left to tell. The lease then expires, and the job runs again.
        with contextlib.suppress(TertuliaError):
            await self._settlers[job.path].settle(job.receipt, job.settlement())
