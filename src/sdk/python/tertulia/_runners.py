"""Runs handlers in asyncio tasks or on threads."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import contextvars
import inspect
from collections.abc import Iterator
from functools import partial
from typing import Any

from ._consumer import Handlers, Outcome
from ._message import AsyncMessage, BaseMessage, Message
from ._native import post_to_caller
from ._receiver import Lease
from ._threads import DaemonPool
from ._tracing import Tracing

ASYNC_HANDLER = "the handler is asynchronous; use connect_async, or pass a plain function"


class TaskRunner:
    def __init__(self, tracing: Tracing) -> None:
        self._tracing = tracing
        self._context = contextvars.copy_context()
        # The executor jobs that each interrupted handler was waiting for.
        self._threads: dict[object, list[concurrent.futures.Future[Any]]] = {}

    def message(self, fields: dict[str, Any]) -> AsyncMessage:
        return AsyncMessage._parse(fields)

    def start(self, lease: Lease) -> Outcome:
        return self._context.run(asyncio.create_task, self._invoke(lease))

    def notify(self, message: BaseMessage[Any]) -> None:
        message.cancelled.set()

    def interrupt(self, outcome: Outcome) -> None:
        if threads := list(_awaited_threads(outcome)):
            self._threads[outcome] = threads
            outcome.add_done_callback(lambda _: self._threads.pop(outcome, None))
        outcome.cancel()

    def abandon(self, outcome: Outcome) -> None:
        # `asyncio.run` would wait forever for a task that ignores cancellation.
        if isinstance(outcome, asyncio.Task) and outcome not in self._threads:
            if coroutine := outcome.get_coro():
                with contextlib.suppress(RuntimeError, asyncio.CancelledError):
                    coroutine.close()
            outcome.cancel()

    async def _invoke(self, lease: Lease) -> BaseException | None:
        consumer = lease.receiver.consumer
        # If handlers block one after another, this shows the watchdog that they make progress.
        consumer.worker.watchdog.blocked_seconds()
        try:
            with self._tracing.processing(lease.receiver.source, lease.message):
                result = lease.receiver.handler(lease.message)
                if inspect.isawaitable(result):
                    await result
        except KeyboardInterrupt:
            raise
        except asyncio.CancelledError:
            # Cancelling `asyncio.to_thread` does not stop its thread, so the job is still running.
            if not consumer.stopping.done():
                threads = self._threads.get(asyncio.current_task(), [])
                await asyncio.gather(*map(asyncio.wrap_future, threads), return_exceptions=True)
            raise
        except BaseException as error:
            return error
        return None


def _awaited_threads(future: object) -> Iterator[concurrent.futures.Future[Any]]:
    """asyncio has no public API for this, so it finds nothing if the internals differ."""
    for inner in [getattr(future, "_fut_waiter", None), *getattr(future, "_children", ())]:
        if inner is not None:
            yield from _awaited_threads(inner)
    for callback, _ in getattr(future, "_callbacks", None) or ():
        if getattr(callback, "__name__", None) == "_call_check_cancel":
            source = inspect.getclosurevars(callback).nonlocals.get("source")
            if isinstance(source, concurrent.futures.Future):
                yield source


class ThreadRunner:
    """Under gevent, its threads are greenlets beside the caller of `consume`."""

    def __init__(self, handlers: Handlers, tracing: Tracing) -> None:
        if any(map(inspect.iscoroutinefunction, handlers.values())):
            raise TypeError(ASYNC_HANDLER)
        self._tracing = tracing
        self._context = contextvars.copy_context()
        self._post = post_to_caller()
        self.pool = DaemonPool()

    def message(self, fields: dict[str, Any]) -> Message:
        return Message._parse(fields)

    def start(self, lease: Lease) -> Outcome:
        outcome: Outcome = asyncio.get_running_loop().create_future()
        self._post(partial(self._submit, lease, outcome))
        return outcome

    def notify(self, message: BaseMessage[Any]) -> None:
        self._post(message.cancelled.set)

    def interrupt(self, outcome: Outcome) -> None:
        """Does nothing, because a thread can only be asked to stop."""

    def abandon(self, outcome: Outcome) -> None:
        """Does nothing, because Python does not wait for daemon threads."""

    def _submit(self, lease: Lease, outcome: Outcome) -> None:
        def finish(error: BaseException | None) -> None:
            with contextlib.suppress(RuntimeError):  # The client is closed.
                outcome.get_loop().call_soon_threadsafe(outcome.set_result, error)

        try:
            job = self.pool.submit(self._context.copy().run, self._invoke, lease)
        except RuntimeError as error:  # The process cannot start another thread.
            finish(error)
        else:
            job.add_done_callback(lambda _: finish(job.exception()))

    def _invoke(self, lease: Lease) -> None:
        with self._tracing.processing(lease.receiver.source, lease.message):
            if inspect.isawaitable(lease.receiver.handler(lease.message)):
                raise TypeError(ASYNC_HANDLER)
