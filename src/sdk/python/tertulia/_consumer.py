"""Polls for messages, runs their handlers, keeps their leases alive and settles them.

Each batch of acknowledgments is sent in a poll that does not wait, and that asks for as many
messages as it acknowledges. A long poll fills the capacity that these polls leave free.

Everything here runs on one event loop. A `Runner` decides where the handlers run.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import math
import random
import secrets
from collections import deque
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

from ._batcher import Attempt, Item
from ._errors import LeaseLost, OutcomeUnknown, Reject, Retry, TertuliaError
from ._message import BaseMessage
from ._settler import POLL_MESSAGES_MAX, Settler
from ._tasks import cancel_all, now, spawn, wait_all
from ._transport import ATTEMPT_SECONDS, Failover, Request, Response, Transport

POLL_SECONDS = 20
# How long a shutdown tries to find out what an aborted poll has leased.
RECOVERY_SECONDS = 10
# How long a shutdown waits for cancelled handlers to stop.
CANCEL_SECONDS = 2
EXPIRED = "its lease expired; increase the queue's lease_seconds"

logger = logging.getLogger("tertulia")

# Takes an error and the message that it concerns, which is None for a failed poll.
ErrorCallback = Callable[[BaseException, Any], object]
# Resolves to the exception that a handler raised, or to None if it returned.
Outcome = asyncio.Future[BaseException | None]


class Runner(Protocol):
    def message(self, fields: dict[str, Any]) -> BaseMessage[Any]: ...

    def start(self, message: Any) -> Outcome: ...

    def interrupt(self, outcome: Outcome) -> None:
        """Interrupts a running handler, if that is possible."""


@dataclass(frozen=True)
class Options:
    concurrency: int
    prefetch: int
    max_processing: float
    grace: float
    on_error: ErrorCallback | None

    def __post_init__(self) -> None:
        if not (self.concurrency >= 1 and self.max_processing > 0):
            raise ValueError("concurrency and max_processing must be positive")
        if not (self.prefetch >= 0 and self.grace >= 0):
            raise ValueError("prefetch and grace must not be negative")
        if inspect.iscoroutinefunction(self.on_error):
            raise TypeError("on_error must be a plain function, not a coroutine function")


def report(
    on_error: ErrorCallback | None, error: BaseException, message: BaseMessage[Any] | None
) -> None:
    """Passes an error to the application's callback, or logs it if there is none."""
    if on_error is None:
        subject = f"message {message.id}: " if message else ""
        if isinstance(error, TertuliaError):
            logger.warning("%s%s", subject, error)
        else:
            logger.error("%sthe handler failed", subject, exc_info=error)
        return
    try:
        on_error(error, message)
    except Exception:
        logger.exception("on_error raised an exception")


@dataclass(eq=False, repr=False)
class _Lease:
    message: BaseMessage[Any]
    receipt: str
    expiry: float
    # Extends the lease until it is cancelled. It is only a timer until the first extension is due,
    # because most leases end before that, and a task costs more.
    keeper: asyncio.TimerHandle | asyncio.Task[None] = field(init=False)
    is_lost: bool = False
    # Whether the lease has been settled or abandoned, so that nothing more may be sent for it.
    is_closed: bool = False


@dataclass(eq=False, repr=False)
class _Poll:
    """Keeps its key and size across retries, so that any node returns the same messages."""

    size: int
    # The results of the acknowledgments that its first attempt carries.
    acks: tuple[asyncio.Future[Any], ...] = ()
    key: str = field(default_factory=lambda: secrets.token_hex(16))


class Consumer:
    def __init__(self, transport: Transport, path: str, runner: Runner, options: Options) -> None:
        self._transport = transport
        self._path = path
        self._runner = runner
        self._options = options
        self._settler = Settler(transport, path, self._send_acks)
        # A lease counts against the capacity while it is unsettled or its handler is running.
        self._unsettled: set[_Lease] = set()
        self._running: dict[_Lease, Outcome] = {}
        self._prefetched: deque[_Lease] = deque()
        self._capacity_freed = asyncio.Event()
        self._keepers: set[asyncio.Task[Any]] = set()
        self._settlements: set[asyncio.Task[Any]] = set()
        # The polls that may have leased messages and have no response yet.
        self._open_polls: set[_Poll] = set()
        # The first attempts of polls with acknowledgments, and the retries of those that failed.
        self._ack_polls: set[asyncio.Task[Any]] = set()
        self._recoveries: set[asyncio.Task[Any]] = set()
        self._lease_seconds = 1
        loop = asyncio.get_running_loop()
        self._stopping: asyncio.Future[None] = loop.create_future()
        self._grace_over: asyncio.Future[None] = loop.create_future()
        self._signals = 0

    def stop(self, *, skip_grace: bool = False) -> None:
        if not self._stopping.done():
            self._stopping.set_result(None)
        if skip_grace and not self._grace_over.done():
            self._grace_over.set_result(None)

    def signal(self) -> None:
        """Stops the consumer. The second call skips the grace period."""
        self._signals += 1
        self.stop(skip_grace=self._signals > 1)

    async def run(self) -> None:
        """Consumes until `stop` or a permanent error, then shuts down."""
        poller = asyncio.create_task(self._poll_forever())
        try:
            await asyncio.wait([poller, self._stopping], return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            self.stop(skip_grace=True)
            raise
        finally:
            self.stop()
            try:
                await cancel_all([poller, *self._recoveries])
                await asyncio.gather(self._requeue_unstarted(), self._drain_handlers())
                await wait_all(self._settlements)
            finally:
                for lease in self._unsettled:
                    lease.keeper.cancel()
                await cancel_all(self._ack_polls | self._keepers | self._settlements)
                await self._settler.close()
        if not poller.cancelled():
            poller.result()

    async def _poll_forever(self) -> None:
        while not self._stopping.done():
            size = min(self._free_capacity(), POLL_MESSAGES_MAX)
            if size <= 0:
                self._capacity_freed.clear()
                await self._capacity_freed.wait()
                continue
            started = now()
            if not await self._poll(_Poll(size), POLL_SECONDS) and now() - started < 1:
                # A node that is shutting down ends long polls immediately.
                await asyncio.sleep(random.uniform(0.1, 0.2))

    def _free_capacity(self) -> int:
        # If an acknowledgment ends before its poll does, the poll may still bring a message for it.
        reserved = sum(ack.done() for poll in self._open_polls for ack in poll.acks)
        used = len(self._unsettled | self._running.keys()) + reserved
        return self._options.concurrency + self._options.prefetch - used

    async def _poll(self, poll: _Poll, wait_seconds: int) -> bool:
        """Retries one poll until it succeeds, and returns whether it got any messages."""
        request = self._poll_request(poll, wait_seconds)
        failover = Failover(self._transport)
        is_replay = poll in self._open_polls
        while True:
            try:
                response = await failover.attempt(request, ATTEMPT_SECONDS + wait_seconds)
            except TertuliaError as error:
                is_replay |= isinstance(error, OutcomeUnknown)
                if not (is_replay and error.retryable):
                    self._end_poll(poll)
                if not error.retryable:
                    raise
                self._report(error)
                await failover.back_off(error, math.inf)
            else:
                self._accept(poll, response.entries, is_replay)
                return bool(response.entries)

    async def _send_acks(self, acks: list[Item], request: Request, attempt: Attempt) -> Response:
        """Only the first attempt is a poll, so that a failing poll cannot hold up its acks."""
        if acks[0].last_error is None:
            response = await spawn(self._ack_polls, self._poll_with_acks(acks, request, attempt))
            if response:
                return response
        return await attempt(request)

    async def _poll_with_acks(
        self, acks: list[Item], settlements: Request, attempt: Attempt
    ) -> Response | None:
        """Returns the results of `settlements`, or None if it must be sent by itself."""
        if self._stopping.done():
            return None
        poll = _Poll(len(acks), tuple(ack.result for ack in acks))
        try:
            response = await attempt(self._poll_request(poll, 0, settlements))
        except TertuliaError as error:
            if not isinstance(error, OutcomeUnknown):
                self._end_poll(poll)
            elif not self._stopping.done():
                spawn(self._recoveries, self._recover(poll))
            if error.retryable:
                raise
            return None
        self._accept(poll, response.entries, is_replay=False)
        settled = response.body.get("settlements")
        return replace(response, entries=settled["results"]) if settled else None

    async def _recover(self, poll: _Poll) -> None:
        """Gets the messages of a poll whose response was lost, once there is room for them."""
        await wait_all(poll.acks)
        try:
            await self._poll(poll, wait_seconds=0)
        except TertuliaError as error:  # If it persists, the next long poll raises it.
            self._report(error)

    def _poll_request(
        self, poll: _Poll, wait_seconds: int, settlements: Request | None = None
    ) -> Request:
        def on_write() -> None:
            if settlements:
                settlements.on_write()
            self._open_polls.add(poll)

        rest = b',"settlements":' + settlements.body if settlements else b""
        body = b'{"max_messages":%d,"wait_seconds":%d%b}' % (poll.size, wait_seconds, rest)
        headers = {"Idempotency-Key": poll.key}
        return Request("POST", f"{self._path}/leases", body, headers, "messages", on_write)

    def _end_poll(self, poll: _Poll) -> None:
        self._open_polls.discard(poll)
        self._capacity_freed.set()

    def _accept(self, poll: _Poll, entries: list[dict[str, Any]], is_replay: bool) -> None:
        self._end_poll(poll)
        for fields in entries:
            remaining = fields["lease_remaining_ms"] / 1000
            # A replayed lease is already partly used, so it understates the queue's setting.
            self._lease_seconds = max(math.ceil(remaining), self._lease_seconds if is_replay else 1)
            lease = _Lease(self._runner.message(fields), fields["receipt"], now() + remaining)
            self._schedule_keeper(lease, self._lease_seconds)
            self._unsettled.add(lease)
            self._prefetched.append(lease)
        self._start_handlers()

    def _schedule_keeper(self, lease: _Lease, seconds: int) -> None:
        def start() -> None:
            lease.keeper = spawn(self._keepers, self._keep(lease, seconds))

        lease.keeper = asyncio.get_running_loop().call_at(lease.expiry - seconds * 2 / 3, start)

    async def _keep(self, lease: _Lease, seconds: int) -> None:
        """Extends a lease each time a third of it has passed."""
        while (remaining := lease.expiry - now()) > 0:
            await asyncio.sleep(remaining - seconds * 2 / 3)
            try:
                remaining = await self._settler.extend(lease.receipt, seconds, lease.expiry)
                lease.expiry = now() + remaining
            except TertuliaError as error:
                if error.code != "lease-lost":  # The lease is still valid until it expires.
                    await asyncio.sleep(lease.expiry - now())
                self._lose(lease, f"its lease could not be extended ({error.code})")
                return
        self._lose(lease, EXPIRED)

    def _lose(self, lease: _Lease, reason: str) -> None:
        lease.is_lost = True
        lease.message.cancelled.set()
        self._report_lost(lease, reason)
        if lease not in self._running:
            self._prefetched.remove(lease)
            self._close(lease)

    def _start_handlers(self) -> None:
        while self._prefetched and len(self._running) < self._options.concurrency:
            if self._stopping.done():
                return
            if self._prefetched[0].expiry > now():
                self._start_handler(self._prefetched.popleft())
            else:  # The event loop was blocked, so the keeper has not noticed yet.
                self._lose(self._prefetched[0], EXPIRED)

    def _start_handler(self, lease: _Lease) -> None:
        def on_done(outcome: Outcome) -> None:
            timer.cancel()
            del self._running[lease]
            self._capacity_freed.set()
            self._start_handlers()
            self._finish(
                lease, asyncio.CancelledError() if outcome.cancelled() else outcome.result()
            )

        outcome = self._running[lease] = self._runner.start(lease.message)
        timer = outcome.get_loop().call_later(self._options.max_processing, self._time_out, lease)
        outcome.add_done_callback(on_done)

    def _finish(self, lease: _Lease, error: BaseException | None) -> None:
        """Settles a lease according to how its handler ended."""
        receipt, release = lease.receipt, self._settler.release
        # `asyncio.run` cancels every task when it exits, including the handlers.
        is_torn_down = isinstance(error, asyncio.CancelledError) and self._stopping.done()
        if lease.is_closed:
            return
        if error is None:
            self._close(lease, self._settler.ack(receipt))  # The broker may accept a late ack.
        elif lease.is_lost:
            self._close(lease)
        elif isinstance(error, Reject):
            self._close(lease, release(receipt, "poison", _describe(error.reason)))
        elif isinstance(error, Retry):
            self._close(lease, release(receipt, "failed", f"Retry: {error}", error.delay))
        elif lease.message.cancelled.is_set() or is_torn_down:
            self._close(lease, release(receipt, "requeue"))
        else:
            reason = f"{type(error).__name__}: {_describe(error)}"
            self._close(lease, release(receipt, "failed", reason))
            self._report(error, lease.message)

    def _time_out(self, lease: _Lease) -> None:
        if self._running[lease].done():
            return
        self._cancel_handler(lease)
        if not lease.is_lost and not lease.is_closed:
            reason = f"the handler exceeded max_processing ({self._options.max_processing:g} s)"
            self._close(lease, self._settler.release(lease.receipt, "failed", reason))
            self._report_lost(lease, reason)

    def _cancel_handler(self, lease: _Lease) -> None:
        lease.message.cancelled.set()
        self._runner.interrupt(self._running[lease])

    def _close(self, lease: _Lease, settlement: Coroutine[Any, Any, None] | None = None) -> None:
        """Stops extending a lease, and frees its capacity once `settlement` has ended."""
        lease.is_closed = True
        lease.keeper.cancel()
        spawn(self._settlements, self._settle(lease, settlement))

    async def _settle(self, lease: _Lease, settlement: Coroutine[Any, Any, None] | None) -> None:
        try:
            if settlement:
                await settlement
        except TertuliaError as error:
            if error.code != "lease-lost":
                self._report(error, lease.message)
            elif not lease.is_lost:
                self._report_lost(lease, "its lease ended before it was settled")
        finally:
            self._unsettled.discard(lease)
            self._capacity_freed.set()

    async def _repeat_at_shutdown(self, poll: _Poll) -> None:
        request = self._poll_request(poll, wait_seconds=0)
        try:
            timeout = min(self._transport.timeout, RECOVERY_SECONDS)
            response = await self._transport.call(request, timeout, RECOVERY_SECONDS / 2)
            self._accept(poll, response.entries, is_replay=True)
        except TertuliaError as error:
            self._report(error)

    async def _requeue_unstarted(self) -> None:
        # The polls must end first, or they would lease the released messages again.
        await wait_all(self._ack_polls)
        await asyncio.gather(*map(self._repeat_at_shutdown, self._open_polls))
        while self._prefetched:
            lease = self._prefetched.popleft()
            self._close(lease, self._settler.release(lease.receipt, "requeue"))

    async def _drain_handlers(self) -> None:
        finished = asyncio.create_task(wait_all(self._running.values(), self._options.grace))
        await asyncio.wait([finished, self._grace_over], return_when=asyncio.FIRST_COMPLETED)
        await cancel_all([finished])
        for lease, outcome in self._running.items():
            if not outcome.done():
                self._cancel_handler(lease)
        await wait_all(self._running.values(), CANCEL_SECONDS)
        for lease, outcome in list(self._running.items()):
            # A handler that is still running may yet have effects, so its lease is left to expire.
            if outcome.cancel() and not lease.is_closed:
                self._close(lease)
                self._report_lost(lease, "its handler was still running at shutdown")
        await asyncio.sleep(0)  # Runs the callbacks of the handlers that have just ended.

    def _report(self, error: BaseException, message: BaseMessage[Any] | None = None) -> None:
        report(self._options.on_error, error, message)

    def _report_lost(self, lease: _Lease, reason: str) -> None:
        detail = f"the message may be delivered again, because {reason}"
        self._report(LeaseLost(detail, code="lease-lost"), lease.message)


def _describe(value: object) -> str:
    try:
        return str(value)
    except Exception:  # A broken `__str__` must not leave the message unsettled.
        return "(no description)"
