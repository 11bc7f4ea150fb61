"""Acknowledges, releases and hands back the leases of one source."""

from __future__ import annotations

from ._batcher import Batcher, Item, Send
from ._errors import LeaseLost, OutcomeUnknown, TertuliaError
from ._transport import Transport
from ._values import encode

BATCH_ITEMS_MAX = 1000
# Also limits a batch of acknowledgments, which polls for as many messages as it settles.
POLL_MESSAGES_MAX = 100
# The broker stores no more than this, and a huge reason would exceed the request limit.
REASON_CHARACTERS_MAX = 1024


class Settler:
    def __init__(self, transport: Transport, path: str, send_acks: Send) -> None:
        path = f"{path}/settlements"
        self._acks = Batcher(transport, path, "ack", POLL_MESSAGES_MAX, send_acks)
        self._hand_backs = Batcher(transport, path, "extend", BATCH_ITEMS_MAX)
        self._releases = Batcher(transport, path, "release", BATCH_ITEMS_MAX)

    async def ack(self, receipt: str) -> None:
        await self._acks.submit(Item(lambda: encode(receipt)))

    async def hand_back(self, receipt: str, delay: int) -> None:
        """Lets the lease expire after `delay`, without a failure. The message keeps its place."""
        fields = {"receipt": receipt, "lease_seconds": delay, "fail_on_expiry": False}

        try:
            await self._hand_backs.submit(Item(lambda: encode(fields)))
        except TertuliaError as error:
            # If the lease has ended, perhaps by an earlier attempt, there is nothing left to do.
            if error.code != "lease-lost":
                raise

    async def release(
        self, receipt: str, outcome: str, reason: str | None = None, delay: int | None = None
    ) -> None:
        fields: dict[str, object] = {"receipt": receipt, "outcome": outcome}
        if reason is not None:
            # An exception's message can contain lone surrogates, which UTF-8 cannot encode.
            fields["reason"] = reason[:REASON_CHARACTERS_MAX].encode(errors="replace").decode()
        if delay is not None:
            fields["delay_seconds"] = delay
        item = Item(lambda: encode(fields))
        try:
            await self._releases.submit(item)
        except OutcomeUnknown:
            # After an attempt whose response was lost, `lost` most likely means that it succeeded.
            if not isinstance(item.last_error, LeaseLost):
                raise

    async def close(self) -> None:
        for batcher in self._acks, self._hand_backs, self._releases:
            await batcher.close()
