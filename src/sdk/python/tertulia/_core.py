"""What the blocking client and the asyncio client have in common."""

from __future__ import annotations

import asyncio
import dataclasses
from typing import Any

from ._batcher import Batcher, Item
from ._config import Config
from ._consumer import Consumer
from ._errors import (
    Conflict,
    InvalidRequest,
    OutcomeUnknown,
    TertuliaError,
    closed_error,
    logger,
    without_effect,
)
from ._requests import IMMUTABLE_SETTINGS
from ._sender import SendResult
from ._tasks import spawn, wait_all
from ._transport import ATTEMPT_SECONDS, Request, Response, Transport
from ._worker import Worker

BATCH_MESSAGES_MAX = 100


class Core:
    """The state and operations that both clients share. It belongs to one event loop."""

    def __init__(self, config: Config) -> None:
        self._transport = Transport(config)
        self.worker = Worker(self._transport)
        self._senders: dict[str, Batcher] = {}
        self._consumers: dict[Consumer, asyncio.Task[None]] = {}
        self._calls: set[asyncio.Task[Any]] = set()
        self._closing: asyncio.Task[None] | None = None
        self._is_closed = False

    async def call(self, request: Request) -> Response:
        if self._is_closed:
            raise closed_error()

        # Cutting off an attempt that cannot be repeated would only make its outcome unknown.
        timeout = self._transport.timeout
        attempt_seconds = ATTEMPT_SECONDS if request.is_repeatable else timeout
        return await spawn(self._calls, self._transport.call(request, timeout, attempt_seconds))

    async def request(self, request: Request) -> Any:
        try:
            return (await self.call(request)).body or None
        except OutcomeUnknown as error:
            if request.method != "GET":
                raise
            raise without_effect(error) from None

    async def update_schedule(self, definition: Request) -> None:
        """Tries a declaration first, which writes nothing if the schedule is already right."""
        if await self._fails_with("config-conflict", definition):
            change = dataclasses.replace(definition, method="PATCH")
            if await self._fails_with("schedule-not-found", change):  # Deleted in between.
                await self.call(definition)

    async def delete_schedule(self, request: Request) -> None:
        await self._fails_with("schedule-not-found", request)

    async def _fails_with(self, code: str, request: Request) -> bool:
        """Makes a call, and returns whether it failed with `code`. Raises any other error."""
        try:
            await self.call(request)
        except TertuliaError as error:
            if error.code != code:
                raise
            return True
        return False

    async def declare(self, request: Request) -> None:
        try:
            await self.call(request)
        except Conflict as error:
            if error.code != "config-conflict" or not error.fields:
                raise
            subject = request.path.removeprefix("/v1/").partition("?")[0]
            differences = "; ".join(f"{name}: {text}" for name, text in error.fields.items())
            if immutable := sorted(error.fields.keys() & IMMUTABLE_SETTINGS):
                error.detail = (
                    f"{subject} exists with different settings ({differences}), and "
                    f"{', '.join(immutable)} cannot be changed; "
                    "declare the current values, or use another name"
                )
                raise

            remedy = "update it or the declaration"
            if subject.split("/")[2:3] == ["schedules"]:
                remedy = "change it with update_schedule"
            logger.warning("%s keeps its current settings; %s: %s", subject, remedy, differences)

    async def send(self, path: str, item: Item) -> dict[str, Any]:
        return await self._sender(path).submit(item)

    def _sender(self, path: str) -> Batcher:
        if self._is_closed:
            raise closed_error()

        if path not in self._senders:
            self._senders[path] = Batcher(
                self._transport, f"{path}/messages", "messages", BATCH_MESSAGES_MAX
            )
        return self._senders[path]

    async def send_batch(self, path: str, items: list[Item]) -> list[dict[str, Any]]:
        entries = await self._sender(path).submit_all(items)
        for error in entries:
            if isinstance(error, BaseException):
                if not isinstance(error, TertuliaError):  # A body could not be encoded.
                    error = InvalidRequest(str(error), code="validation-failed")
                error.results = [
                    SendResult._parse(it) if isinstance(it, dict) else it for it in entries
                ]
                raise error
        return [entry for entry in entries if isinstance(entry, dict)]

    async def run(self, consumer: Consumer) -> None:
        """Runs a consumer. If cancelled, still shuts it down, but without a grace period."""
        if self._closing:
            raise closed_error()
        task = self._consumers[consumer] = asyncio.create_task(consumer.run())
        task.add_done_callback(lambda _: self._consumers.pop(consumer))
        try:
            await wait_all([task])
        except asyncio.CancelledError:
            consumer.stop(skip_grace=True)
            await wait_all([task])
            raise
        task.result()

    async def close(self) -> None:
        self._closing = self._closing or asyncio.create_task(self._close())
        await asyncio.shield(self._closing)

    async def _close(self) -> None:
        for consumer in self._consumers:
            consumer.stop()
        # Handlers may send messages until their consumers have stopped.
        await wait_all(self._consumers.values())
        self._is_closed = True
        await asyncio.gather(wait_all(self._calls), *(it.close() for it in self._senders.values()))
        await self._transport.close()
