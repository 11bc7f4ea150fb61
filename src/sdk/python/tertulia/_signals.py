"""Shares SIGTERM and SIGINT between the application and the consumers on the main thread."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any

from ._process import is_ending, withhold

SIGNALS = (signal.SIGTERM, signal.SIGINT)

_listeners: list[Callable[[], object]] = []
_handlers: list[_Handler] = []


class _Handler:
    def __init__(self, number: signal.Signals) -> None:
        self.number = number
        self.previous: Any = signal.getsignal(number) or signal.SIG_DFL
        # Whether a signal would have ended the process if no consumer had been running.
        self.is_withheld = False
        signal.signal(number, self)

    def __call__(self, number: int, frame: FrameType | None) -> None:
        # An application that has replaced this handler may still call or restore it much later.
        if self in _handlers:
            for listener in list(_listeners):
                listener()
            if _is_default(self.previous):
                self.is_withheld = True
                return
        if callable(self.previous):
            self.previous(number, frame)
        elif self.previous == signal.SIG_DFL and self.is_installed():
            self.uninstall()
            signal.raise_signal(number)

    def is_installed(self) -> bool:
        return signal.getsignal(self.number) is self

    def uninstall(self) -> None:
        if self.is_installed():
            signal.signal(self.number, self.previous)


def _is_default(handler: object) -> bool:
    module = getattr(getattr(handler, "func", None), "__module__", None)
    return handler in (signal.SIG_DFL, signal.default_int_handler) or module == "asyncio.runners"


@contextmanager
def on_shutdown_signal(listener: Callable[[], object]) -> Iterator[None]:
    """Calls `listener` for each signal. Python allows this only on the main thread."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return

    # A program that calls `consume` in a loop must not outlive the signal that ended the last call.
    if is_ending():
        listener()
        yield
        return

    _listeners.append(listener)
    try:
        if not _handlers:
            _handlers.extend(map(_Handler, SIGNALS))
        yield
    finally:
        if _listeners == [listener]:
            for handler in _handlers:
                if handler.is_withheld and handler.is_installed():
                    withhold(handler.number)
            _restore()
        elif listener in _listeners:
            _listeners.remove(listener)


def _restore() -> None:
    while _handlers:
        _handlers.pop().uninstall()
    _listeners.clear()


# A process that a handler forks has no consumers, and must not ignore SIGTERM.
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_restore)
