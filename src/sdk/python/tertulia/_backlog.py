"""Decides which items share a request, and keeps the items of each group in order."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ._batcher import Item

BATCH_BYTES_MAX = 1 << 20


@dataclass
class _Group:
    # The items that have not been taken, oldest first.
    queued: deque[Item] = field(default_factory=deque)
    # How many items have been taken, and are neither finished nor put back.
    taken: int = 0


class _Batch:
    """The items of one request, while it is being filled."""

    def __init__(self, items_max: int) -> None:
        self.items: list[Item] = []
        self._items_max = items_max
        self._bytes = 0

    def try_add(self, item: Item) -> bool:
        """Adds the item if it fits. The first one always does."""
        items_max = min(self._items_max, item.batch_items_max or self._items_max)
        size = self._bytes + len(item.payload)
        if self.items and (len(self.items) >= items_max or size > BATCH_BYTES_MAX):
            return False

        self.items.append(item)
        self._items_max = items_max
        self._bytes = size
        return True


class Backlog:
    """The items that wait for a request.

    A batch can hold many consecutive items of a group. The rest of the group waits until all of
    those are finished or put back, so neither concurrent requests nor retries can reorder it.
    """

    def __init__(self, batch_items_max: int) -> None:
        self._batch_items_max = batch_items_max
        # The items without a group, and the oldest item of each group that has none taken.
        self._ready: deque[Item] = deque()
        self._groups: dict[str, _Group] = {}

    @property
    def has_ready(self) -> bool:
        return bool(self._ready)

    def add(self, item: Item) -> None:
        if item.group not in self._groups:
            self._ready.append(item)
        if item.group is not None:
            self._groups.setdefault(item.group, _Group()).queued.append(item)

    def take(self) -> list[Item]:
        """Returns the next batch. Pass each of its items to either `finish` or `put_back`."""
        batch = _Batch(self._batch_items_max)
        while self._ready and batch.try_add(self._ready[0]):
            first = self._ready.popleft()
            if first.group is None:
                continue

            group = self._groups[first.group]
            group.queued.popleft()
            group.taken = 1
            while group.queued and batch.try_add(group.queued[0]):
                group.queued.popleft()
                group.taken += 1

        return batch.items

    def finish(self, item: Item) -> None:
        """Records that an item will not be sent again."""
        if item.group is None:
            return

        group = self._groups[item.group]
        group.taken -= 1
        if group.taken:
            return

        # The group goes to the end of the line, so that a large one cannot starve the others.
        if group.queued:
            self._ready.append(group.queued[0])
        else:
            del self._groups[item.group]

    def put_back(self, items: Sequence[Item]) -> None:
        """Returns the unfinished items of a batch to the front of the line, in the same order."""
        for item in reversed(items):
            if item.group is None:
                self._ready.appendleft(item)
                continue

            group = self._groups[item.group]
            group.queued.appendleft(item)
            group.taken -= 1
            if not group.taken:
                self._ready.appendleft(item)
