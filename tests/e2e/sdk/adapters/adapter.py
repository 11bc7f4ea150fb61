"""Runs the Python client for the driver: `adapter.py sync|asyncio SOCKET`. See driver.py for the protocol."""

import asyncio
import base64
import contextlib
import ctypes
import dataclasses
import gc
import json
import os
import queue
import signal
import socket
import sys
import threading
import time
import uuid
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path

import tertulia

POLL_SECONDS = 0.05
# How long the threads and sockets of a closed client may take to disappear.
CLEANUP_SECONDS = 30

driver = socket.socket(socket.AF_UNIX)
driver.connect(sys.argv[2])
write_lock, running, finished = threading.Lock(), set(), threading.Event()
running_batches = set()


def to_json(value):
    if isinstance(value, datetime):
        return value.isoformat(timespec="milliseconds").replace("+00:00", "Z")
    return dataclasses.asdict(value)


def emit(event, **fields):
    with write_lock:
        driver.sendall(json.dumps({"event": event} | fields, default=to_json).encode() + b"\n")


def describe(error):
    fields = {name: getattr(error, name, None) for name in ("code", "status", "request_id", "retryable", "dedup_id")}
    return fields | {"type": type(error).__name__, "text": str(error)}


def revive(value):
    match value:
        case {"$time": text}:
            return datetime.fromisoformat(text)
        case {"$duration": seconds}:
            return timedelta(seconds=seconds)
        case {"$uuid": text}:
            return uuid.UUID(text)
        case {"$outgoing": [body, options]}:
            return tertulia.OutgoingMessage(body, **options)
        case {"$reader": path}:
            return lambda: Path(path).read_text().strip()
    return value


parse = partial(json.loads, object_hook=revive)


def find_customer(order, depth):
    if not depth:
        raise LookupError("no customer")
    find_customer(order, depth - 1)


def bill(order):
    try:
        find_customer(order, 50)
    except LookupError as cause:
        raise TypeError("cannot bill order 17") from cause


class Clock:
    """Controls the time of all event loops, on which both clients run their timers."""

    def __init__(self):
        self.loops, self.real = set(), (asyncio.BaseEventLoop.time, asyncio.sleep)

    def pause(self):
        def paused_time(loop):
            self.loops.add(loop)
            return self.now

        def sleep(delay, *arguments, original=asyncio.sleep):
            if delay > 0 and sys._getframe(1).f_globals["__name__"].startswith("tertulia."):
                emit("sleeping")
            return original(delay, *arguments)

        self.now = time.monotonic()
        asyncio.BaseEventLoop.time, asyncio.sleep = paused_time, sleep
        emit("paused")

    def advance(self, seconds):
        self.now += seconds
        for loop in list(self.loops):
            loop.call_soon_threadsafe(lambda: None)

    def resume(self):
        asyncio.BaseEventLoop.time, asyncio.sleep = self.real


clock = Clock()


class ObservedBody(dict):
    """A JSON body that reports when it is serialized."""

    def items(self):
        emit("encoded")
        return [("padding", "x" * self["size"])]


@contextlib.contextmanager
def recorded(call):
    """Yields the body of a call. Runs the call in its trace, and records its error."""
    with contextlib.ExitStack() as stack:
        if "traceparent" in call:
            from opentelemetry import context, propagate

            stack.callback(context.detach, context.attach(propagate.extract(call)))
        try:
            if "observed_size" in call:
                yield ObservedBody(size=call["observed_size"])
            else:
                yield base64.b64decode(call["base64"]) if "base64" in call else call["body"]
        except tertulia.TertuliaError as error:
            call["result"] = {"error": describe(error)}


@contextlib.contextmanager
def invoking(client, command):
    """Yields the call, and a function that reports its result."""
    report = partial(emit, "returned", tag=command["tag"])
    try:
        yield (
            partial(getattr(client, command["method"]), *command["args"], **command["options"], **command["verbatim"]),
            report,
        )
    except (tertulia.TertuliaError, TypeError, ValueError) as error:
        results = [
            describe(result) if isinstance(result, Exception) else result for result in getattr(error, "results", ())
        ]
        report(error=describe(error) | {"results": results})


def record_spans():
    from opentelemetry import trace
    from opentelemetry.sdk.trace import SpanProcessor, TracerProvider

    class Reporter(SpanProcessor):
        def on_end(self, span):
            emit(
                "span",
                name=span.name,
                role=span.kind.name,
                attributes=dict(span.attributes),
                failed=not span.status.is_ok,
                id=f"{span.context.span_id:016x}",
                links=[f"{link.context.span_id:016x}" for link in span.links],
            )

    provider = TracerProvider()
    provider.add_span_processor(Reporter())
    trace.set_tracer_provider(provider)


def current_traceparent():
    if "opentelemetry.context" not in sys.modules:
        return None
    from opentelemetry import propagate

    propagate.inject(carrier := {})
    return carrier.get("traceparent")


@contextlib.contextmanager
def handling(message, default_action, handler):
    """Reports a message and performs its action. Yields that, and a function that says whether the handler must keep waiting."""

    def must_wait():
        if action == "wait" and message.cancelled.is_set():
            raise InterruptedError
        if action == "slow":
            return time.monotonic() < started + 1
        return action in ("wait", "hang", "block later") and not finished.is_set()

    started = time.monotonic()
    action = message.attributes.get("action", default_action)
    running.add(message)
    try:
        names = (
            "id",
            "content_type",
            "attributes",
            "attribute_types",
            "group",
            "priority",
            "failure_count",
            "uuid",
            "suspect",
            "dedup_id",
            "sender",
            "sent_at",
            "scheduled_at",
            "topic",
        )
        fields = {name: getattr(message, name) for name in names}
        emit(
            "handling",
            **fields,
            base64=base64.b64encode(message.body).decode(),
            handler=handler,
            running=[other.dedup_id for other in list(running)],
            members=dir(message) if action == "wait" else None,
            json=message.json() if message.content_type == "application/json" else None,
            traceparent=current_traceparent(),
        )
        if action == "raise":
            raise RuntimeError("é".ljust(5000, "🧉"))
        if action == "raise with cause":
            bill(message.body)
        if action == "retry" and message.failure_count == 0:
            raise tertulia.Retry(2)
        if action == "crash":
            os.kill(os.getpid(), signal.SIGKILL)
        if action == "postpone":
            raise tertulia.Postpone(timedelta(hours=1))
        if action == "postpone if suspect" and message.suspect:
            raise tertulia.Postpone(0)
        if action == "retry never":
            raise tertulia.Retry(1e30)
        if action == "reject":
            raise tertulia.Reject("out of coffee")
        yield action, must_wait
        if action.startswith("block"):
            emit("blocking")
            # A call through PyDLL holds the GIL. It fails if a signal interrupts it.
            while (descriptor := ctypes.PyDLL(None).open(f"{sys.argv[2]}.fifo".encode(), os.O_RDONLY)) < 0:
                pass
            os.close(descriptor)
    finally:
        running.remove(message)
        if message.cancelled.is_set():
            emit("cancelled", id=message.id)


def ignore_signal(*_):
    """Without a handler of its own, the adapter would have only a few seconds after a SIGTERM."""


@contextlib.contextmanager
def handling_batch(messages, default_action, handler):
    """Reports a batch. The caller handles its messages in order, each within `failing_alone`."""
    key = tuple(messages)
    running_batches.add(key)
    try:
        emit(
            "batch",
            ids=[message.id for message in messages],
            bodies=[message.text() for message in messages],
            handler=handler,
            running=[[message.text() for message in batch] for batch in list(running_batches)],
            traceparent=current_traceparent(),
        )
        yield
        if any(message.attributes.get("action", default_action) == "raise for batch" for message in messages):
            raise RuntimeError("the batch has failed")
    finally:
        running_batches.remove(key)


@contextlib.contextmanager
def failing_alone(message):
    try:
        yield
    except InterruptedError:
        raise
    except Exception as error:
        message.fail(error)


def consume_arguments(command, handler, stop):
    if command["signals"]:
        signal.signal(signal.SIGTERM, ignore_signal)

    def on_error(error, message):
        emit("error", **describe(error), id=message and message.id)

    options = command["options"] | {"stop": None if command["signals"] else stop, "on_error": on_error}
    if "queues" in command:
        return [{name: partial(handler, name=name) for name in command["queues"]}], options
    return [command["source"] if isinstance(command["source"], str) else tuple(command["source"]), handler], options


@contextlib.contextmanager
def reporting_stop():
    try:
        yield
        emit("stopped")
    except tertulia.TertuliaError as error:
        emit("stopped", error=describe(error))


@contextlib.contextmanager
def connecting():
    try:
        yield
    except (tertulia.TertuliaError, TypeError, ValueError) as error:
        emit("connected", error=describe(error))
        sys.exit()
    emit("connected")


def resources():
    """Returns the threads, open files and signal handlers of this process. asyncio keeps its own threads for DNS lookups."""
    gc.collect()
    found = {thread.name for thread in threading.enumerate() if not thread.name.startswith("asyncio")}
    for descriptor in os.listdir("/proc/self/fd"):
        with contextlib.suppress(FileNotFoundError):
            found.add(os.readlink(f"/proc/self/fd/{descriptor}"))
    return found | {signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)} - {ignore_signal}


class Sync:
    """Consumes on the main thread, which gets the signals, and reads commands on another."""

    def run(self):
        self.stop, commands = threading.Event(), queue.SimpleQueue()
        threading.Thread(target=self.read, args=[commands], daemon=True).start()
        baseline = resources()
        with connecting():
            self.client = tertulia.connect(**commands.get()["options"])
        while (command := commands.get())["command"] == "consume":
            self.consume(command)
        clock.resume()
        self.client.close()
        deadline = time.monotonic() + CLEANUP_SECONDS
        while (leaks := resources() - baseline) and time.monotonic() < deadline:
            time.sleep(POLL_SECONDS)
        with recorded(late := {"body": ""}) as body:
            self.client.send("closed", body)
        emit("closed", leaks=list(map(str, leaks)), **late["result"])

    def read(self, commands):
        for command in map(parse, driver.makefile(encoding="utf-8")):
            match command["command"]:
                case "call":
                    threading.Thread(target=self.call, args=[command]).start()
                case "invoke":
                    threading.Thread(target=self.invoke, args=[command]).start()
                case "consume" if command["background"]:
                    threading.Thread(target=self.consume, args=[command]).start()
                case "finish":
                    finished.set()
                case "stop":
                    self.stop.set()
                case "pause":
                    clock.pause()
                case "advance":
                    clock.advance(command["seconds"])
                case _:
                    commands.put(command)

    def call(self, command):
        def work(calls):
            for call in calls:
                with recorded(call) as body:
                    call["result"] = {
                        "id": getattr(self.client, command["method"])(command["target"], body, **call["options"])
                    }

        calls, parallel = command["calls"], command["parallel"]
        threads = [Caller(target=work, args=[calls[index::parallel]]) for index in range(parallel)]
        for thread in threads:
            thread.start()
        emit("started", tag=command["tag"])
        for thread in threads:
            thread.join()
        emit("returned", tag=command["tag"], results=[call["result"] for call in calls])

    def invoke(self, command):
        with invoking(self.client, command) as (call, report):
            report(value=call())

    def consume(self, command):
        def handler(message, name=None):
            with handling(message, command["action"], name) as (action, must_wait):
                while must_wait():
                    time.sleep(POLL_SECONDS)

        def batch_handler(messages, name=None):
            with handling_batch(messages, command["action"], name):
                for message in messages:
                    with failing_alone(message):
                        handler(message, name)

        arguments, options = consume_arguments(command, batch_handler if command["batch"] else handler, self.stop)
        with reporting_stop():
            (self.client.consume_batch if command["batch"] else self.client.consume)(*arguments, **options)


class Caller(threading.Thread):
    """A thread whose `start` returns once its first call has been handed to the client's event loop.

    A blocking call gives no other sign that it has been queued, and so is ordered before later calls.
    """

    def start(self):
        self.submitted = threading.Event()
        super().start()
        self.submitted.wait()

    def run(self):
        super().run()
        self.submitted.set()  # A call with an invalid argument never reaches the event loop.

    @staticmethod
    def submit(loop, *arguments, original=asyncio.BaseEventLoop.call_soon_threadsafe, **options):
        handle = original(loop, *arguments, **options)
        if isinstance(thread := threading.current_thread(), Caller):
            thread.submitted.set()
        return handle


class Async:
    async def run(self):
        self.stop, commands = asyncio.Event(), driver.makefile(encoding="utf-8")
        baseline = resources()
        with connecting():
            self.client = await tertulia.connect_async(**parse(commands.readline())["options"])
        async with asyncio.TaskGroup() as tasks:
            while (command := parse(await asyncio.to_thread(commands.readline)))["command"] != "close":
                match command["command"]:
                    case "call":
                        tasks.create_task(self.call(command))
                    case "invoke":
                        tasks.create_task(self.invoke(command))
                    case "consume":
                        tasks.create_task(self.consume(command))
                    case "finish":
                        finished.set()
                    case "stop":
                        self.stop.set()
                    case "pause":
                        clock.pause()
                    case "advance":
                        clock.advance(command["seconds"])
            clock.resume()
            await self.client.close()
        deadline, own = time.monotonic() + CLEANUP_SECONDS, {asyncio.current_task()}
        while (leaks := resources() - baseline | asyncio.all_tasks() - own) and time.monotonic() < deadline:
            await asyncio.sleep(POLL_SECONDS)
        with recorded(late := {"body": ""}) as body:
            await self.client.send("closed", body)
        emit("closed", leaks=list(map(str, leaks)), **late["result"])

    async def call(self, command):
        async def work(calls):
            for call in calls:
                with recorded(call) as body:
                    call["result"] = {
                        "id": await getattr(self.client, command["method"])(command["target"], body, **call["options"])
                    }

        calls, parallel = command["calls"], command["parallel"]
        workers = asyncio.gather(*(work(calls[index::parallel]) for index in range(parallel)))
        await asyncio.sleep(0)
        emit("started", tag=command["tag"])
        await workers
        emit("returned", tag=command["tag"], results=[call["result"] for call in calls])

    async def invoke(self, command):
        with invoking(self.client, command) as (call, report):
            report(value=await call())

    async def consume(self, command):
        async def handler(message, name=None):
            with handling(message, command["action"], name) as (action, must_wait):
                while must_wait():
                    with contextlib.suppress(asyncio.CancelledError if action == "hang" else ()):
                        await asyncio.sleep(POLL_SECONDS)

        async def batch_handler(messages, name=None):
            with handling_batch(messages, command["action"], name):
                for message in messages:
                    with failing_alone(message):
                        await handler(message, name)

        arguments, options = consume_arguments(command, batch_handler if command["batch"] else handler, self.stop)
        with reporting_stop():
            await (self.client.consume_batch if command["batch"] else self.client.consume)(*arguments, **options)


if "RECORD_SPANS" in os.environ:
    record_spans()
if sys.argv[1] == "sync":
    asyncio.BaseEventLoop.call_soon_threadsafe = Caller.submit
    Sync().run()
else:
    asyncio.run(Async().run())
