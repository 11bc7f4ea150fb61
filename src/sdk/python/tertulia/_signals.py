"""Shares SIGTERM and SIGINT among the consumers that were started on the main thread."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

_listeners: list[Callable[[], object]] = []
_previous: dict[signal.Signals, Any] = {}


@contextmanager
def on_shutdown_signal(listener: Callable[[], object]) -> Iterator[None]:
    """Calls `listener` for each signal. Python allows this only on the main thread."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    _listeners.append(listener)
    try:
        if not _previous:
            for number in (signal.SIGTERM, signal.SIGINT):
                _previous[number] = signal.signal(number, _notify)
        yield
    finally:
        if _listeners == [listener]:
            _restore()
        elif listener in _listeners:
            _listeners.remove(listener)


def _notify(*_: object) -> None:
    for listener in list(_listeners):
        listener()


def _restore() -> None:
    while _previous:
        number, handler = _previous.popitem()
        signal.signal(number, signal.SIG_DFL if handler is None else handler)
    _listeners.clear()


# A process that a handler forks has no consumers, and must not ignore SIGTERM.
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_restore)
