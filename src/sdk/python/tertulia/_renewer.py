"""The watchdog program, which extends a worker's leases even while its interpreter is blocked.

It runs as a script and imports only the standard library. Its standard input is a socket, on which
each line is a JSON list of commands or one event. The commands are the `on_` methods of `Renewer`.
The events are `ping`, `lost`, `repeated`, `stopped`, `synced` and `unauthorized`.
"""

from __future__ import annotations

import contextlib
import json
import math
import os
import random
import signal
import socket
import ssl
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from functools import cached_property, partial
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path
from typing import Any

TICK_SECONDS = 0.1
# Commands collect for this long, so that a busy worker does not wake this process for each one.
PAUSE_SECONDS = 0.02
ATTEMPT_SECONDS = 15
BATCH_ITEMS_MAX = 1000
REQUESTS_MAX = 64
HEARTBEAT_SECONDS = 10
HEARTBEAT_ATTEMPT_SECONDS = 5
LIVENESS_SECONDS = 5


class Lease:
    def __init__(self, source: Source, uuid: str, seconds: int, remaining: float) -> None:
        self.uuid = uuid
        self.source = source
        self.seconds = seconds
        self.is_extending = False
        self.renewed(remaining)

    def renewed(self, remaining: float) -> None:
        self.expiry = time.monotonic() + remaining
        # Infinite while a request is in flight. Both are infinite once the lease is lost.
        self.due = self.expiry - self.seconds * 2 / 3
        self.failures = 0

    def extension(self, receipt: str) -> dict[str, object]:
        fields: dict[str, object] = {"receipt": receipt, "lease_seconds": self.seconds}
        return fields if self.source.fail_on_expiry else fields | {"fail_on_expiry": False}


class Poll:
    def __init__(self, source: Source, size: int, wait_seconds: int) -> None:
        self.source = source
        self.size = size
        self.ends_by = time.monotonic() + wait_seconds + ATTEMPT_SECONDS
        self.due = 0.0
        self.receipts: list[str] = []


class Source:
    """A queue or subscription, with the options of its consumer."""

    def __init__(
        self,
        path: str,
        max_processing: float,
        kill_after: float,
        liveness_file: str | None = None,
        fail_on_expiry: bool = True,
    ) -> None:
        self.path = path
        self.max_processing = max_processing
        self.kill_after = kill_after
        self.liveness_file = liveness_file
        # False for the leases of handlers that have outlived their consumer.
        self.fail_on_expiry = fail_on_expiry
        # The index of the endpoint for the next request.
        self.endpoint = 0
        # A cautious guess, until the first message arrives.
        self.lease_seconds = 2
        self.is_given_up = False
        self.heartbeat_due = time.monotonic() + HEARTBEAT_SECONDS


class Renewer:
    """Only `_post` runs on other threads, one for each request."""

    def __init__(self, channel: socket.socket, parent: int | None) -> None:
        self._channel = channel
        self._parent = parent
        self._input = bytearray()
        self._output = bytearray()
        self._sources: dict[int, Source] = {}
        self._leases: dict[str, Lease] = {}
        self._polls: dict[str, Poll] = {}
        self._responses: deque[Callable[[], None]] = deque()
        self._requests = 0
        # For how long the worker has not responded.
        self._silence = 0.0
        self._limit = math.inf
        self._liveness_due = 0.0

    def on_connect(self, endpoints: list[str], ca: str | None, token_file: str | None) -> None:
        self._endpoints = endpoints
        self._ca = ca
        self._token_file = token_file

    def on_identify(self, headers: dict[str, str]) -> None:
        self._worker_headers = headers

    def on_token(self, token: str) -> None:
        self._token = token

    def on_source(self, source: int, *terms: Any) -> None:
        self._sources[source] = Source(*terms)

    def on_route(self, source: int, endpoint: int) -> None:
        self._sources[source].endpoint = endpoint

    def on_end(self, source: int) -> None:
        ended = self._sources.pop(source)
        self.on_drop([key for key, lease in self._leases.items() if lease.source is ended])
        self._polls = {key: poll for key, poll in self._polls.items() if poll.source is not ended}

    def on_sync(self) -> None:
        self._extend_leases(time.monotonic())
        self._emit("synced")

    def on_hold(self, source: int, seconds: int, leases: list[tuple[str, str, float]]) -> None:
        self._sources[source].lease_seconds = seconds
        for receipt, uuid, remaining in leases:
            self._leases[receipt] = Lease(self._sources[source], uuid, seconds, remaining)

    def on_drop(self, receipts: list[str]) -> None:
        for receipt in receipts:
            self._leases.pop(receipt, None)

    def on_stop(self, receipt: str) -> None:
        """Drops a lease, and reports `stopped` once no extension of it is in flight."""
        lease = self._leases.pop(receipt, None)
        if not (lease and lease.is_extending):
            self._emit("stopped", receipt)

    def on_poll(self, key: str, source: int, size: int, wait_seconds: int) -> None:
        if key not in self._polls or not self._polls[key].receipts:
            self._polls[key] = Poll(self._sources[source], size, wait_seconds)

    def on_polled(self, key: str) -> None:
        if poll := self._polls.pop(key, None):
            self.on_drop(poll.receipts)

    def run(self) -> None:
        ticked = time.monotonic() - TICK_SECONDS
        self._channel.settimeout(TICK_SECONDS)
        # A process that the worker has forked may keep the socket open after the worker's death.
        with self._channel, contextlib.suppress(ConnectionError):
            while self._read() and self._parent in (None, os.getppid()):
                while self._responses:
                    self._responses.popleft()()
                if (elapsed := time.monotonic() - ticked) >= TICK_SECONDS:
                    ticked += elapsed
                    if not self._silence:
                        self._emit("ping")
                    # If this process was suspended, the worker most likely was too.
                    self._silence += min(elapsed, 1)
                    self._check_limits()
                    self._extend_leases(ticked)
                    self._repeat_polls(ticked)
                    self._send_heartbeats(ticked)
                    self._show_liveness(ticked)
                time.sleep(PAUSE_SECONDS)

    def _read(self) -> bool:
        self._write()
        try:
            data = self._channel.recv(1 << 20)
        except TimeoutError:
            return True
        self._silence = 0
        *lines, self._input = (self._input + data).split(b"\n")
        for line in lines:
            for name, *arguments in json.loads(line):
                getattr(self, f"on_{name}")(*arguments)
        return bool(data)

    def _emit(self, *event: str) -> None:
        self._output += json.dumps(event).encode() + b"\n"

    def _write(self) -> None:
        if self._output:
            with contextlib.suppress(TimeoutError):
                del self._output[: self._channel.send(self._output)]

    def _check_limits(self) -> None:
        busy = {lease.source for lease in self._leases.values()}
        # Any handler may be the one that blocks, so the longest limit applies to all.
        self._limit = max([1, *(source.max_processing for source in busy)])
        for source in busy:
            was_given_up = source.is_given_up
            source.is_given_up = self._silence > self._limit
            if source.is_given_up and not was_given_up:
                uuids = [it.uuid for it in self._leases.values() if it.source is source]
                _warn(
                    "the interpreter has been blocked for longer than max_processing "
                    f"({self._limit:g} s), so the leases of these messages in "
                    f"{source.path.removeprefix('/v1/')} will expire: {', '.join(uuids[:100])}"
                )
        if self._parent and busy and all(self._silence > max(it.kill_after, 1) for it in busy):
            _warn(
                "a handler still blocks the interpreter after the grace period; killing the worker"
            )
            with contextlib.suppress(OSError):
                os.kill(self._parent, signal.SIGKILL)
            sys.exit()

    def _extend_leases(self, now: float) -> None:
        batches: dict[Source, dict[str, Lease]] = {}
        for receipt, lease in self._leases.items():
            # The expiry of an abandoned handler's lease is an estimate, so the broker decides.
            if now >= lease.expiry and lease.source.fail_on_expiry:
                cause = "timeout" if lease.due == math.inf or lease.failures else "expired"
                self._lose(receipt, lease, cause)
            elif now >= lease.due and not lease.source.is_given_up:
                batch = batches.setdefault(lease.source, {})
                if len(batch) < BATCH_ITEMS_MAX:
                    batch[receipt] = lease
        for source, batch in list(batches.items())[: REQUESTS_MAX - self._requests]:
            for lease in batch.values():
                lease.due = math.inf
                lease.is_extending = True
            items = [lease.extension(receipt) for receipt, lease in batch.items()]
            self._request(source, "settlements", {"extend": items}, partial(self._extended, batch))

    def _extended(self, batch: dict[str, Lease], response: dict[str, Any]) -> bool:
        results = {result["receipt"]: result for result in response.get("results", [])}
        is_served = True
        # The leases share their jitter, so that they are retried together.
        jitter = random.uniform(0.5, 1)
        for receipt, lease in batch.items():
            result = results.get(receipt, {})
            lease.is_extending = False
            if receipt not in self._leases:
                self._emit("stopped", receipt)
            if lease.expiry == math.inf or self._leases.get(receipt) is not lease:
                continue
            if result.get("status") == "done":
                lease.renewed(result.get("lease_remaining_ms", lease.seconds * 1000) / 1000)
            elif result.get("status") == "lost":
                self._lose(receipt, lease, "lease-lost")
            else:  # The lease is valid until it expires, whatever the error.
                is_served = False
                lease.failures += 1
                rounds, tried = divmod(lease.failures, len(self._endpoints))
                backoff = 0 if tried else min(rounds / 4, lease.seconds / 10, 5)
                lease.due = time.monotonic() + backoff * jitter
        return is_served

    def _lose(self, receipt: str, lease: Lease, cause: str) -> None:
        lease.expiry = math.inf
        lease.due = math.inf
        self._emit("lost", receipt, cause)

    def _repeat_polls(self, now: float) -> None:
        """Finds the leases in responses that a blocked worker cannot read, to extend them too."""
        for key, poll in self._polls.items():
            source = poll.source
            is_blocked = source.lease_seconds / 3 < self._silence < self._limit
            if is_blocked and self._leases and now >= poll.due and self._requests < REQUESTS_MAX:
                poll.due = math.inf
                self._emit("repeated", key)
                self._write()
                body = {"max_messages": poll.size, "wait_seconds": 0}
                self._request(source, "leases", body, partial(self._repeated, key), key)

    def _repeated(self, key: str, response: dict[str, Any]) -> bool:
        if poll := self._polls.get(key):
            for message in response.get("messages", []):
                remaining = message["lease_remaining_ms"] / 1000
                seconds = max(math.ceil(remaining), poll.source.lease_seconds)
                lease = Lease(poll.source, message["uuid"], seconds, remaining)
                self._leases[message["receipt"]] = lease
                poll.receipts.append(message["receipt"])
            if not poll.receipts and time.monotonic() < poll.ends_by:
                poll.due = time.monotonic() + poll.source.lease_seconds / random.uniform(3, 4)
        return "messages" in response

    def _send_heartbeats(self, now: float) -> None:
        """Shows the broker that the worker is alive and what it holds, unless a poll does."""
        for source in self._sources.values():
            # Extensions must always find room.
            if now < source.heartbeat_due or self._requests >= REQUESTS_MAX // 2:
                continue
            source.heartbeat_due = now + HEARTBEAT_SECONDS
            receipts = [key for key, it in self._leases.items() if it.source is source]
            is_polling = any(it.source is source for it in self._polls.values())
            if receipts or not is_polling or self._silence > HEARTBEAT_SECONDS:
                self._request(source, "heartbeats", {"receipts": receipts[:BATCH_ITEMS_MAX]}, None)

    def _show_liveness(self, now: float) -> None:
        """Touches the files, unless the worker is blocked for longer than any of its jobs may."""
        if now < self._liveness_due or self._silence > self._limit:
            return

        self._liveness_due = now + LIVENESS_SECONDS
        for path in filter(None, {source.liveness_file for source in self._sources.values()}):
            try:
                Path(path).touch()
            except OSError as error:
                _warn(f"cannot update liveness_file: {error}")

    def _request(
        self,
        source: Source,
        operation: str,
        body: object,
        on_response: Callable[[dict[str, Any]], bool] | None,
        key: str | None = None,
    ) -> None:
        """Makes one attempt. Moves on to the next node if `on_response` returns false.

        A heartbeat has no callback, and moves on only if the node itself has failed.
        """
        index = source.endpoint
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": "application/json"}
        headers |= self._worker_headers
        if key:
            headers["Idempotency-Key"] = key
        # Leave time to try another node if this one hangs.
        timeout = min(ATTEMPT_SECONDS, max(1, source.lease_seconds / 4))
        if not on_response:
            timeout = HEARTBEAT_ATTEMPT_SECONDS

        def attempt() -> None:
            path = f"{source.path}/{operation}"
            result = self._post(self._endpoints[index], path, headers, body, timeout)
            self._responses.append(partial(finish, *result))

        def finish(status: int, response: dict[str, Any]) -> None:
            self._requests -= 1
            is_served = on_response(response) if on_response else 0 < status < 500
            if not is_served and source.endpoint == index:
                source.endpoint = (index + 1) % len(self._endpoints)
            if status == 401:
                self._emit("unauthorized")
                if self._token_file:
                    with contextlib.suppress(OSError, ValueError), open(self._token_file) as file:
                        self._token = file.read().strip()

        self._requests += 1
        threading.Thread(target=attempt, name="tertulia-renewal", daemon=True).start()

    def _post(
        self, endpoint: str, path: str, headers: dict[str, str], body: object, timeout: float
    ) -> tuple[int, dict[str, Any]]:
        """Returns the status and the body of the response, or as much of that as there is."""
        scheme, _, host = endpoint.partition("://")
        status = 0
        with contextlib.suppress(Exception):
            connection = (
                HTTPSConnection(host, timeout=timeout, context=self._tls)
                if scheme == "https"
                else HTTPConnection(host, timeout=timeout)
            )
            with contextlib.closing(connection):
                connection.request("POST", path, json.dumps(body).encode(), headers)
                response = connection.getresponse()
                status = response.status
                if status == 200:
                    return status, dict(json.load(response))
        return status, {}

    @cached_property
    def _tls(self) -> ssl.SSLContext:
        return ssl.create_default_context(cadata=self._ca)


def _warn(text: str) -> None:
    with contextlib.suppress(OSError):
        os.write(2, f"tertulia: {text}\n".encode())


if __name__ == "__main__":
    # Do not keep the listening sockets of a server open.
    os.closerange(3, 1 << 16)
    Renewer(socket.socket(fileno=0), int(sys.argv[1])).run()
