"""Decides how the sources of one consumer share its free slots. A slot holds one lease."""

from __future__ import annotations

import heapq
from collections.abc import Sequence
from typing import NamedTuple


class Load(NamedTuple):
    """What a source has of the consumer's capacity."""

    # Its leases, and the slots that are reserved for its polls.
    slots: int
    # How many of those leases wait for a handler.
    waiting: int = 0


def share_out(free: int, loads: Sequence[Load], batch_size: int = 1) -> list[int]:
    """Returns how many of the `free` slots each source gets. The first one wins a tie.

    A slot goes to the source that has the fewest, so slow jobs cannot crowd out another source.
    Slots are given out in whole batches, because halves from two sources would never fill up.
    """
    shares = [0] * len(loads)

    def rank(index: int) -> tuple[int, bool, int]:
        slots, waiting = loads[index]
        is_topped_up = (waiting + shares[index]) % batch_size == 0
        return (slots + shares[index]) // batch_size, is_topped_up, index

    queue = sorted(map(rank, range(len(loads))))
    while queue and free > 0:
        index = queue[0][-1]
        missing = batch_size - (loads[index].waiting + shares[index]) % batch_size
        shares[index] += min(missing, free)
        free -= missing
        heapq.heapreplace(queue, rank(index))

    return shares
