"""The asyncio client, on which the blocking client is built."""

from __future__ import annotations

import asyncio
import inspect
import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

from ._batcher import Batcher, Item
from ._config import Config, resolve
from ._consumer import Consumer, Options, Outcome, Runner
from ._errors import closed_error
from ._message import AsyncMessage
from ._sender import SendOptions, prepare
from ._signals import on_shutdown_signal
from ._tasks import spawn, wait_all
from ._tracing import Tracer, default_tracer, trace_context
from ._transport import Request, Transport, encode, source_path, topic_path

if TYPE_CHECKING:
    from typing_extensions import Unpack

BATCH_MESSAGES_MAX = 100


class Core:
    """The state and operations that both clients share. It belongs to one event loop."""

    def __init__(self, config: Config) -> None:
        self._transport = Transport(config)
        self._senders: dict[str, Batcher] = {}
        self._consumers: dict[Consumer, asyncio.Task[None]] = {}
        self._calls: set[asyncio.Task[Any]] = set()
        self._closing: asyncio.Task[None] | None = None
        self._is_closed = False

    async def ensure_queue(self, name: str, config: Mapping[str, object]) -> None:
        if self._is_closed:
            raise closed_error()
        request = Request("PUT", source_path(name), encode(config), {})
        await spawn(self._calls, self._transport.call(request, self._transport.timeout))

    async def send(self, path: str, item: Item) -> str:
        if self._is_closed:
            raise closed_error()
        if path not in self._senders:
            self._senders[path] = Batcher(
                self._transport, f"{path}/messages", "messages", BATCH_MESSAGES_MAX
            )
        return str((await self._senders[path].submit(item)).get("id", ""))

    def consumer(self, source: str | tuple[str, str], runner: Runner, options: Options) -> Consumer:
        return Consumer(self._transport, source_path(source), runner, options)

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


class _TaskRunner:
    """Runs each handler in an asyncio task."""

    def __init__(self, handler: Callable[[AsyncMessage], object], tracer: Tracer) -> None:
        self._handler = handler
        self._tracer = tracer

    def message(self, fields: dict[str, Any]) -> AsyncMessage:
        return AsyncMessage(fields, asyncio.Event())

    def start(self, message: AsyncMessage) -> Outcome:
        return asyncio.create_task(self._invoke(message))

    def interrupt(self, outcome: Outcome) -> None:
        outcome.cancel()

    async def _invoke(self, message: AsyncMessage) -> BaseException | None:
        try:
            with trace_context(self._tracer, message.traceparent):
                result = self._handler(message)
                if inspect.isawaitable(result):
                    await result
        except (asyncio.CancelledError, KeyboardInterrupt):
            raise
        except BaseException as error:
            return error
        return None


class AsyncClient:
    """An asyncio client for use on one event loop. Create it with `connect_async`."""

    def __init__(self, config: Config, tracer: Tracer) -> None:
        self._core = Core(config)
        self._tracer = tracer

    async def ensure_queue(self, name: str, **config: object) -> None:
        """Creates a queue, or raises `Conflict` if it exists with different settings."""
        await self._core.ensure_queue(name, config)

    async def send(self, queue: str, body: object, **options: Unpack[SendOptions]) -> str:
        """Sends a message and returns its id once it is stored. See `Client.send`."""
        item = prepare(self._tracer, body, None, **options)
        return await self._core.send(source_path(queue), item)

    async def publish(
        self,
        topic: str,
        body: object,
        *,
        routing_key: str | None = None,
        **options: Unpack[SendOptions],
    ) -> str:
        """Publishes a message to a topic. See `Client.publish`."""
        item = prepare(self._tracer, body, routing_key, **options)
        return await self._core.send(topic_path(topic), item)

    async def consume(
        self,
        source: str | tuple[str, str],
        handler: Callable[[AsyncMessage], Awaitable[object]],
        *,
        concurrency: int = 1,
        prefetch: int = 0,
        max_processing: float = 1800,
        grace: float = 25,
        stop: asyncio.Event | None = None,
        on_error: Callable[[BaseException, AsyncMessage | None], object] | None = None,
    ) -> None:
        """Runs `handler` in a task for each message, until shutdown. See `Client.consume`.

        Handlers must not block the event loop, because it also extends the leases. Cancelling
        this call shuts the consumer down without a grace period.
        """
        options = Options(concurrency, prefetch, max_processing, grace, on_error)
        consumer = self._core.consumer(source, _TaskRunner(handler, self._tracer), options)
        loop = asyncio.get_running_loop()
        with ExitStack() as stack:
            if stop is None:
                stack.enter_context(
                    on_shutdown_signal(lambda: loop.call_soon_threadsafe(consumer.signal))
                )
            elif stop.is_set():
                return
            else:
                watcher = asyncio.create_task(stop.wait())
                watcher.add_done_callback(lambda _: consumer.stop())
                stack.callback(watcher.cancel)
            await self._core.run(consumer)

    async def close(self) -> None:
        """Stops the consumers gracefully, finishes pending sends and closes the connections."""
        await self._core.close()

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


async def connect_async(
    endpoints: str | Sequence[str] | None = None,
    *,
    token: str | None = None,
    ca: str | os.PathLike[str] | None = None,
    timeout: float = 30,
    tracer: Tracer | None = None,
) -> AsyncClient:
    """Returns an asyncio client. The arguments are those of `connect`."""
    return AsyncClient(resolve(endpoints, token, ca, timeout), tracer or default_tracer())
