"""Starts `_renewer` in a child process, and tells it which leases the client holds."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import random
import signal
import socket
import sys
import time
from collections.abc import Callable
from typing import Any

from . import _renewer
from ._errors import logger
from ._native import original, start_thread
from ._tasks import STALL_SECONDS, cancel_all, wait_all
from ._transport import Transport

# How long the child may take to start or to read its input, before it is replaced.
RESPONSE_SECONDS = 30
# How long the return of a message waits for an extension that is still in flight.
EXTENSION_WAIT_SECONDS = 3


class Watchdog:
    def __init__(
        self,
        transport: Transport,
        on_start: Callable[[], None],
        on_event: Callable[..., None],
    ) -> None:
        """`on_start` must describe the client's state to a new child."""
        self._transport = transport
        self._on_start = on_start
        self._on_event = on_event
        self._channel: socket.socket | None = None
        self._commands: list[tuple[object, ...]] = []
        # The path of each source's polls.
        self._poll_paths: dict[int, str] = {}
        # What the child was last told: the endpoint of each source, and the token.
        self._routes: dict[int, str] = {}
        self._token: str | None = None
        self._has_responded = False
        self._flushed_at = time.monotonic()
        self._blocked_seconds = 0.0
        # Receipts that need no more extensions. They are sent with the next command.
        self.dropped: list[str] = []
        # The callers of `stop_extending`, by receipt.
        self._stopping: dict[str, asyncio.Future[None]] = {}
        self.ready = asyncio.Event()
        # Cleared after a block, until the events from that time have been read.
        self.is_current = True
        self.task = asyncio.create_task(self._supervise())

    async def close(self) -> None:
        await cancel_all([self.task])

    def tell(self, *command: object) -> None:
        self._commands.append(command)

    def add_source(self, source: int, path: str, *terms: object) -> None:
        self._poll_paths[source] = f"{path}/leases"
        self.tell("source", source, path, *terms)

    def remove_source(self, source: int) -> None:
        del self._poll_paths[source]
        self._routes.pop(source, None)
        self.tell("end", source)

    async def stop_extending(self, receipt: str) -> None:
        """Returns once no extension of this lease is in flight, and none will follow."""
        stopped = self._stopping[receipt] = asyncio.get_running_loop().create_future()
        self.tell("stop", receipt)
        self.flush()

        try:
            await wait_all([stopped], EXTENSION_WAIT_SECONDS)
        finally:
            self._stopping.pop(receipt, None)

    def blocked_seconds(self) -> float:
        """Returns for how long the event loop has been blocked in total."""
        if time.monotonic() - self._flushed_at > STALL_SECONDS:
            self.flush()
        return self._blocked_seconds

    def flush(self) -> None:
        """Writes the commands before returning, because a handler may block the loop next."""
        self._tell_changes()

        elapsed = time.monotonic() - self._flushed_at
        self._flushed_at += elapsed
        if elapsed > STALL_SECONDS:
            self._blocked_seconds += elapsed
            self.is_current = False
            self.tell("sync")

        line = json.dumps([*self._commands, ("drop", self.dropped)]).encode() + b"\n"
        self._commands.clear()
        self.dropped.clear()
        if channel := self._channel:
            try:
                channel.settimeout(RESPONSE_SECONDS)
                channel.sendall(line, getattr(socket, "MSG_NOSIGNAL", 0))
            except OSError:
                with contextlib.suppress(OSError):
                    channel.shutdown(socket.SHUT_RDWR)  # Makes `_serve` return.
            channel.setblocking(False)

    def _tell_changes(self) -> None:
        """Has the child follow each source's polls, which show that their endpoint works."""
        endpoints = self._transport.endpoints
        for source, path in self._poll_paths.items():
            if (url := endpoints.choose(path)) != self._routes.get(source):
                self._routes[source] = url
                self.tell("route", source, endpoints.urls.index(url))

        if (token := self._transport.credentials.token) != self._token:
            self._token = token
            self.tell("token", token)

    async def _supervise(self) -> None:
        for restarts in itertools.count():
            self._has_responded = False
            with contextlib.suppress(OSError):
                await self._serve(_start_process)
            if not self._has_responded:
                break
            logger.warning("the watchdog process has ended; starting another one")
            await asyncio.sleep(random.uniform(0, min(restarts / 10, 1)))
        logger.warning(
            "cannot start the watchdog process, so leases will expire if a handler holds the GIL"
        )
        await self._serve(_start_thread)

    async def _serve(self, start: Callable[[socket.socket], int | None]) -> None:
        channel, other_end = (
            original("socket", "socket")(fileno=it.detach()) for it in socket.socketpair()
        )
        with channel:
            with other_end:
                pid = start(other_end)
            channel.setblocking(False)
            reader = asyncio.create_task(self._read(channel))
            try:
                await wait_all([reader], RESPONSE_SECONDS)
                if self._has_responded or not pid:
                    await reader
            finally:
                self._channel = None
                if pid:
                    _end_process(pid)
                await cancel_all([reader])

    async def _read(self, channel: socket.socket) -> None:
        rest = b""
        while data := await asyncio.get_running_loop().sock_recv(channel, 1 << 16):
            *lines, rest = (rest + data).split(b"\n")
            if not self._has_responded:
                self._introduce(channel)
            for event, *arguments in map(json.loads, lines):
                if event == "ping":
                    self.flush()
                elif event == "synced":
                    self.flush()  # A loop that is always late must still start handlers.
                    self.is_current = True
                elif event == "stopped" and arguments[0] in self._stopping:
                    self._stopping.pop(arguments[0]).set_result(None)
                elif event == "unauthorized":
                    self._transport.credentials.begin_refresh()
                self._on_event(event, *arguments)

    def _introduce(self, channel: socket.socket) -> None:
        config = self._transport.config
        self._has_responded = True
        self._channel = channel
        self._routes.clear()
        self._token = None
        self._commands = [
            ("connect", self._transport.endpoints.urls, config.ca, config.token_file),
            ("identify", self._transport.worker_headers),
            ("sync",),
        ]
        self._on_start()
        self.ready.set()


def _start_process(channel: socket.socket) -> int:
    if not hasattr(os, "posix_spawn") or hasattr(sys, "frozen"):
        raise OSError
    python = sys.executable or ""
    if not os.path.basename(python).lower().startswith(("python", "pypy")):  # uWSGI, for example.
        python = f"{sys.exec_prefix}/bin/python3.{sys.version_info.minor}"
    pid: int = original("os", "posix_spawn")(
        python,
        [python, "-I", "-S", _renewer.__file__, str(os.getpid())],
        os.environ,
        file_actions=[
            (os.POSIX_SPAWN_DUP2, channel.fileno(), 0),
            (os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0),
        ],
        # Terminals and supervisors signal the whole group, and the worker still has jobs to finish.
        setsigmask=signal.valid_signals() - {signal.SIGTSTP},
    )
    return pid


def _end_process(pid: int) -> None:
    wait: Any = original("os", "waitpid")
    # The application may have reaped the child, whose pid may then belong to another process.
    with contextlib.suppress(OSError):
        if not wait(pid, os.WNOHANG)[0]:
            os.kill(pid, signal.SIGKILL)
            wait(pid, 0)


def _start_thread(channel: socket.socket) -> None:
    descriptor = channel.detach()
    start_thread(
        "tertulia-watchdog", lambda: _renewer.Renewer(socket.socket(fileno=descriptor), None).run()
    )
