"""A thread pool that never keeps the process from exiting."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any, TypeVar

T = TypeVar("T")


class DaemonPool(ThreadPoolExecutor):
    """An executor that starts a daemon thread whenever none is idle. Callers bound its size.

    The standard executor waits for its threads at exit, and rejects work as soon as the main
    thread has ended. It is the base class only because asyncio requires that.
    """

    def __init__(self) -> None:
        self._jobs: queue.SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None]
        self._jobs = queue.SimpleQueue()
        self._idle = threading.Semaphore(0)
        self._workers: list[threading.Thread] = []
        self._busy: set[threading.Thread] = set()

    def submit(self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        if not self._idle.acquire(blocking=False):
            thread = threading.Thread(target=self._work, name="tertulia-worker", daemon=True)
            thread.start()
            self._workers.append(thread)
        future: Future[T] = Future()
        self._jobs.put((future, partial(fn, *args, **kwargs)))
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Ends the threads, without waiting for those that are still running a job."""
        for _ in self._workers:
            self._jobs.put(None)
        for thread in self._workers:
            if wait and thread not in self._busy:
                thread.join(timeout=1)

    def _work(self) -> None:
        while job := self._jobs.get():
            future, function = job
            self._busy.add(threading.current_thread())
            finish: Callable[[], object] = future.cancel
            if future.set_running_or_notify_cancel():
                try:
                    finish = partial(future.set_result, function())
                except BaseException as error:
                    finish = partial(future.set_exception, error)
            # Become idle first, so that the job which the result triggers reuses this thread.
            self._busy.discard(threading.current_thread())
            self._idle.release()
            finish()
