"""Polls one queue or subscription for messages, and settles their leases.

Each batch of acknowledgments is sent in a poll that does not wait, and that asks for messages to
fill the slots that they free. The `Poller` starts the polls for any capacity that is left.
"""

from __future__ import annotations

import asyncio
import math
import random
import secrets
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from ._batcher import Attempt, Item
from ._errors import OutcomeUnknown, TertuliaError
from ._message import BaseMessage
from ._settlements import ACK, Settlement
from ._settler import POLL_MESSAGES_MAX, RETRY_ROUND_SECONDS, Settler
from ._tasks import cancel_all, now, spawn, wait_all
from ._transport import ATTEMPT_SECONDS, Failover, Request, Response, Source, source_path

if TYPE_CHECKING:
    from ._consumer import Consumer

# How long a shutdown tries to find out what an aborted poll has leased.
RECOVERY_SECONDS = 10
# How long polls must have found nothing after a rate limit has allowed the next delivery.
RATE_LIMIT_MARGIN_SECONDS = 1

# The broker does not say which of these has happened.
LEASE_ENDED = "the message has been cancelled or released, or its lease has expired"


@dataclass(eq=False, repr=False, slots=True)
class Lease:
    receiver: Receiver
    message: BaseMessage[Any]
    receipt: str
    poll_key: str
    received_at: float = field(default_factory=now)
    is_started: bool = False
    is_lost: bool = False
    # Whether the lease has been settled or abandoned, so that nothing more may be sent for it.
    is_closed: bool = False
    # Whether the watchdog must leave the lease alone, or its expiry would count a failure again.
    is_returned: bool = False
    # The first lease of an incomplete batch also holds the batch's other slots until it is settled.
    # Its acknowledgment can then ask for a full batch, which no later poll of an ordered group can.
    unfilled_slots: int = 0

    @property
    def ordered_group(self) -> str | None:
        """The message's group, if the source delivers it in order."""
        return self.message._ordered_group

    def is_ordered_with(self, other: Lease) -> bool:
        """Returns whether one poll has leased both, as consecutive messages of an ordered group."""
        is_same_group = self.ordered_group is not None and self.ordered_group == other.ordered_group
        return is_same_group and self.poll_key == other.poll_key


@dataclass(eq=False, repr=False)
class _Poll:
    """Keeps its key and size across retries, so that any node returns the same messages."""

    size: int
    # The results of the acknowledgments that its first attempt carries.
    acks: tuple[asyncio.Future[Any], ...] = ()
    key: str = field(default_factory=lambda: secrets.token_hex(16))
    # When the last attempt was written.
    written_at: float = math.inf
    # The watchdog's count when the last attempt was written.
    blocked_seconds: float = 0
    # Whether the watchdog has made an attempt since then.
    is_repeated: bool = False

    def refills(self) -> int:
        """Returns how many messages it may still bring for acknowledgments that have ended."""
        ended = sum(ack.done() for ack in self.acks)
        return self.size if 0 < ended == len(self.acks) else min(ended, self.size)


def _is_drained(view: Any, quiet_seconds: float) -> bool:
    """Returns whether a source is empty, given that polls have brought nothing for this long."""
    stats = view.get("stats")
    config = view["config"]
    if stats is None:
        # The consumer has lost its permission to subscribe, so messages may be waiting.
        return False
    if stats["ready"] or not stats["dead"]:
        return not stats["ready"]

    # In a dead-letter queue, receivable messages count as dead too, so only a poll can find them.
    # It does unless the queue is paused, or the rate limit has not allowed a delivery yet.
    limit = config.get("rate_limit_messages")
    interval = config["rate_limit_seconds"] / limit if limit else 0
    return not config.get("paused") and quiet_seconds > interval + RATE_LIMIT_MARGIN_SECONDS


class Receiver:
    def __init__(
        self, consumer: Consumer, source: Source, handler: Callable[[Any], object]
    ) -> None:
        self.consumer = consumer
        self.source = source
        self.handler = handler
        self.path = source_path(source)
        self._worker = consumer.worker
        self._transport = consumer.worker.transport
        self._settler = Settler(self._transport, self.path, self._send_acks)
        # The unsettled leases, by receipt.
        self.leases: dict[str, Lease] = {}
        # The polls that may have leased messages and have no response yet, by key.
        self.open_polls: dict[str, _Poll] = {}
        self.settlements: set[asyncio.Task[Any]] = set()
        # The first attempts of polls with acknowledgments, and all other polls.
        self._ack_polls: set[asyncio.Task[Any]] = set()
        self._polls: set[asyncio.Task[Any]] = set()
        self._lease_seconds = 1
        # The ids of the messages whose jobs have succeeded, until they are acknowledged.
        self._finished: set[str] = set()
        self._ack_retried_at = -math.inf
        # Set while the other workers get time to acknowledge their own jobs after an outage.
        self._retry_round: asyncio.TimerHandle | None = None
        self._acks_changed = asyncio.Event()
        # When the latest settlement began.
        self.closed_at = -math.inf

        # Whether a poll from `start_poll` is in progress, and the slots that it is sure to have.
        self._is_polling = False
        self.reserved_slots = 0
        # When the last poll ended, and whether it got all that it asked for.
        self.polled_at = -math.inf
        self.has_backlog = True
        # Whether `until_empty` has found nothing left to do here.
        self.is_empty = False
        self._received_at = now()
        # The error that has ended polling for good.
        self.error: Exception | None = None

    def register(self) -> None:
        """Tells a new watchdog about this receiver, and has it extend any leases at once."""
        watchdog = self._worker.watchdog
        options = self.consumer.options
        terms = (options.max_processing, options.kill_after, options.liveness_file)
        watchdog.add_source(id(self), self.path, *terms)
        remaining = self._lease_seconds * 2 / 3
        held = [lease for lease in self.leases.values() if not lease.is_returned]
        if leases := [(lease.receipt, lease.message.uuid, remaining) for lease in held]:
            watchdog.tell("hold", id(self), self._lease_seconds, leases)

    def is_receiving(self) -> bool:
        return bool(self._polls or self._ack_polls)

    def _is_paused(self) -> bool:
        return self.consumer.stopping.done() or self._worker.suspect is not None

    def _spawn_poll(self, tasks: set[asyncio.Task[Any]], poll: Any) -> asyncio.Task[Any]:
        task = spawn(tasks, poll)
        task.add_done_callback(lambda _: self._worker.isolate())
        return task

    def slots(self) -> int:
        """Returns how much of the consumer's capacity this source takes up."""
        if self._settler.are_acks_failing():
            # This source is not polled meanwhile, so its finished jobs need not block the others.
            return sum(1 + it.unfilled_slots for it in self.leases.values() if not it.is_closed)

        unfilled = sum(lease.unfilled_slots for lease in self._incomplete_batches())
        refills = sum(poll.refills() for poll in self.open_polls.values())
        return len(self.leases) + unfilled + refills + self.reserved_slots

    def _incomplete_batches(self) -> list[Lease]:
        """Returns the first lease of each incomplete batch that runs or is being settled."""
        if self.consumer.options.batch_size == 1:
            return []
        return [lease for lease in self.leases.values() if lease.unfilled_slots]

    def long_poll_size_min(self) -> int:
        """Returns a whole batch if the leases are all of one ordered group, and otherwise one.

        The poll may outlast them and get the group's next messages, to which no other can add.
        """
        groups = (lease.ordered_group for lease in self.leases.values())
        first = next(groups, None)
        is_one_group = first is not None and all(group == first for group in groups)
        return self.consumer.options.batch_size if is_one_group else 1

    def can_poll(self) -> bool:
        return not (self._is_polling or self._is_paused() or self._are_acks_overdue())

    def start_poll(self, size: int, wait_seconds: int) -> None:
        """Starts a poll. One that does not wait reserves its slots."""
        poll = _Poll(min(size, POLL_MESSAGES_MAX))
        self._is_polling = True
        self.reserved_slots = 0 if wait_seconds else poll.size
        self._spawn_poll(self._polls, self._run_poll(poll, wait_seconds))

    async def _run_poll(self, poll: _Poll, wait_seconds: int) -> None:
        consumer = self.consumer
        received_before = consumer.received_count
        was_idle = consumer.is_idle()

        try:
            if await self._poll(poll, wait_seconds) or not wait_seconds:
                return
            if now() - poll.written_at < 1:
                # A node that is shutting down ends long polls immediately.
                await asyncio.sleep(random.uniform(0.1, 0.2))
            elif consumer.options.until_empty and was_idle:
                is_empty = await self._has_no_ready_messages()
                self.is_empty = is_empty and consumer.received_count == received_before
        except Exception as error:
            self.error = error
        finally:
            self._is_polling = False
            self.reserved_slots = 0
            consumer.poller.wake()

    async def _has_no_ready_messages(self) -> bool:
        """Asks the broker, because a poll of a paused or rate-limited queue is empty too."""
        request = Request("GET", self.path, b"", {}, "stats")
        self.is_empty = False
        try:
            response = await self._transport.call(request, self._transport.timeout)
        except TertuliaError as error:
            if not error.retryable:
                raise
            self.consumer.report(error)
            return False

        return _is_drained(response.body, now() - self._received_at)

    async def _poll(self, poll: _Poll, wait_seconds: int) -> bool:
        """Retries one poll until it succeeds, and returns whether it got any messages."""
        failover = Failover(self._transport)
        is_replay = poll.key in self.open_polls
        while is_replay or not self._is_paused():
            await self._wait_for_overdue_acks()
            request = self._poll_request(poll, 0 if self._is_paused() else wait_seconds)
            try:
                response = await failover.attempt(request, ATTEMPT_SECONDS + wait_seconds)
            except TertuliaError as error:
                is_replay |= isinstance(error, OutcomeUnknown) or poll.is_repeated
                if not (is_replay and error.retryable):
                    self._end_poll(poll)
                if not error.retryable:
                    raise
                self._give_way()
                await failover.back_off(error, math.inf, self.consumer.report)
            else:
                if not self._is_stale(poll, response):
                    self._accept(poll, response.entries, is_replay)
                    return bool(response.entries)
                is_replay = True
        return False

    def _are_acks_overdue(self) -> bool:
        """After an outage, a poll would lease the finished jobs whose leases have expired."""
        return self._settler.are_acks_failing() or self._retry_round is not None

    async def _wait_for_overdue_acks(self) -> None:
        while self._are_acks_overdue():
            self._give_way()
            self._acks_changed.clear()
            await self._acks_changed.wait()

    def _start_retry_round(self) -> None:
        """Holds back polls until the other workers have retried their acknowledgments too."""
        if self._retry_round:
            self._retry_round.cancel()

        loop = asyncio.get_running_loop()
        self._retry_round = loop.call_later(RETRY_ROUND_SECONDS, self._end_retry_round)

    def _end_retry_round(self) -> None:
        self._retry_round = None
        self._acks_changed.set()
        self.consumer.poller.wake()

    def _give_way(self) -> None:
        """A source that cannot be polled must neither hold up the others nor count as empty."""
        self.reserved_slots = 0
        self.has_backlog = False
        self.is_empty = False
        self.consumer.poller.wake()

    def _is_stale(self, poll: _Poll, response: Response) -> bool:
        """Returns whether a blocked interpreter may have left the response unread for too long."""
        blocked_ms = 1000 * (self._worker.watchdog.blocked_seconds() - poll.blocked_seconds)
        return poll.is_repeated or any(
            blocked_ms > fields["lease_remaining_ms"] / 3 for fields in response.entries[:1]
        )

    async def _send_acks(self, acks: list[Item], request: Request, attempt: Attempt) -> Response:
        """Only the first attempt is a poll, so that a failing poll cannot hold up its acks."""
        if self._settler.are_acks_failing():
            self._give_way()

        response: Response | None = None
        if acks[0].last_error is None:
            poll = self._poll_with_acks(acks, request, attempt)
            response = await self._spawn_poll(self._ack_polls, poll)
        else:
            self._ack_retried_at = now()

        return response or await attempt(request)

    async def _poll_with_acks(
        self, acks: list[Item], settlements: Request, attempt: Attempt
    ) -> Response | None:
        """Returns the results of `settlements`, or None if it must be sent by itself."""
        if self._is_paused() or self._are_acks_overdue():
            return None

        unfilled = sum(
            lease.unfilled_slots
            for lease in self._incomplete_batches()
            if self._settler.is_ack_among(lease.receipt, acks)
        )
        if not (size := self.consumer.poller.slots_to_refill(self, len(acks), unfilled)):
            return None

        poll = _Poll(min(size, POLL_MESSAGES_MAX), tuple(ack.result for ack in acks))
        try:
            response = await attempt(self._poll_request(poll, 0, settlements))
        except TertuliaError as error:
            if isinstance(error, OutcomeUnknown) or poll.is_repeated:
                self._spawn_poll(self._polls, self._recover(poll))
            else:
                self._end_poll(poll)
            if error.retryable:
                raise
            return None
        if self._is_stale(poll, response):
            self._spawn_poll(self._polls, self._recover(poll))
        else:
            self._accept(poll, response.entries, is_replay=False)
        settled = response.body.get("settlements")
        return replace(response, entries=settled["results"]) if settled else None

    async def _recover(self, poll: _Poll) -> None:
        """Gets the messages of a poll whose response was lost, once there is capacity for them."""
        await wait_all(poll.acks)
        try:
            await self._poll(poll, wait_seconds=0)
        except TertuliaError as error:  # If it persists, the next long poll raises it.
            self.consumer.report(error)

    def _poll_request(
        self, poll: _Poll, wait_seconds: int, settlements: Request | None = None
    ) -> Request:
        def on_write() -> None:
            if settlements:
                settlements.on_write()
            watchdog = self._worker.watchdog
            watchdog.tell("poll", poll.key, id(self), poll.size, wait_seconds)
            watchdog.flush()
            poll.blocked_seconds = watchdog.blocked_seconds()
            poll.is_repeated = False
            poll.written_at = now()
            self.open_polls[poll.key] = poll

        rest = b""
        if (batch_size := self.consumer.options.batch_size) > 1:
            rest += b',"max_per_group":%d' % min(batch_size, POLL_MESSAGES_MAX)
        if settlements:
            rest += b',"settlements":' + settlements.body

        body = b'{"max_messages":%d,"wait_seconds":%d%b}' % (poll.size, wait_seconds, rest)
        headers = {"Idempotency-Key": poll.key}
        path = f"{self.path}/leases"
        return Request(
            "POST", path, body, headers, "messages", on_write, is_long_poll=wait_seconds > 0
        )

    def _end_poll(self, poll: _Poll) -> None:
        self.open_polls.pop(poll.key, None)
        self._worker.watchdog.tell("polled", poll.key)
        self.consumer.poller.wake()

    def _accept(self, poll: _Poll, entries: list[dict[str, Any]], is_replay: bool) -> None:
        self._end_poll(poll)
        watchdog = self._worker.watchdog
        if held := [(it["receipt"], it["uuid"], it["lease_remaining_ms"] / 1000) for it in entries]:
            self._received_at = now()
            # A replayed lease is already partly used, so it understates the queue's setting.
            least = self._lease_seconds if is_replay else 1
            self._lease_seconds = max(math.ceil(held[-1][2]), least)
            watchdog.tell("hold", id(self), self._lease_seconds, held)
        watchdog.flush()

        self.polled_at = now()
        self.has_backlog = len(entries) >= poll.size
        if not poll.acks:
            self.reserved_slots = 0

        self._admit([self._hold(fields, poll) for fields in entries])
        self._worker.dispatch()

    def _hold(self, fields: dict[str, Any], poll: _Poll) -> Lease:
        if not isinstance(self.source, str):
            fields.setdefault("topic", self.source[0])

        lease = Lease(self, self.consumer.runner.message(fields), fields["receipt"], poll.key)
        self.leases[lease.receipt] = lease
        return lease

    def _admit(self, leases: list[Lease]) -> None:
        """Passes on the leases of one poll, except those whose jobs must not run here."""
        if not leases:
            return
        self.consumer.count_delivery()
        free = self.consumer.free_capacity()
        late = _from_late_suspects(leases)

        for lease in leases:
            if lease.message.id in self._finished:
                # A poll that was already open has beaten the acknowledgment of this message.
                self.settle(lease, ACK)
            elif (free > 0 and lease not in late) or self._worker.is_running(lease):
                free -= 1
                self._worker.admit(lease)
            else:
                self.has_backlog = True
                self.return_message(lease)

    def return_message(self, lease: Lease, delay: int = 0) -> None:
        """Returns a message to its place in the queue after `delay` seconds, without a failure."""
        self.settle(lease, Settlement("return", delay=delay))

    def settle(self, lease: Lease, settlement: Settlement) -> None:
        """Settles a lease in the background. It keeps its slot until that has ended."""
        lease.is_closed = True
        lease.is_returned = settlement.action == "return"
        if settlement is ACK:
            self._finished.add(lease.message.id)

        self.closed_at = now()
        spawn(self.settlements, self._settle(lease, settlement))

    async def _settle(self, lease: Lease, settlement: Settlement) -> None:
        """Tries for as long as the consumer runs, because the broker accepts a late settlement."""
        started = now()
        try:
            if lease.is_returned:
                if lease.is_lost:  # Unlike a late result, this has nothing to tell the broker.
                    return
                await self._worker.watchdog.stop_extending(lease.receipt)
            while not await self._try_to_settle(lease, settlement):
                pass

            # If this lease has expired in an outage, so have those of the other workers.
            is_retried_ack = settlement is ACK and self._ack_retried_at >= started
            if is_retried_ack and now() - started > self._lease_seconds:
                self._start_retry_round()
        except asyncio.CancelledError:
            detail = "the message may be delivered again, because it was not settled by shutdown"
            self.consumer.report_lost(lease, detail)
            raise
        finally:
            self.leases.pop(lease.receipt, None)
            self._finished.discard(lease.message.id)
            self._worker.watchdog.dropped.append(lease.receipt)
            self._acks_changed.set()
            self.consumer.poller.wake()
            self._worker.isolate()

    async def _try_to_settle(self, lease: Lease, settlement: Settlement) -> bool:
        """Retries for the client's timeout, and returns whether the result is final."""
        try:
            await self._settler.settle(lease.receipt, settlement)
        except TertuliaError as error:
            if error.code != "lease-lost":
                self.consumer.report(error, lease.message)
            elif not lease.is_lost:
                self.consumer.report_lost(lease, LEASE_ENDED)
            return not error.retryable
        return True

    async def stop_receiving(self) -> None:
        """Aborts the polls, and finds out what they have leased."""
        await cancel_all(self._polls)
        await wait_all(self._ack_polls)
        await cancel_all(self._polls)
        polls = map(self._repeat_at_shutdown, self.open_polls.values())
        await wait_all([self._spawn_poll(self._polls, poll) for poll in polls])

    async def _repeat_at_shutdown(self, poll: _Poll) -> None:
        request = self._poll_request(poll, wait_seconds=0)
        try:
            timeout = min(self._transport.timeout, RECOVERY_SECONDS)
            response = await self._transport.call(request, timeout, RECOVERY_SECONDS / 2)
            self._accept(poll, response.entries, is_replay=True)
        except TertuliaError as error:
            self.consumer.report(error)

    async def shut_down(self) -> None:
        await cancel_all(self._polls | self._ack_polls | self.settlements)
        await self._settler.close()
        if self._retry_round:
            self._retry_round.cancel()


def _from_late_suspects(leases: list[Lease]) -> set[Lease]:
    """Returns the rest of each ordered group, from a suspect that is not the group's first message.

    Such a suspect cannot run alone without overtaking its predecessors, so they go first.
    """
    is_cut: dict[str, bool] = {}
    late = set()
    for lease in leases:
        if (group := lease.ordered_group) is not None:
            is_cut[group] = group in is_cut and (is_cut[group] or lease.message.suspect)
            if is_cut[group]:
                late.add(lease)
    return late
