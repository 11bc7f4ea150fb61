"""One call of `consume`: runs handlers, enforces their time limits and shuts down.

Everything here runs on one event loop. A `Runner` decides where the handlers run.
"""

from __future__ import annotations

import asyncio
import inspect
import math
import os
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Protocol, TypedDict

from ._abandoned import (
    HOSTED_LEASE_SECONDS,
    STANDALONE_LEASE_SECONDS,
    AbandonedJob,
    Ending,
    keep_leased,
)
from ._errors import (
    HandlerStuck,
    LeaseLost,
    NotFound,
    Postpone,
    Reject,
    Retry,
    TertuliaError,
    logger,
)
from ._failures import describe_failure, to_text
from ._message import BaseMessage
from ._poller import Poller
from ._receiver import Lease, Receiver
from ._settler import BACKOFF_MAX_SECONDS
from ._tasks import cancel_all, now, wait_all
from ._transport import Source, source_name
from ._values import Duration, check_options, seconds
from ._worker import Worker

# How long an interrupted handler has to stop, once its grace period is over.
CANCEL_SECONDS = 2
# How long a message stays in its queue if an abandoned handler still works on it or its group.
REQUEUE_DELAY_SECONDS = 5

SOURCE_HINT = (
    "a list or tuple means (topic, subscription); for several queues, "
    'pass a dict of handlers, such as {"a": handler, "b": handler}'
)

# Takes an error and the message that it concerns, which is None for a failed poll.
ErrorCallback = Callable[[BaseException, Any], object]
Handlers = Mapping[Any, Callable[[Any], object]]
# Resolves to the exception that a handler raised, or to None if it returned.
Outcome = asyncio.Future[BaseException | None]


class Runner(Protocol):
    def message(self, fields: dict[str, Any]) -> BaseMessage[Any]: ...

    def start(self, lease: Lease) -> Outcome: ...

    def notify(self, message: BaseMessage[Any]) -> None:
        """Sets `message.cancelled`."""

    def interrupt(self, outcome: Outcome) -> None:
        """Interrupts a running handler, if that is possible."""

    def abandon(self, outcome: Outcome, *, force: bool) -> Ending:
        """Leaves a handler running. With `force`, it must not hold up the code after `consume`."""


class ConsumeOptions(TypedDict, total=False):
    """The keyword arguments that both kinds of `consume` share."""

    concurrency: int
    prefetch: int
    max_processing: Duration
    grace: Duration
    until_empty: bool
    standalone: bool
    liveness_file: str | os.PathLike[str] | None


class Options:
    def __init__(self, given: ConsumeOptions, on_error: ErrorCallback | None) -> None:
        check_options(given, {*ConsumeOptions.__optional_keys__, "stop", "on_error"})
        self.concurrency = given.get("concurrency", 1)
        self.prefetch = given.get("prefetch", 0)
        self.max_processing = seconds("max_processing", given.get("max_processing", 1800))
        self.grace = seconds("grace", given.get("grace", 25))
        self.until_empty = given.get("until_empty", False)
        self.on_error = on_error
        self.batch_size = 1
        # The maximum number of leases, over all sources.
        self.capacity = self.concurrency * self.batch_size + self.prefetch
        if not (self.concurrency >= 1 and self.max_processing > 0):
            raise ValueError("concurrency and max_processing must be positive")
        if not (self.prefetch >= 0 and self.grace >= 0):
            raise ValueError("prefetch and grace must not be negative")
        if inspect.iscoroutinefunction(on_error):
            raise TypeError("on_error must be a plain function, not a coroutine function")

        self.standalone = given.get("standalone") or False
        if not isinstance(self.standalone, bool):
            raise TypeError("standalone must be True or False")
        self.liveness_file = create_liveness_file(given.get("liveness_file"))
        # For how long the interpreter may be blocked before the process is killed.
        self.kill_after = self.max_processing + self.grace if self.standalone else math.inf


def create_liveness_file(path: str | os.PathLike[str] | None) -> str | None:
    """Returns the absolute path, because a handler may change the working directory."""
    if path is None:
        return None

    try:
        Path(path).open("a").close()
        os.utime(path)
    except (OSError, TypeError) as error:
        detail = f"liveness_file must be the path of a writable file, such as /tmp/alive: {error}"
        raise ValueError(detail) from None
    return os.path.abspath(path)


def error_of(outcome: Outcome) -> BaseException | None:
    if outcome.cancelled():
        return asyncio.CancelledError()
    return outcome.exception() or outcome.result()


def collect_handlers(source: Source | Handlers, handler: Any) -> Handlers:
    if not isinstance(source, Mapping):
        if not isinstance(source, str) and len(source) != 2:
            raise TypeError(SOURCE_HINT)
        source = {source if isinstance(source, str) else tuple(source): handler}
    elif handler is not None:
        source = {}
    if not source or not all(map(callable, source.values())):
        raise TypeError("pass either a source and a handler, or a dict of handlers by source")
    return source


def report(
    on_error: ErrorCallback | None, error: BaseException, message: BaseMessage[Any] | None
) -> None:
    """Passes an error to the application's callback, or logs it if there is none."""
    if on_error is None:
        subject = f"message {message.uuid}: " if message else ""
        if isinstance(error, TertuliaError):
            logger.warning("%s%s", subject, error)
        else:
            logger.error("%sthe handler failed", subject, exc_info=error)
        return
    try:
        on_error(error, message)
    except Exception:
        logger.exception("on_error raised an exception")


@dataclass(eq=False, repr=False, slots=True)
class _Job:
    outcome: Outcome
    # Fires at `max_processing` and then at the end of the grace period.
    timer: asyncio.TimerHandle
    is_cancelled: bool = False
    is_stuck: bool = False
    # Why the delivery has failed, however the handler ends.
    failure: str | None = None


class Consumer:
    def __init__(
        self, worker: Worker, handlers: Handlers, runner: Runner, options: Options
    ) -> None:
        self.worker = worker
        self.runner = runner
        self.options = options
        self.receivers = [Receiver(self, *entry) for entry in handlers.items()]
        self.poller = Poller(self)
        self.received_count = 0
        self.waiting: deque[Lease] = deque()
        self._jobs: dict[Lease, _Job] = {}
        self._loop = asyncio.get_running_loop()
        self.stopping: asyncio.Future[None] = self._loop.create_future()
        self._grace_over: asyncio.Future[None] = self._loop.create_future()
        self._stuck: HandlerStuck | None = None
        self._is_stop_requested = False
        self.has_abandoned_handlers = False
        self._signals = 0

    def stop(self, *, skip_grace: bool = False) -> None:
        self._is_stop_requested = True
        self._begin_shutdown()
        if skip_grace and not self._grace_over.done():
            self._grace_over.set_result(None)

    def _begin_shutdown(self) -> None:
        if not self.stopping.done():
            self.stopping.set_result(None)

    def signal(self) -> None:
        """Stops the consumer. The second call skips the grace period."""
        self._signals += 1
        self.stop(skip_grace=self._signals > 1)

    async def run(self) -> None:
        """Consumes until `stop` or a permanent error, then shuts down."""
        self.worker.join(self)
        polling = asyncio.create_task(self.poller.run())
        tasks = [polling, self.worker.watchdog.task]
        try:
            await asyncio.wait([*tasks, self.stopping], return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            self.stop(skip_grace=True)
            raise
        finally:
            self._begin_shutdown()
            try:
                grace_ends_at = now() + self.options.grace
                await cancel_all([polling])
                await asyncio.gather(self._hand_back_unstarted(), self._drain_handlers())
                self._abandon_handlers()
                self.worker.dispatch()
                await asyncio.sleep(0)  # Runs the callbacks of the handlers that have just ended.
                await self._wait_for_settlements(grace_ends_at)
            finally:
                try:
                    await asyncio.gather(*(receiver.shut_down() for receiver in self.receivers))
                finally:
                    await self.worker.leave(self)
        errors = [task.exception() for task in tasks if task.done() and not task.cancelled()]
        for error in filter(None, [self._stuck, *errors]):
            if isinstance(error, NotFound) and error.code == "topic-not-found":
                error.detail += f"; {SOURCE_HINT}"
            raise error

    def has_room(self) -> bool:
        return len(self.waiting) + len(self._jobs) < self.options.capacity

    def is_idle(self) -> bool:
        return not any(receiver.leases for receiver in self.receivers)

    def count_delivery(self) -> None:
        """Its handler may send to any source, so `until_empty` has to check them all again."""
        self.received_count += 1
        for receiver in self.receivers:
            receiver.is_empty = False

    def start_handlers(self) -> None:
        if not self.waiting or self.stopping.done():
            return
        blocked_seconds = self.worker.watchdog.blocked_seconds()
        if not self.worker.watchdog.is_current:
            return
        held_back = []
        while self.waiting and len(self._jobs) < self.options.concurrency:
            lease = self.waiting.popleft()
            if not (blocker := self.worker.blocker(lease)):
                self._start(lease, blocked_seconds)
            elif not blocker.is_closed:  # It ends or is abandoned within its time limits.
                held_back.append(lease)
            elif blocker.message.uuid == lease.message.uuid:
                lease.receiver.release(lease, "failed", "its previous handler is still running")
            else:
                lease.receiver.hand_back(lease, REQUEUE_DELAY_SECONDS)
        self.waiting.extendleft(reversed(held_back))

    def hand_back_waiting(self, keep: Lease | None = None) -> None:
        for lease in self.waiting:
            if lease is not keep:
                lease.receiver.hand_back(lease)
        self.waiting = deque(lease for lease in self.waiting if lease is keep)

    def _start(self, lease: Lease, blocked_seconds: float) -> None:
        limit = self.options.max_processing
        timer = self._loop.call_later(limit, self._time_out, lease, blocked_seconds)
        outcome = self.runner.start(lease)
        self._jobs[lease] = _Job(outcome, timer)
        self.worker.started(lease)
        outcome.add_done_callback(partial(self._on_done, lease))

    def _on_done(self, lease: Lease, outcome: Outcome) -> None:
        job = self._jobs.pop(lease)
        job.timer.cancel()
        self.worker.ended(lease)
        error = error_of(outcome)
        if not lease.is_closed:
            self._finish(lease, job, error)
        self.worker.dispatch()

    def _finish(self, lease: Lease, job: _Job, error: BaseException | None) -> None:
        """Settles a lease according to how its handler ended."""
        release = lease.receiver.release
        # `asyncio.run` cancels every task when it exits, including the handlers.
        is_torn_down = isinstance(error, asyncio.CancelledError) and self.stopping.done()
        if job.failure:
            release(lease, "failed", job.failure)
        elif error is None:
            lease.receiver.ack(lease)  # The broker may accept a late ack.
        elif isinstance(error, Reject):
            release(lease, "poison", to_text(error.reason))
        elif isinstance(error, Retry):
            release(lease, "failed", describe_failure(error), error.delay)
        elif isinstance(error, Postpone):
            release(lease, "requeue", delay=error.delay)
        elif job.is_cancelled or is_torn_down:
            lease.receiver.hand_back(lease)
        else:
            release(lease, "failed", describe_failure(error))
            self.report(error, lease.message)

    def lose(self, lease: Lease, reason: str) -> None:
        if lease.is_lost or lease.is_closed:
            return
        lease.is_lost = True
        if lease in self._jobs:
            # The handler keeps its time limit, because an outage is not its fault.
            self._cancel(lease)
        else:
            self.waiting.remove(lease)
            lease.receiver.hand_back(lease)
        self.report_lost(lease, reason)

    def _time_out(self, lease: Lease, blocked_before: float) -> None:
        job = self._jobs[lease]
        limit = self.options.max_processing
        if (blocked := self.worker.watchdog.blocked_seconds() - blocked_before) > 0:
            # The time is made up only once, because this handler may be the one that blocks.
            job.timer = self._loop.call_later(min(blocked, limit), self._time_out, lease, math.inf)
        elif not job.outcome.done():
            # The lease is kept until the handler stops, so that no other worker overlaps with it.
            job.failure = f"the handler exceeded max_processing ({limit:g} s)"
            # Even without a grace period, a handler needs a moment to react.
            job.timer = self._loop.call_later(max(self.options.grace, 1), self._give_up, lease)
            self._cancel(lease)
            self.runner.interrupt(job.outcome)
            self.report_lost(lease, job.failure)

    def _cancel(self, lease: Lease) -> None:
        self._jobs[lease].is_cancelled = True
        self.runner.notify(lease.message)

    def _give_up(self, lease: Lease) -> None:
        job = self._jobs[lease]
        if job.outcome.done():
            return
        job.is_stuck = True
        queue = source_name(lease.receiver.source)
        if not self._stuck:
            self._stuck = HandlerStuck(
                f"the handler of message {lease.message.uuid} in {queue} did not stop when it was "
                f"cancelled, because {job.failure}; restart the process, "
                "and make the handler check message.cancelled or use timeouts",
                code="handler-stuck",
            )
            self._stuck.queue = queue
            self._stuck.uuid = lease.message.uuid
        self._begin_shutdown()

    async def _hand_back_unstarted(self) -> None:
        # The polls must end first, or they would lease the released messages again.
        await asyncio.gather(*(receiver.stop_receiving() for receiver in self.receivers))
        self.hand_back_waiting()

    async def _wait_for_settlements(self, grace_ends_at: float) -> None:
        """Waits for the rest of the grace period, and gives each at least the time of any call."""
        settlements = [task for receiver in self.receivers for task in receiver.settlements]
        closed_at = max(receiver.closed_at for receiver in self.receivers)
        deadline = max(closed_at + self.worker.transport.timeout, now() + BACKOFF_MAX_SECONDS)

        await self._wait_within_grace(settlements, grace_ends_at - now())
        await wait_all(settlements, deadline - now())

    async def _wait_within_grace(
        self, futures: Iterable[asyncio.Future[Any]], seconds: float
    ) -> None:
        finished = asyncio.create_task(wait_all(futures, seconds))
        await asyncio.wait([finished, self._grace_over], return_when=asyncio.FIRST_COMPLETED)
        await cancel_all([finished])

    async def _drain_handlers(self) -> None:
        healthy = {lease: job.outcome for lease, job in self._jobs.items() if not job.is_stuck}
        await self._wait_within_grace(healthy.values(), self.options.grace)
        for lease, outcome in healthy.items():
            if not outcome.done():
                self._cancel(lease)
                self.runner.interrupt(outcome)
        await wait_all(healthy.values(), CANCEL_SECONDS)
        # The neighbors of a stuck job keep their time limits, so that they need not run twice.
        while self._stuck and not self._is_stop_requested:
            if not (due := [it.outcome for it in self._jobs.values() if it.timer.when() > now()]):
                break
            await asyncio.wait(due, timeout=1)

    def _abandon_handlers(self) -> None:
        """Leaves the remaining handlers running, and has their leases extended until they end."""
        kept = []
        for lease, job in self._jobs.items():
            if job.outcome.done():
                continue

            job.timer.cancel()
            self.has_abandoned_handlers = True
            force = self.options.standalone or self._stuck is not None
            ending = self.runner.abandon(job.outcome, force=force)
            if job.is_stuck or lease.is_lost:
                lease.receiver.release(lease, "failed", job.failure)
            else:
                kept.append(self._keep(lease, job, ending))

        keep_leased(kept, self.worker.transport)
        if kept:
            logger.warning(
                "%d handler(s) did not stop at shutdown; if the process exits before they end, "
                "their messages are delivered again without a failure",
                len(kept),
            )

    def _keep(self, lease: Lease, job: _Job, ending: Ending) -> AbandonedJob:
        receiver = lease.receiver
        length = STANDALONE_LEASE_SECONDS if self.options.standalone else HOSTED_LEASE_SECONDS

        # The process may exit as soon as `consume` returns, so the broker has to know by then.
        receiver.hand_back(lease, length)

        remaining = job.timer.when() - now() + (0 if job.failure else self.options.grace)
        deadline = time.monotonic() + remaining
        uuid = lease.message.uuid
        return AbandonedJob(
            receiver.path, lease.receipt, uuid, length, ending, deadline, job.failure
        )

    def report(self, error: BaseException, message: BaseMessage[Any] | None = None) -> None:
        report(self.options.on_error, error, message)

    def report_lost(self, lease: Lease, reason: str) -> None:
        self.report(LeaseLost(reason, code="lease-lost"), lease.message)
