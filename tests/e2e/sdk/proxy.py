"""An HTTP proxy that records requests and injects faults into them.

A fault is a coroutine function. It takes an `Exchange` and a coroutine function that forwards the request, and leaves
the response in the exchange. If it raises `ConnectionError`, the proxy closes the client's connection instead.
"""

import asyncio
import contextlib
import json
import math
import threading
import time
from dataclasses import dataclass, field
from datetime import datetime, timedelta

from harness.client import tls_context

HOP_BY_HOP = {"connection", "content-length", "keep-alive", "transfer-encoding"}
SETTLING_OPERATIONS = ("leases", "settlements")


@dataclass
class Exchange:
    """One request and its response. `operation` is the last segment of the path. Bodies are parsed if they are JSON."""

    endpoint: int
    operation: str
    headers: dict = field(repr=False)
    request: dict = field(repr=False)
    path: str = ""
    arrived_at: float = field(default_factory=time.monotonic)
    status: int | None = None
    response_headers: dict = field(default_factory=dict, repr=False)
    response: dict | str = field(default="", repr=False)
    # None if the client got no response.
    responded_at: float | None = None

    @property
    def succeeded(self):
        return self.status in range(200, 300)

    @property
    def messages(self):
        """The messages that the response delivers."""
        return self.response.get("messages", []) if self.succeeded else []

    @property
    def acks(self):
        """The receipts that the request acknowledges, whether it is a receive or a settlement request."""
        return self.request.get("settlements", self.request).get("ack", [])

    @property
    def results(self):
        """The results of the sends or settlements in the response."""
        return (
            self.response.get("settlements", self.response).get("results", [])
            if self.succeeded and self.response
            else []
        )


class Proxy:
    """Serves one plain HTTP endpoint for each node, until the sandbox closes. Any thread may call its methods."""

    def __init__(self, sandbox, nodes, first_port):
        self._nodes, self._ports = nodes, range(first_port, first_port + len(nodes))
        self.urls = [f"http://127.0.0.1:{port}" for port in self._ports]
        self._exchanges, self._faults, self._listeners, self._connections = [], {}, {}, {}
        self._loop = asyncio.new_event_loop()
        thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        thread.start()
        sandbox.cleanup.callback(self._close, thread)
        self.accept(*range(len(nodes)))

    def exchanges(self, *operations):
        """Returns the exchanges so far, including unfinished ones, in order of arrival."""
        return [exchange for exchange in list(self._exchanges) if exchange.operation in operations]

    def deliveries(self):
        """Returns the messages that the client has received so far, each after the time of its response."""
        return [
            (poll.responded_at, item)
            for poll in self.exchanges("leases")
            if poll.responded_at
            for item in poll.messages
        ]

    def settlements(self, action, status):
        """Returns the settlement results with this action and status that the client has received so far."""
        responses = [exchange for exchange in self.exchanges(*SETTLING_OPERATIONS) if exchange.responded_at]
        return [
            item
            for exchange in responses
            for item in exchange.results
            if (item["action"], item["status"]) == (action, status)
        ]

    def inject(self, operation, fault):
        """Applies `fault` to all later requests for `operation`. Returns `fault`."""
        self._faults[operation] = fault
        return fault

    def inject_into_acks(self, fault):
        """Applies `fault` to all later requests that acknowledge a message, and to no other receive or settlement. Returns `fault`."""
        for operation in SETTLING_OPERATIONS:
            self.inject(operation, only_if(lambda exchange: exchange.acks, fault))
        return fault

    def accept(self, *endpoints):
        self._run(self._accept(endpoints))

    def refuse(self, *endpoints):
        """Closes the ports of these endpoints and all connections to them."""
        self._run(self._refuse(endpoints))

    def _run(self, coroutine):
        asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    def _close(self, thread):
        self.refuse(*self._listeners)
        self._loop.call_soon_threadsafe(self._loop.stop)
        thread.join()
        self._loop.close()

    async def _accept(self, endpoints):
        for endpoint in endpoints:

            def connected(reader, writer, endpoint=endpoint):
                if endpoint not in self._listeners:
                    return writer.close()
                task = asyncio.create_task(self._serve(endpoint, reader, writer))
                self._connections[task] = endpoint
                task.add_done_callback(lambda task: (self._connections.pop(task), writer.close()))

            server = await asyncio.start_server(connected, "127.0.0.1", self._ports[endpoint], start_serving=False)
            self._listeners[endpoint] = server
            await server.start_serving()

    async def _refuse(self, endpoints):
        for endpoint in endpoints:
            self._listeners.pop(endpoint).close()
        await _cancel(*(task for task, endpoint in self._connections.items() if endpoint in endpoints))

    async def _serve(self, endpoint, reader, writer):
        upstream = _Upstream(self._nodes[endpoint])
        tasks = [asyncio.create_task(_read_message(reader))]
        try:
            with contextlib.suppress(OSError, EOFError):
                while True:
                    request = await tasks[0]
                    # Reading ahead detects a client that hangs up, which must also abort the request to the node.
                    tasks = [
                        asyncio.create_task(_read_message(reader)),
                        asyncio.create_task(self._respond(endpoint, request, upstream, writer)),
                    ]
                    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                    if not tasks[1].done():
                        return
                    tasks[1].result()
        finally:
            upstream.close()
            await _cancel(*tasks)

    async def _respond(self, endpoint, request, upstream, writer):
        line, headers, body = request
        path = line.split()[1].partition("?")[0]
        exchange = Exchange(endpoint, path.rpartition("/")[2], headers, json.loads(body or "{}"), path)
        self._exchanges.append(exchange)

        async def forward():
            status_line, exchange.response_headers, content = await upstream.request(request)
            is_json = content and "json" in exchange.response_headers.get("content-type", "")
            exchange.response = json.loads(content) if is_json else content.decode()
            exchange.status = int(status_line.split()[1])

        fault = self._faults.get(exchange.operation)
        await (fault(exchange, forward) if fault else forward())
        text = exchange.response if isinstance(exchange.response, str) else json.dumps(exchange.response)
        exchange.responded_at = time.monotonic()
        writer.write(_encode(f"HTTP/1.1 {exchange.status} -", exchange.response_headers, text.encode()))


class _Upstream:
    """The connection to a node on behalf of one client connection. It is opened on first use."""

    def __init__(self, node):
        self._node, self._reader, self._writer = node, None, None

    async def request(self, request):
        if not self._writer:
            self._reader, self._writer = await asyncio.open_connection(
                "127.0.0.1", self._node.port, ssl=tls_context(self._node.ca_file), server_hostname="localhost"
            )
        try:
            self._writer.write(_encode(*request))
            response = await _read_message(self._reader)
        except (OSError, EOFError):
            self.close()
            raise
        if response[1].get("connection") == "close":
            self.close()
        return response

    def close(self):
        if self._writer:
            self._writer.transport.abort()
        self._writer = None


async def _cancel(*tasks):
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def _read_message(reader):
    """Reads an HTTP/1.1 request or response. Returns its first line, headers and body."""
    line, *fields = (await reader.readuntil(b"\r\n\r\n")).decode().splitlines()[:-1]
    headers = {name.lower(): value.strip() for name, _, value in (field.partition(":") for field in fields)}
    body = await reader.readexactly(int(headers.get("content-length", 0)))
    while headers.get("transfer-encoding") == "chunked":
        size = int(await reader.readline(), 16)
        body += (await reader.readexactly(size + 2))[:-2]
        if size == 0:
            break
    return line, headers, body


def _encode(line, headers, body):
    fields = [f"{name}: {value}" for name, value in headers.items() if name not in HOP_BY_HOP]
    return "\r\n".join([line, *fields, f"content-length: {len(body)}", "", ""]).encode() + body


class DropResponses:
    """Lets the node process each request, and drops the first `limit` successful responses that match `where`."""

    def __init__(self, where=lambda exchange: True, limit=1):
        self.dropped, self._where, self._limit = [], where, limit

    async def __call__(self, exchange, forward):
        await forward()
        if exchange.succeeded and len(self.dropped) < self._limit and self._where(exchange):
            self.dropped.append(exchange)
            raise ConnectionError


async def until_served(exchange, forward):
    """Repeats a request while the node is overloaded, so that the client needs no retry. The request must be idempotent."""
    while True:
        with contextlib.suppress(OSError, EOFError):
            await forward()
            if exchange.status not in (429, 503) and not any(
                item["status"] == "unknown" or item.get("retryable") for item in exchange.results
            ):
                return
        await asyncio.sleep(0.2)


class Gate:
    """Holds back requests until it is opened. Then forwards them, through `fault` if there is one."""

    def __init__(self, fault=None):
        self.held, self._fault, self._is_open, self._waiters = [], fault, False, []

    async def __call__(self, exchange, forward):
        opened = asyncio.Event()
        self._waiters.append((asyncio.get_running_loop(), opened))
        if not self._is_open:
            self.held.append(exchange)
            await opened.wait()
        await (self._fault(exchange, forward) if self._fault else forward())

    def open(self):
        self._is_open = True
        for loop, opened in list(self._waiters):
            loop.call_soon_threadsafe(opened.set)


async def hang(exchange, forward):
    """Neither forwards the request nor responds."""
    await asyncio.sleep(math.inf)


def cut_after(seconds):
    """Closes the connection if the node has not responded in time, as a proxy with a short timeout does."""
    return lambda exchange, forward: asyncio.wait_for(forward(), seconds)


def respond(status, body, headers):
    """Responds without forwarding the request."""

    async def fault(exchange, forward):
        exchange.status, exchange.response, exchange.response_headers = status, body, headers

    return fault


def problem(status, code, retry_after=0, retryable=True):
    """Responds with an error, as a node does if it has not stored anything."""
    body = {
        "status": status,
        "code": code,
        "detail": "injected",
        "retryable": retryable,
        "outcome": "not_stored",
        "request_id": "injected",
        "new_field": [],
    }
    return respond(status, body, {"content-type": "application/problem+json", "retry-after": retry_after})


def only_if(condition, fault):
    """Applies `fault` to the requests that match `condition`, and forwards the others."""
    return lambda exchange, forward: fault(exchange, forward) if condition(exchange) else forward()


def shift_clock(seconds):
    """Shifts the timestamps in responses. A client cannot tell this from its own clock being off the other way."""

    async def fault(exchange, forward):
        await forward()
        exchange.response_headers.pop("date", None)
        for item in exchange.messages + exchange.results:
            for name in item.keys() & {"sent_at", "lease_expires_at"}:
                item[name] = (datetime.fromisoformat(item[name]) + timedelta(seconds=seconds)).isoformat()

    return fault
