"""Keeps track of the work that an asyncio handler passes to `to_thread` or `run_in_executor`.

Cancelling the handler does not stop that work, so its message has to stay leased until it ends.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextvars import ContextVar
from typing import Any

Work = set[Future[Any]]

_work: ContextVar[Work | None] = ContextVar("tertulia_work", default=None)


def track_executors(loop: asyncio.AbstractEventLoop) -> None:
    """Wraps `loop.run_in_executor`. Calls from outside a handler pass through unchanged."""
    if not isinstance(loop.run_in_executor, _RunInExecutor):
        with contextlib.suppress(AttributeError):  # A loop may not allow it.
            loop.run_in_executor = _RunInExecutor(loop)  # type: ignore[method-assign, assignment]


def collect_work(work: Work) -> None:
    """Keeps the unfinished work of the current task, and of the tasks that it starts, in `work`."""
    _work.set(work)


class _RunInExecutor:
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._original = loop.run_in_executor

    def __call__(
        self, executor: Executor | None, func: Callable[..., Any], *args: Any
    ) -> asyncio.Future[Any]:
        if (work := _work.get()) is None:
            return self._original(executor, func, *args)

        # Unlike the future of asyncio, this one cannot be cancelled while the function runs.
        future: Future[Any]
        if executor is None:
            future = Future()
            self._original(None, _run, future, func, *args)
        else:
            future = executor.submit(func, *args)

        work.add(future)
        future.add_done_callback(work.discard)
        return asyncio.wrap_future(future, loop=self._loop)


def _run(future: Future[Any], function: Callable[..., Any], *arguments: Any) -> None:
    if not future.set_running_or_notify_cancel():
        return

    try:
        future.set_result(function(*arguments))
    except BaseException as error:
        future.set_exception(error)
