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
from concurrent.futures import ThreadPoolExecutor
from multiprocessing import active_children, util

from ._native import has_greenlets

# How long a process that should be exiting has to do so by itself.
EXIT_SECONDS = 3
# How long an exiting process waits for the threads of cancelled handlers.
JOIN_SECONDS = 2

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
    """Returns whether the caller is a script that runs no other thread, task, process or server."""
    if has_greenlets() or hasattr(sys, "ps1") or sys.flags.inspect or active_children():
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


def _is_executor(thread: threading.Thread) -> bool:
    target = getattr(thread, "_target", None)
    return getattr(target, "__module__", None) == "concurrent.futures.thread"


def _joined_threads() -> set[threading.Thread]:
    return {it for it in threading.enumerate() if not it.daemon} - {threading.main_thread()}


def detach_executor() -> None:
    """Lets `asyncio.run` return or raise although a thread of its executor is stuck."""
    if task := current_task():
        loop = task.get_loop()
        if hasattr(loop, "_default_executor"):
            getattr(loop._default_executor, "_threads", set()).clear()
        else:  # uvloop hides its executor.
            loop.set_default_executor(ThreadPoolExecutor(thread_name_prefix="asyncio"))


def skip_handlers_at_exit(standalone: bool, is_explicit: bool, error: Exception | None) -> None:
    """Keeps Python from waiting for abandoned handlers once the main script has ended.

    The exit is otherwise normal: it runs the `atexit` functions, and has the script's status.
    """
    join_all = vars(threading)["_shutdown"]
    abandoned = {*_joined_threads(), *active_children()}

    def has_other_work() -> bool:
        if standalone:
            return not is_explicit and not abandoned >= {*_joined_threads(), *active_children()}
        is_caught = getattr(sys, "last_value", None) is not error
        return is_caught or is_listening() or not all(map(_is_executor, _joined_threads()))

    def shut_down() -> None:
        if has_other_work():
            join_all()
            return
        deadline = time.monotonic() + JOIN_SECONDS
        for thread in _joined_threads():
            thread.join(deadline - time.monotonic())
        if standalone:
            # Runs after the pools have closed, and just before `multiprocessing` joins the rest.
            util.Finalize(None, _kill_children, exitpriority=0)

    # There is no public way to turn a running thread into a daemon.
    vars(threading)["_shutdown"] = shut_down
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=lambda: vars(threading).update(_shutdown=join_all))


def _kill_children() -> None:
    for child in active_children():
        child.kill()


def exit_if_blocked(seconds: float | None) -> None:
    """Restarts or stops a timer that ends a container's first process, which ignores SIGKILL."""
    global _is_armed
    if os.getpid() == 1 and seconds not in (None, math.inf):
        _is_armed = True
        faulthandler.dump_traceback_later(min(seconds or 0, 1e9) + 1, exit=True, file=2)
    elif _is_armed:
        _is_armed = False
        faulthandler.cancel_dump_traceback_later()
