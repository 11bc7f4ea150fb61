"""What the consumers of one client share: the watchdog, and the rules for which jobs may overlap.

A suspect is a message that may have crashed its last worker. It runs alone, so that another crash
counts against no other message.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ._host import exit_if_blocked
from ._receiver import Lease, Receiver
from ._tasks import now
from ._transport import Transport
from ._watchdog import Watchdog

if TYPE_CHECKING:
    from ._consumer import Consumer

POLL_SECONDS = 20
# A suspect waits for the open polls to end, because a proxy may keep an aborted poll running.
# Polls are therefore short while suspects are likely: after a restart, and after another suspect.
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
        # The same by path and group.
        self._groups: dict[tuple[str, str | None], Lease] = {}
        # The paths of the sources that have leased two messages of one group at once.
        self.unordered: set[str] = set()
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
        if len(self._receivers()) > 1:
            self._short_polls_until = now() + SHORT_POLL_PERIOD_SECONDS

    async def leave(self, consumer: Consumer) -> None:
        self._consumers.remove(consumer)
        exit_if_blocked(None)
        for receiver in consumer.receivers:
            self.watchdog.tell("end", id(receiver))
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
                receiver.consumer.lose(lease, f"its lease could not be extended ({cause})")

    def admit(self, lease: Lease) -> None:
        lease.receiver.consumer.waiting.append(lease)
        earlier = self._running.get((lease.receiver.path, lease.message.uuid))
        if earlier and earlier.message.id == lease.message.id:
            earlier.receiver.consumer.lose(earlier, "it was received again")
        if lease.message.suspect and not self.suspect:
            self.suspect = lease

    def blocker(self, lease: Lease) -> Lease | None:
        """Returns a running copy of the message, or a running predecessor in its group."""
        path = lease.receiver.path
        if copy := self._running.get((path, lease.message.uuid)):
            return copy
        if path not in self.unordered and (other := self._groups.get((path, lease.message.group))):
            other.receiver.verify(other)
            return other
        return None

    def started(self, lease: Lease) -> None:
        self._running[lease.receiver.path, lease.message.uuid] = lease
        if lease.message.group is not None:
            self._groups[lease.receiver.path, lease.message.group] = lease

    def ended(self, lease: Lease) -> None:
        del self._running[lease.receiver.path, lease.message.uuid]
        self._groups.pop((lease.receiver.path, lease.message.group), None)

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
            waiting = (lease for consumer in self._consumers for lease in consumer.waiting)
            self.suspect = next((lease for lease in waiting if lease.message.suspect), None)
            self._short_polls_until = now() + SHORT_POLL_PERIOD_SECONDS
            for receiver in receivers:
                receiver.may_poll.set()
            self.dispatch()
        elif not any(receiver.is_receiving() for receiver in receivers):
            for consumer in self._consumers:
                consumer.hand_back_waiting(keep=suspect)
            if sum(len(receiver.leases) for receiver in receivers) == 1:
                suspect.receiver.consumer.start_handlers()
