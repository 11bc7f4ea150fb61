"""The blocking client. It runs the asyncio implementation on a private thread."""

from __future__ import annotations

import asyncio
import contextvars
import inspect
import os
import queue
import threading
import weakref
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from ._config import Config, resolve
from ._consumer import Consumer, Options, Outcome, report
from ._errors import closed_error
from ._message import Message
from ._sender import SendOptions, prepare
from ._signals import on_shutdown_signal
from ._threads import DaemonPool, Runtime
from ._tracing import Tracer, default_tracer, trace_context
from ._transport import source_path, topic_path

if TYPE_CHECKING:
    from typing_extensions import Unpack

PENDING_ERRORS_MAX = 1000
ASYNC_HANDLER = "the handler is asynchronous; use connect_async, or pass a plain function"


class _ThreadRunner:
    """Runs handlers on a thread pool."""

    def __init__(self, handler: Callable[[Message], object], tracer: Tracer) -> None:
        if inspect.iscoroutinefunction(handler):
            raise TypeError(ASYNC_HANDLER)
        self._handler = handler
        self._tracer = tracer
        self._context = contextvars.copy_context()
        self.pool = DaemonPool()

    def message(self, fields: dict[str, Any]) -> Message:
        return Message(fields, threading.Event())

    def start(self, message: Message) -> Outcome:
        try:
            job = self.pool.submit(self._context.copy().run, self._invoke, message)
        except RuntimeError as error:  # The process cannot start another thread.
            failed: Outcome = asyncio.get_running_loop().create_future()
            failed.set_result(error)
            return failed
        return asyncio.wrap_future(job)

    def interrupt(self, outcome: Outcome) -> None:
        """Does nothing, because a thread can only be asked to stop."""

    def _invoke(self, message: Message) -> BaseException | None:
        try:
            with trace_context(self._tracer, message.traceparent):
                if inspect.isawaitable(self._handler(message)):
                    raise TypeError(ASYNC_HANDLER)
        except BaseException as error:
            return error
        return None


class _Consumption:
    """One call of `consume`, as seen from the calling thread.

    That thread also calls `on_error`, so a slow callback cannot delay lease extensions.
    """

    def __init__(self, runtime: Runtime, options: Options) -> None:
        self._runtime = runtime
        self._options = options
        self._errors: queue.Queue[tuple[BaseException, Message | None]]
        self._errors = queue.Queue(PENDING_ERRORS_MAX)

    def run(
        self, source: str | tuple[str, str], runner: _ThreadRunner, stop: threading.Event | None
    ) -> None:
        runtime = self._runtime
        consumer = runtime.call(self._create(source, runner))
        with ExitStack() as stack:
            if stop is None:
                stack.enter_context(on_shutdown_signal(partial(runtime.call_soon, consumer.signal)))
            elif stop.is_set():
                return
            stack.callback(runner.pool.shutdown)
            call = runtime.submit(runtime.core.run(consumer))
            try:
                while not call.poll():
                    if stop is not None and stop.is_set():
                        runtime.call_soon(consumer.stop)
                    self._deliver_errors()
            except BaseException:  # KeyboardInterrupt, for example.
                runtime.call_soon(partial(consumer.stop, skip_grace=True))
                while not call.poll():
                    pass
                raise
            finally:
                self._deliver_errors()
        call.future.result()

    async def _create(self, source: str | tuple[str, str], runner: _ThreadRunner) -> Consumer:
        options = replace(self._options, on_error=self._queue_error)
        return self._runtime.core.consumer(source, runner, options)

    def _queue_error(self, error: BaseException, message: Message | None) -> None:
        try:
            self._errors.put_nowait((error, message))
        except queue.Full:
            report(None, error, message)

    def _deliver_errors(self) -> None:
        for _ in range(self._errors.qsize()):
            report(self._options.on_error, *self._errors.get_nowait())


class Client:
    """A blocking client that is safe to share between threads. Create it with `connect`."""

    def __init__(self, config: Config, tracer: Tracer) -> None:
        self._config = config
        self._tracer = tracer
        self._is_closed = False
        # By process id, because a forked process inherits the sockets but not the threads.
        self._runtimes: dict[int, Runtime] = {}

    def _runtime(self) -> Runtime:
        if runtime := self._runtimes.get(os.getpid()):
            return runtime
        # A lock could be inherited in the locked state, so threads race and the losers clean up.
        candidate = Runtime(self._config)
        runtime = self._runtimes.setdefault(candidate.pid, candidate)
        if runtime is not candidate or self._is_closed:
            candidate.close()
        else:
            weakref.finalize(self, runtime.begin_close).atexit = False
        if self._is_closed:
            raise closed_error()
        return runtime

    def ensure_queue(self, name: str, **config: object) -> None:
        """Creates a queue, or raises `Conflict` if it exists with different settings.

        `config` takes the API's queue settings, such as `lease_seconds=60`.
        """
        runtime = self._runtime()
        runtime.call(runtime.core.ensure_queue(name, config))

    def send(self, queue: str, body: object, **options: Unpack[SendOptions]) -> str:
        """Sends a message and returns its id once it is stored.

        A `str` is sent as text, `bytes` as binary data, and anything else as JSON. A send whose
        response is lost is retried, so it may be stored twice unless it has a `dedup_id`.
        `idempotent=True` generates one.

        Raises `Unavailable` if the message was certainly not stored within the client's timeout,
        and `OutcomeUnknown` if it may have been.
        """
        item = prepare(self._tracer, body, None, **options)
        runtime = self._runtime()
        return runtime.call(runtime.core.send(source_path(queue), item))

    def publish(
        self,
        topic: str,
        body: object,
        *,
        routing_key: str | None = None,
        **options: Unpack[SendOptions],
    ) -> str:
        """Publishes a message to a topic, with the same rules as `send`."""
        item = prepare(self._tracer, body, routing_key, **options)
        runtime = self._runtime()
        return runtime.call(runtime.core.send(topic_path(topic), item))

    def consume(
        self,
        source: str | tuple[str, str],
        handler: Callable[[Message], object],
        *,
        concurrency: int = 1,
        prefetch: int = 0,
        max_processing: float = 1800,
        grace: float = 25,
        stop: threading.Event | None = None,
        on_error: Callable[[BaseException, Message | None], object] | None = None,
    ) -> None:
        """Runs `handler` on a worker thread for each message, until shutdown.

        `source` is a queue, or a (topic, subscription) pair. A message is acknowledged if the
        handler returns, and retried if it raises. Its lease is extended in the meantime, for up
        to `max_processing` seconds.

        The consumer shuts down when `stop` is set or, if there is none, on SIGTERM or SIGINT.
        Running handlers then have `grace` seconds to finish. Errors that the consumer recovers
        from go to `on_error(error, message)`, or to the `tertulia` logger. Permanent errors are
        raised.
        """
        options = Options(concurrency, prefetch, max_processing, grace, on_error)
        runner = _ThreadRunner(handler, self._tracer)
        _Consumption(self._runtime(), options).run(source, runner, stop)

    def close(self) -> None:
        """Stops the consumers gracefully, finishes pending sends and closes the connections."""
        self._is_closed = True
        if runtime := self._runtimes.get(os.getpid()):
            runtime.close()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def connect(
    endpoints: str | Sequence[str] | None = None,
    *,
    token: str | None = None,
    ca: str | os.PathLike[str] | None = None,
    timeout: float = 30,
    tracer: Tracer | None = None,
) -> Client:
    """Returns a blocking client. Connections are opened when they are first needed.

    `endpoints` are the URLs of the nodes, `token` is an API key or a session token, and `ca` is
    the path of the CA certificate. They default to TERTULIA_ENDPOINT, TERTULIA_TOKEN and
    TERTULIA_CA, and then to the profile that `tertulia login` saved. `timeout` limits each call,
    including its retries. `tracer` replaces the OpenTelemetry integration.
    """
    return Client(resolve(endpoints, token, ca, timeout), tracer or default_tracer())
