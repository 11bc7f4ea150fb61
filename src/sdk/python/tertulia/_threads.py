"""The event loop thread behind the blocking client.

It is a daemon thread, so that an unclosed client does not keep the process from exiting.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import queue
import threading
import time
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Generic, TypeVar

from ._config import Config
from ._core import Core
from ._errors import closed_error
from ._native import new_event_loop, original, post_to_caller, release_hub, start_thread
from ._pool import DaemonPool

T = TypeVar("T")

# How often a blocked caller wakes up. Python runs signal handlers only while the main thread is
# awake, and cannot wait for a future and a `threading.Event` at once.
WAKE_SECONDS = 0.05
# A call on another thread wakes up only to notice that the client was closed under it. There may
# be thousands of such threads, and waking them often would starve the event loop.
WORKER_WAKE_SECONDS = 5.0


class Call(Generic[T]):
    """A coroutine that runs on the event loop thread.

    It shares no lock with the loop, because a signal handler or a KeyboardInterrupt could leave
    that held.
    """

    task: asyncio.Task[T]

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._has_ended = False
        self._wakeups: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._post = post_to_caller()

    def start(self, work: Coroutine[Any, Any, T]) -> None:
        self.task = asyncio.create_task(work)
        self.task.add_done_callback(self._end)

    def _end(self, _: object) -> None:
        self._has_ended = True
        self._post(partial(self._wakeups.put, None))

    def poll(self, seconds: float = WAKE_SECONDS) -> bool:
        """Waits up to `seconds`, and returns whether the coroutine has ended."""
        is_alive = self._runtime.is_alive
        if not self._has_ended:
            with contextlib.suppress(queue.Empty):
                self._wakeups.get(timeout=seconds)
        if not is_alive and not self._has_ended:
            raise closed_error()
        return self._has_ended


class Runtime:
    """A `Core` on its own event loop thread."""

    def __init__(self, config: Config) -> None:
        self.pid = os.getpid()
        self.core = Core(config)
        self.is_alive = True
        self._closing = asyncio.Event()
        # Under gevent, a loop works only on the thread that has created it.
        created = original("queue", "SimpleQueue")()
        start_thread("tertulia-io", partial(self._run, created.put))
        if isinstance(loop := created.get(), Exception):
            raise loop
        self._loop: asyncio.AbstractEventLoop = loop

    def _run(self, on_created: Callable[[object], None]) -> None:
        try:
            loop = new_event_loop()
        except Exception as error:
            on_created(error)
            return
        on_created(loop)
        resolver = DaemonPool()
        try:
            loop.set_default_executor(resolver)
            loop.run_until_complete(self._serve())
            loop.run_until_complete(loop.shutdown_asyncgens())
        finally:
            loop.close()
            resolver.shutdown()
            release_hub()
            self.is_alive = False

    async def _serve(self) -> None:
        await self._closing.wait()
        await self.core.close()
        # Deliver the results of the last calls. New calls fail immediately by now.
        if calls := asyncio.all_tasks() - {asyncio.current_task()}:
            await asyncio.wait(calls, timeout=1)

    def call_soon(self, callback: Callable[[], object]) -> None:
        """Runs `callback` on the loop, unless that has ended. Safe in a signal handler."""
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(callback)

    def submit(self, work: Coroutine[Any, Any, T]) -> Call[T]:
        call: Call[T] = Call(self)
        try:
            self._loop.call_soon_threadsafe(call.start, work)
        except RuntimeError:
            work.close()
            raise closed_error() from None
        return call

    def call(self, work: Coroutine[Any, Any, T]) -> T:
        call = self.submit(work)
        is_main = threading.current_thread() is threading.main_thread()
        try:
            while not call.poll(WAKE_SECONDS if is_main else WORKER_WAKE_SECONDS):
                pass
        except BaseException:  # KeyboardInterrupt, for example.
            self.call_soon(lambda: call.task.cancel())
            raise
        return call.task.result()

    def begin_close(self) -> None:
        # After a fork, the loop belongs to the parent process.
        if self.pid == os.getpid():
            self.call_soon(self._closing.set)

    def close(self) -> None:
        self.begin_close()
        while self.pid == os.getpid() and self.is_alive:
            time.sleep(WAKE_SECONDS / 10)
