"""What the consumers of one client share: the watchdog, and the rules for which jobs may overlap.

A suspect is a message that may have crashed its last worker. It runs alone, so that another crash
counts against no other message.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ._errors import logger
from ._process import exit_if_blocked
from ._receiver import LEASE_ENDED, Lease, Receiver
from ._tasks import now
from ._transport import Transport, source_name
from ._watchdog import Watchdog

if TYPE_CHECKING:
    from ._consumer import Consumer

POLL_SECONDS = 20
# A suspect waits for the open polls to end, because a proxy may keep an aborted poll running.
# Polls are therefore short while suspects are likely: right after another one.
SHORT_POLL_SECONDS = 2
SHORT_POLL_PERIOD_SECONDS = 60


class Worker:
    # Exists while there are consumers.
    watchdog: Watchdog

    def __init__(self, transport: Transport) -> None:
        self.transport = transport
        self.suspect: Lease | None = None
        # The running handlers by path and uuid, including those that outlived their consumers.
        self._running: dict[tuple[str, str], Lease] = {}
        # The same by path and ordered group.
        self._groups: dict[tuple[str, str | None], Lease] = {}
        self._consumers: list[Consumer] = []
        self._short_polls_until = 0.0

    def _receivers(self) -> list[Receiver]:
        return [receiver for consumer in self._consumers for receiver in consumer.receivers]

    def join(self, consumer: Consumer) -> None:
        if not self._consumers:
            self.watchdog = Watchdog(self.transport, self._register, self._on_event)
        self._consumers.append(consumer)
        for receiver in consumer.receivers:
            receiver.register()

    async def leave(self, consumer: Consumer) -> None:
        self._consumers.remove(consumer)
        exit_if_blocked(None)
        for receiver in consumer.receivers:
            self.watchdog.remove_source(id(receiver))
            receiver.leases.clear()
        self.isolate()
        if not self._consumers:
            await self.watchdog.close()

    def poll_seconds(self) -> int:
        return SHORT_POLL_SECONDS if now() < self._short_polls_until else POLL_SECONDS

    def _register(self) -> None:
        for receiver in self._receivers():
            receiver.register()

    def _on_event(self, event: str, key: str = "", cause: str = "") -> None:
        if event == "synced":
            self.dispatch()
        elif event == "ping":
            exit_if_blocked(max((it.options.kill_after for it in self._consumers), default=None))
        for receiver in self._receivers():
            if event == "repeated" and (poll := receiver.open_polls.get(key)):
                poll.is_repeated = True
            elif event == "lost" and (lease := receiver.leases.get(key)):
                expired = f"the lease has expired, because it could not be extended ({cause})"
                receiver.consumer.lose(lease, LEASE_ENDED if cause == "lease-lost" else expired)

    def admit(self, lease: Lease) -> None:
        consumer = lease.receiver.consumer
        earlier = self._running.get((lease.receiver.path, lease.message.uuid))
        if earlier is None and lease.message.receive_count > 1:
            earlier = consumer.waiting_copy(lease)
        if earlier and earlier.message.id == lease.message.id:
            earlier.receiver.consumer.lose(earlier, "the message has been delivered again")

        consumer.waiting.append(lease)
        if lease.message.suspect and not self.suspect:
            self._begin_isolation(lease)

    def is_running(self, lease: Lease) -> bool:
        """Returns whether the lease's consumer is running an earlier delivery of its message.

        The new delivery must then be kept, or another worker would run the job at the same time.
        """
        earlier = self._running.get((lease.receiver.path, lease.message.uuid))
        return earlier is not None and earlier.receiver is lease.receiver and not earlier.is_closed

    def blocker(self, lease: Lease) -> Lease | None:
        """Returns a running copy of the message, or a running predecessor in its ordered group."""
        path = lease.receiver.path
        copy = self._running.get((path, lease.message.uuid))
        return copy or self._groups.get((path, lease.ordered_group))

    def started(self, lease: Lease) -> None:
        self._running[lease.receiver.path, lease.message.uuid] = lease
        if lease.ordered_group is not None:
            self._groups[lease.receiver.path, lease.ordered_group] = lease

    def ended(self, lease: Lease) -> None:
        self._running.pop((lease.receiver.path, lease.message.uuid), None)
        self._groups.pop((lease.receiver.path, lease.ordered_group), None)

    def dispatch(self) -> None:
        """Starts the handlers that may start."""
        if self.suspect:
            self.isolate()
        else:
            for consumer in self._consumers:
                consumer.start_handlers()

    def isolate(self) -> None:
        """Takes the next step toward running the suspect alone, or resumes after it."""
        if not (suspect := self.suspect):
            return

        receivers = self._receivers()
        if suspect.receipt not in suspect.receiver.leases:
            self._end_isolation()
        elif not any(receiver.is_receiving() for receiver in receivers):
            for consumer in self._consumers:
                consumer.return_waiting(keep=suspect)
            if sum(len(receiver.leases) for receiver in receivers) == 1:
                suspect.receiver.consumer.start_handlers()

    def _begin_isolation(self, suspect: Lease) -> None:
        self.suspect = suspect
        if suspect.receiver.consumer.stopping.done():  # It will only be returned.
            return

        logger.warning(
            "message %s from %s runs alone, because it may have crashed a worker: "
            "an earlier delivery was never settled. Other jobs wait until it ends",
            suspect.message.uuid,
            source_name(suspect.receiver.source),
        )

    def _end_isolation(self) -> None:
        self.suspect = None
        self._short_polls_until = now() + SHORT_POLL_PERIOD_SECONDS

        waiting = (lease for consumer in self._consumers for lease in consumer.waiting)
        if suspect := next((lease for lease in waiting if lease.message.suspect), None):
            self._begin_isolation(suspect)

        for consumer in self._consumers:
            consumer.poller.wake()
        self.dispatch()
