"""Helpers for asyncio tasks. They avoid `wait_for`, which can lose a cancellation before 3.12."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Iterable
from typing import Any, TypeVar

T = TypeVar("T")

# An event loop that is later than this counts as having been blocked.
STALL_SECONDS = 0.5


def now() -> float:
    """Returns the monotonic time on which all deadlines are based."""
    return asyncio.get_running_loop().time()


def spawn(tasks: set[asyncio.Task[Any]], work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Starts a task, which is a member of `tasks` until it ends."""
    task = asyncio.create_task(work)
    tasks.add(task)
    task.add_done_callback(tasks.discard)
    return task


async def wait_all(futures: Iterable[asyncio.Future[Any]], timeout: float | None = None) -> None:
    """Waits for the futures without raising their errors or cancelling them."""
    if pending := [future for future in futures if not future.done()]:
        await asyncio.wait(pending, timeout=timeout)


async def cancel_all(futures: Iterable[asyncio.Future[Any]]) -> None:
    """Cancels the library's own tasks and waits for them to end."""
    futures = list(futures)
    # The HTTP stack can swallow a cancellation that coincides with one of its own.
    while cancelled := [future for future in futures if future.cancel()]:
        await asyncio.wait(cancelled, timeout=1)
