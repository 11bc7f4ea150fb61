"""Runs handlers in asyncio tasks or on threads."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import inspect
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

from ._abandoned import Ending
from ._consumer import Handlers, Outcome, error_of
from ._executors import Work, collect_work, track_executors
from ._message import AsyncMessage, BaseMessage, Message
from ._native import post_to_caller
from ._pool import DaemonPool
from ._receiver import Lease
from ._tracing import Tracing

ASYNC_HANDLER = "the handler is asynchronous; use connect_async, or pass a plain function"


def _prepare(
    tracing: Tracing, leases: list[Lease]
) -> tuple[AbstractContextManager[object], object]:
    """Returns the trace context of a job, and the argument for its handler."""
    receiver = leases[0].receiver
    messages = [lease.message for lease in leases]

    if receiver.consumer.options.is_batch:
        return tracing.processing_batch(receiver.source, messages), messages
    return tracing.processing(receiver.source, messages[0]), messages[0]


class TaskRunner:
    def __init__(self, tracing: Tracing) -> None:
        self._tracing = tracing
        self._context = contextvars.copy_context()
        # What each running handler has passed to an executor.
        self._work: dict[object, Work] = {}
        self._interrupted: set[object] = set()
        self._abandoned: set[object] = set()
        track_executors(asyncio.get_running_loop())

    def message(self, fields: dict[str, Any]) -> AsyncMessage:
        return AsyncMessage._parse(fields)

    def start(self, leases: list[Lease]) -> Outcome:
        return self._context.run(asyncio.create_task, self._invoke(leases))

    def notify(self, message: BaseMessage[Any]) -> None:
        message.cancelled.set()

    def interrupt(self, outcome: Outcome) -> None:
        self._interrupted.add(outcome)
        outcome.add_done_callback(self._interrupted.discard)
        outcome.cancel()

    def abandon(self, outcome: Outcome, *, force: bool) -> Ending:
        self._abandoned.add(outcome)
        outcome.add_done_callback(self._abandoned.discard)

        work = self._work.get(outcome, set())
        ending = Ending(has_work=lambda: bool(work))
        outcome.add_done_callback(lambda _: ending.record(error_of(outcome)))

        # `asyncio.run` waits for its executor, and for a task that ignores cancellation.
        if force and work:
            outcome.get_loop().set_default_executor(ThreadPoolExecutor(None, "asyncio"))
        elif force and isinstance(outcome, asyncio.Task) and (coroutine := outcome.get_coro()):
            with contextlib.suppress(RuntimeError, asyncio.CancelledError):
                coroutine.close()
            outcome.cancel()
        return ending

    async def _invoke(self, leases: list[Lease]) -> BaseException | None:
        task = asyncio.current_task()
        work = self._work[task] = set()
        collect_work(work)

        try:
            error = await self._call_handler(leases)
            if task in self._interrupted or isinstance(error, asyncio.CancelledError):
                await self._wait_for_work(task, work)
            return error
        finally:
            del self._work[task]

    async def _wait_for_work(self, task: object, work: Work) -> None:
        """Cancelling `asyncio.to_thread` does not stop its thread, so the job is still running.

        Further cancellations do not end the wait, unless the job has been abandoned.
        """
        while work and task not in self._abandoned:
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.gather(*map(asyncio.wrap_future, list(work)), return_exceptions=True)

    async def _call_handler(self, leases: list[Lease]) -> BaseException | None:
        consumer = leases[0].receiver.consumer
        # If handlers block one after another, this shows the watchdog that they make progress.
        consumer.worker.watchdog.blocked_seconds()
        try:
            context, argument = _prepare(self._tracing, leases)
            with context:
                result = leases[0].receiver.handler(argument)
                if inspect.isawaitable(result):
                    await result
        except KeyboardInterrupt:
            raise
        except BaseException as error:
            return error
        return None


class ThreadRunner:
    """Under gevent, its threads are greenlets beside the caller of `consume`."""

    def __init__(self, handlers: Handlers, tracing: Tracing) -> None:
        if any(map(inspect.iscoroutinefunction, handlers.values())):
            raise TypeError(ASYNC_HANDLER)
        self._tracing = tracing
        self._context = contextvars.copy_context()
        self._post = post_to_caller()
        self.pool = DaemonPool()
        self._endings: dict[Outcome, Ending] = {}

    def message(self, fields: dict[str, Any]) -> Message:
        return Message._parse(fields)

    def start(self, leases: list[Lease]) -> Outcome:
        outcome: Outcome = asyncio.get_running_loop().create_future()
        ending = self._endings[outcome] = Ending()
        outcome.add_done_callback(self._endings.pop)
        self._post(partial(self._submit, leases, outcome, ending))
        return outcome

    def notify(self, message: BaseMessage[Any]) -> None:
        self._post(message.cancelled.set)

    def interrupt(self, outcome: Outcome) -> None:
        """Does nothing, because a thread can only be asked to stop."""

    def abandon(self, outcome: Outcome, *, force: bool) -> Ending:
        """There is nothing to force, because Python does not wait for daemon threads."""
        return self._endings[outcome]

    def _submit(self, leases: list[Lease], outcome: Outcome, ending: Ending) -> None:
        def finish(error: BaseException | None) -> None:
            ending.record(error)
            with contextlib.suppress(RuntimeError):  # The client is closed.
                outcome.get_loop().call_soon_threadsafe(outcome.set_result, error)

        try:
            job = self.pool.submit(self._context.copy().run, self._invoke, leases)
        except RuntimeError as error:  # The process cannot start another thread.
            finish(error)
        else:
            job.add_done_callback(lambda _: finish(job.exception()))

    def _invoke(self, leases: list[Lease]) -> None:
        context, argument = _prepare(self._tracing, leases)
        with context:
            if inspect.isawaitable(leases[0].receiver.handler(argument)):
                raise TypeError(ASYNC_HANDLER)
