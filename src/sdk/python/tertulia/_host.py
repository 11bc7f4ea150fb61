"""Finds out whether a worker shares its process with an application, and ends one that does not."""

from __future__ import annotations

import asyncio
import contextlib
import faulthandler
import math
import os
import socket
import stat
import sys
import threading
import time
import traceback
from collections.abc import Iterator

from ._errors import HandlerStuck
from ._native import has_greenlets

# How long a process that should be exiting has to do so by itself.
EXIT_SECONDS = 3

_is_armed = False


def current_task() -> asyncio.Task[object] | None:
    try:
        return asyncio.current_task()
    except RuntimeError:
        return None


def is_listening() -> bool:
    """Returns whether the process has a server socket."""
    with contextlib.suppress(OSError):
        for descriptor in map(int, os.listdir("/dev/fd")):
            with contextlib.suppress(OSError):
                if stat.S_ISSOCK(os.fstat(descriptor).st_mode) and _is_server(descriptor):
                    return True
    return False


def _is_server(descriptor: int) -> bool:
    is_blocking = os.get_blocking(descriptor)
    with contextlib.closing(socket.SocketType(fileno=os.dup(descriptor))) as copy:
        if socket.getdefaulttimeout() is not None:  # Wrapping the socket has changed its mode.
            os.set_blocking(descriptor, is_blocking)
        with contextlib.suppress(OSError):
            return bool(copy.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN))
        with contextlib.suppress(OSError):  # macOS lacks that option.
            copy.getpeername()
            return False
        return copy.type == socket.SOCK_STREAM


def is_standalone() -> bool:
    """Returns whether the caller is a script that runs no other thread, task or server."""
    if has_greenlets() or hasattr(sys, "ps1") or sys.flags.inspect:
        return False
    for thread in threading.enumerate():
        is_helper = thread.name.startswith(("tertulia-", "asyncio_"))
        if thread is not threading.main_thread() and not is_helper:
            return False
    for frame, _ in traceback.walk_stack(sys._getframe()):
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if package not in ("__main__", "asyncio", "runpy", "tertulia"):
            return False
    if task := current_task():
        for other in asyncio.all_tasks() - {task}:
            if any(it.f_globals.get("__package__") != __package__ for it in other.get_stack()):
                return False
    return not is_listening()


@contextlib.contextmanager
def exiting_if_stuck(standalone: bool | None) -> Iterator[None]:
    try:
        yield
    except HandlerStuck as error:
        if standalone or (standalone is None and any(map(_is_executor, threading.enumerate()))):
            _exit_if_uncaught(error, bool(standalone))
        raise


def _is_executor(thread: threading.Thread) -> bool:
    target = getattr(thread, "_target", None)
    return getattr(target, "__module__", None) == "concurrent.futures.thread"


def _has_other_work() -> bool:
    others = set(threading.enumerate()) - {threading.main_thread()}
    return any(not (it.daemon or _is_executor(it)) for it in others) or is_listening()


def _exit_if_uncaught(error: BaseException, standalone: bool) -> None:
    """Ends a script that has failed with `error`, if Python then waits for a stuck thread."""
    task = current_task() if threading.current_thread() is threading.main_thread() else None

    def has_failed() -> bool:
        if task and task.done() and not task.cancelled() and not task.get_loop().is_closed():
            # `asyncio.run` waits for its executor before it raises the error of its task.
            waiting = [repr(it.get_coro()) for it in asyncio.all_tasks(task.get_loop())]
            return task.exception() is error and "shutdown_default_executor" in "".join(waiting)
        is_exiting = getattr(threading, "_SHUTTING_DOWN", False)
        return is_exiting and getattr(sys, "last_value", None) is error

    def watch() -> None:
        for _ in range(600):
            had_failed = has_failed()
            time.sleep(EXIT_SECONDS if had_failed else 0.1)
            if had_failed and has_failed() and (standalone or not _has_other_work()):
                os.write(2, f"tertulia: exiting after HandlerStuck: {error}\n".encode())
                os._exit(1)

    threading.Thread(target=watch, name="tertulia-exit", daemon=True).start()


def exit_if_blocked(seconds: float | None) -> None:
    """Restarts or stops a timer that ends a container's first process, which ignores SIGKILL."""
    global _is_armed
    if os.getpid() == 1 and seconds not in (None, math.inf):
        _is_armed = True
        faulthandler.dump_traceback_later(min(seconds or 0, 1e9) + 1, exit=True, file=2)
    elif _is_armed:
        _is_armed = False
        faulthandler.cancel_dump_traceback_later()
