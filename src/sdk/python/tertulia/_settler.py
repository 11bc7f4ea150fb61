"""Acknowledges, extends and releases the leases of one consumer."""

from __future__ import annotations

from ._batcher import Batcher, Item
from ._errors import InvalidRequest, LeaseLost, OutcomeUnknown
from ._tasks import now
from ._transport import ATTEMPT_SECONDS, Request, encode

REASON_CHARACTERS_MAX = 1024
# In the order of the results in a response.
ACTIONS = ("ack", "extend", "release")


class Settler(Batcher):
    items_max = 1000

    async def ack(self, receipt: str) -> None:
        await self._submit(Item(encode(receipt), action="ack"), now() + self._transport.timeout)

    async def extend(self, receipt: str, seconds: int, deadline: float) -> float:
        """Returns the seconds that are left on the extended lease."""
        item = Item(encode({"receipt": receipt, "lease_seconds": seconds}), action="extend")
        # Leave time to try another node if this one hangs.
        item.attempt_seconds = min(ATTEMPT_SECONDS, max(1, seconds / 3))
        entry = await self._submit(item, deadline)
        return float(entry.get("lease_remaining_ms", seconds * 1000)) / 1000

    async def release(
        self, receipt: str, outcome: str, reason: str | None = None, delay: int | None = None
    ) -> None:
        fields: dict[str, object] = {"receipt": receipt, "outcome": outcome}
        if reason is not None:
            # An exception's message can contain lone surrogates, which UTF-8 cannot encode.
            fields["reason"] = reason[:REASON_CHARACTERS_MAX].encode(errors="replace").decode()
        if delay is not None:
            fields["delay_seconds"] = delay
        item = Item(encode(fields), action="release")
        try:
            await self._submit(item, now() + self._transport.timeout)
        except OutcomeUnknown:
            # After an attempt whose response was lost, `lost` most likely means that it succeeded.
            if not isinstance(item.last_error, LeaseLost):
                raise
        except InvalidRequest as error:
            # The delay exceeds the queue's retention period. Use the queue's backoff instead.
            if delay is not None and error.code == "validation-failed":
                await self.release(receipt, outcome, reason)
            raise

    def _request(self, batch: list[Item]) -> Request:
        batch.sort(key=lambda item: ACTIONS.index(item.action))
        lists = (
            b'"%b":[%b]' % (name.encode(), b",".join(i.payload for i in batch if i.action == name))
            for name in ACTIONS
        )
        return Request("POST", f"{self._path}/settlements", b"{%b}" % b",".join(lists), {})
