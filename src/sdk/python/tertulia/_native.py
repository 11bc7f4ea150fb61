"""Real threads, even if gevent has replaced those of the standard library with greenlets.

An event loop in a greenlet would count as running in the application's own thread.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import select
import selectors
import sys
import threading
from collections.abc import Callable
from functools import partial
from typing import Any

Post = Callable[[Callable[[], object]], object]


def has_greenlets() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return bool(monkey and monkey.is_module_patched("threading"))


def original(module: str, name: str) -> Any:
    if monkey := sys.modules.get("gevent.monkey"):
        return monkey.get_original(module, name)
    return getattr(importlib.import_module(module), name)


def start_thread(name: str, target: Callable[[], object]) -> None:
    """Starts a daemon thread."""
    if has_greenlets():
        original("_thread", "start_new_thread")(target, ())
    else:
        threading.Thread(target=target, name=name, daemon=True).start()


def release_hub() -> None:
    """Frees what gevent has allocated for a thread from `start_thread`."""
    if has_greenlets():
        sys.modules["gevent"].get_hub().destroy(destroy_loop=True)


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Ignores the application's event loop policy, which is not meant for the library's thread."""
    if not has_greenlets():
        return asyncio.SelectorEventLoop()
    return _LoopBesideGevent(_SelectorBesideGevent())


class _SelectorBesideGevent(selectors.SelectSelector):
    """Waits in the system's `poll`, because gevent has patched all the standard selectors."""

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        keys = self.get_map()
        poll = original("select", "poll")()
        for key in keys.values():
            mask = select.POLLIN if key.events & selectors.EVENT_READ else 0
            mask |= select.POLLOUT if key.events & selectors.EVENT_WRITE else 0
            poll.register(key.fd, mask)

        # An error or a hangup wakes both the reader and the writer.
        ready = []
        for descriptor, mask in poll.poll(None if timeout is None else max(timeout, 0) * 1000):
            events = selectors.EVENT_READ if mask & ~select.POLLOUT else 0
            events |= selectors.EVENT_WRITE if mask & ~select.POLLIN else 0
            ready.append((keys[descriptor], events & keys[descriptor].events))
        return ready


class _LoopBesideGevent(asyncio.SelectorEventLoop):
    """Never switches greenlets, because a daemon thread that does can crash Python at exit."""

    async def getaddrinfo(self, *arguments: Any, **options: Any) -> Any:
        return await asyncio.to_thread(original("socket", "getaddrinfo"), *arguments, **options)

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> Any:  # type: ignore[override]
        future = self.create_future()

        def run() -> None:
            try:
                finish = partial(future.set_result, func(*args))
            except Exception as error:
                finish = partial(future.set_exception, error)
            release_hub()
            with contextlib.suppress(RuntimeError):  # The loop is closed.
                self.call_soon_threadsafe(lambda: None if future.done() else finish())

        start_thread("tertulia-worker", run)
        return future


def post_to_caller() -> Post:
    """Returns a function through which any thread can safely use the caller's events and queues."""
    if has_greenlets():
        gevent = sys.modules["gevent"]
        return partial(gevent.get_hub().loop.run_callback_threadsafe, gevent.spawn)
    return _call


def _call(function: Callable[[], object]) -> None:
    function()
