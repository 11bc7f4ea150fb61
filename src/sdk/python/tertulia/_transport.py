"""Sends HTTP requests, classifies their failures, and chooses where and when to retry."""

from __future__ import annotations

import asyncio
import json
import random
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from ._config import Config
from ._credentials import Credentials
from ._endpoints import Endpoints
from ._errors import (
    InvalidRequest,
    OutcomeUnknown,
    RateLimited,
    TertuliaError,
    Unavailable,
    error_class,
    outcome_unknown,
)
from ._http import CertificateError, ConnectionPool, HttpResponse, NetworkError, TimedOut, TlsError
from ._silence import PROBE_TIMEOUT_SECONDS, SilenceMonitor
from ._tasks import cancel_all, now, spawn

ATTEMPT_SECONDS = 15.0
BACKOFF_MIN_SECONDS = 0.1
BACKOFF_MAX_SECONDS = 5.0
UNTRUSTED = "untrusted-certificate"
UNEXPECTED = "unexpected-response"
# As `Request.expects`, accepts any JSON object, and a response without content.
ANY_OBJECT = "*"
# How long a call waits for a function or a file to replace a token that the broker has rejected.
TOKEN_RENEWAL_SECONDS = 10

Source = str | tuple[str, str]


def source_name(source: Source) -> str:
    return source if isinstance(source, str) else "/".join(source)


def source_path(source: Source) -> str:
    """Returns the path of a queue, or of a subscription given as (topic, subscription)."""
    if isinstance(source, str):
        return f"/v1/queues/{check_name(source)}"
    topic, subscription = source
    return f"{topic_path(topic)}/subscriptions/{check_name(subscription)}"


def topic_path(topic: str) -> str:
    return f"/v1/topics/{check_name(topic)}"


def check_name(name: str) -> str:
    # A name such as ".." would address a different resource, even if it were escaped.
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}", name):
        raise InvalidRequest(
            f"invalid name {name!r}: use 1 to 128 characters from A-Z a-z 0-9 . _ - "
            "and start with a letter or digit",
            code="validation-failed",
        )
    return name


@dataclass(frozen=True, repr=False)
class Request:
    method: str
    path: str
    body: bytes
    headers: Mapping[str, str]
    # A field that tells the broker's response from a proxy's. Without one, the status must be 204.
    expects: str | None = None
    # Called just before the first byte is written. It may raise to prevent that.
    on_write: Callable[[], None] = lambda: None
    # Whether a second copy does no harm. If not, an attempt that has been written keeps waiting
    # for a silent node, and `Transport.call` makes no other after one that may have taken effect.
    is_repeatable: bool = True
    # Called if it does keep waiting, after the client has moved to another node.
    on_stranded: Callable[[], None] = lambda: None
    is_long_poll: bool = False


@dataclass(frozen=True, repr=False)
class Response:
    entries: list[dict[str, Any]]
    request_id: str | None
    body: dict[str, Any]


class Transport:
    """The connection pool, and the endpoints that requests currently use."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self.credentials = Credentials(config)
        self.worker_headers = config.worker_headers()
        # Whether a broker has responded, which shows that the endpoints and the CA are right.
        self.is_connected = False
        self.timeout = config.timeout
        self.endpoints = Endpoints(config.endpoints)
        self._pool = ConnectionPool(config)
        self._monitor = SilenceMonitor(self.endpoints, self._probe)
        # The search for a dispatcher has at most one probe in flight.
        self._identifying: set[asyncio.Task[None]] = set()

    async def close(self) -> None:
        self.credentials.close()
        await self._monitor.close()
        await cancel_all(self._identifying)
        await self._pool.close()

    def _headers(self, request: Request) -> dict[str, str]:
        headers = {
            "Authorization": f"Bearer {self.credentials.token}",
            "Content-Type": "application/json",
            **request.headers,
        }
        is_consumer = request.path.endswith(("/leases", "/settlements"))
        return headers | self.worker_headers if is_consumer else headers

    async def call(
        self, request: Request, timeout: float, attempt_seconds: float = ATTEMPT_SECONDS
    ) -> Response:
        """Retries a request until it succeeds, fails permanently, or `timeout` has passed."""
        deadline = now() + timeout
        failover = Failover(self)
        is_ambiguous = False
        while True:
            try:
                return await failover.attempt(request, min(attempt_seconds, deadline - now()))
            except TertuliaError as error:
                if isinstance(error, OutcomeUnknown) and not request.is_repeatable:
                    await failover.back_off(error, now())  # The next call should try another node.
                    raise outcome_unknown(error) from None
                if not error.retryable:
                    raise
                is_ambiguous |= isinstance(error, OutcomeUnknown)
                await failover.back_off(error, deadline)
                if now() >= deadline:
                    raise (outcome_unknown(error) if is_ambiguous else error) from None

    async def exchange(self, endpoint: str, request: Request, timeout: float) -> Response:
        """Makes one attempt. Raises `OutcomeUnknown` if it may have taken effect."""
        url = endpoint + request.path
        headers = self._headers(request)
        exchange = self._pool.start(request.method, url, headers, request.body, request.on_write)

        def on_silence() -> None:
            if request.is_repeatable or not exchange.is_written:
                exchange.abort()
            else:
                request.on_stranded()

        with self._monitor.watch(endpoint, request.is_long_poll, on_silence):
            try:
                response = await exchange.wait(timeout)
            except NetworkError as error:
                self.endpoints.record_no_response(endpoint)
                raise _no_response(endpoint, error, exchange.is_written) from None

        self._monitor.record_response(endpoint)
        self._follow_dispatcher(endpoint, request.path, response.headers)
        return _parse(endpoint, request, response)

    def _follow_dispatcher(self, endpoint: str, path: str, headers: Mapping[str, str]) -> None:
        dispatchers = self.endpoints.dispatchers
        if "X-Node-Stopping" in headers:
            dispatchers.avoid(endpoint)

        if dispatcher := headers.get("X-Dispatcher"):
            dispatchers.check_identity(endpoint, dispatcher)
            dispatchers.record_forward(path, dispatcher)
            if not self._identifying and (url := dispatchers.next_probe(dispatcher)):
                spawn(self._identifying, self._identify(url))

    async def _identify(self, endpoint: str) -> None:
        dispatchers = self.endpoints.dispatchers
        exchange = self._pool.start("GET", f"{endpoint}/readyz", {})
        try:
            response = await exchange.wait(PROBE_TIMEOUT_SECONDS)
        except NetworkError:
            response = None

        if response and response.status < 500:
            dispatchers.record_identity(endpoint, response.headers.get("X-Node-Id"))
        else:
            dispatchers.avoid(endpoint)

    async def _probe(self, endpoint: str) -> bool:
        try:
            await self._pool.start("GET", f"{endpoint}/livez", {}).wait(PROBE_TIMEOUT_SECONDS)
        except NetworkError:
            return False
        return True


class Failover:
    """The retry state of one call."""

    def __init__(
        self, transport: Transport, backoff_max_seconds: float = BACKOFF_MAX_SECONDS
    ) -> None:
        self._transport = transport
        self._backoff_max_seconds = backoff_max_seconds
        self._endpoint = transport.endpoints.current
        # The endpoint of each failed attempt of this round.
        self._failures: list[str] = []
        self._misconfigured: set[str] = set()
        self._renewal_deadline: float | None = None
        self._retry_after = 0.0
        self._backoff = BACKOFF_MIN_SECONDS

    async def attempt(self, request: Request, timeout: float) -> Response:
        """Makes one attempt, and a second one if the token has been renewed."""
        credentials = self._transport.credentials
        deadline = now() + timeout
        if not credentials.token:
            await credentials.refresh(timeout)
        token = credentials.token
        try:
            return await self._exchange(request, deadline - now())
        except TertuliaError as error:
            if error.status != 401 or not credentials.source:
                raise
            if credentials.token == token:
                await credentials.refresh(deadline - now())
            if credentials.token == token:
                raise
        return await self._exchange(request, timeout)

    async def _exchange(self, request: Request, timeout: float) -> Response:
        transport = self._transport
        endpoint = self._endpoint = transport.endpoints.choose(request.path)
        started = now()
        try:
            response = await transport.exchange(endpoint, request, timeout)
        except TertuliaError as error:
            # An idle worker may have had no response yet, but only a broker holds a poll open.
            is_long = request.expects == "messages" and now() - started > 1
            transport.is_connected |= is_long and error.code != UNTRUSTED
            self._classify(endpoint, error)
            raise
        transport.is_connected = True
        transport.endpoints.record_success(endpoint)
        return response

    def _classify(self, endpoint: str, error: TertuliaError) -> None:
        """Decides whether errors are retryable that are routine only for a client that worked."""
        transport = self._transport
        # A proxy's limit on the size of a request does not go away.
        is_refused = error.code == UNEXPECTED and not error.retryable and error.status != 413
        if is_refused or error.code == UNTRUSTED:
            self._misconfigured.add(endpoint)
            # If no endpoint has ever worked, waiting would only hide a wrong URL or CA.
            has_others = not self._misconfigured.issuperset(transport.endpoints.urls)
            error.retryable = transport.is_connected or has_others
            return
        self._misconfigured.clear()
        if error.status == 401 and transport.credentials.source and transport.is_connected:
            self._renewal_deadline = self._renewal_deadline or now() + TOKEN_RENEWAL_SECONDS
            error.retryable = now() < self._renewal_deadline

    async def back_off(
        self,
        error: TertuliaError,
        deadline: float,
        report: Callable[[TertuliaError], None] = lambda _: None,
    ) -> None:
        """Prepares the attempt after a retryable error. Returns by `deadline`.

        Reports the error only if no other endpoint is left to try at once.
        """
        self._retry_after = max(self._retry_after, error.retry_after)
        if not isinstance(error, RateLimited) and self._fail_over():
            return

        report(error)
        self._failures.clear()
        delay = max(self._backoff, self._retry_after) + random.uniform(0, self._backoff)
        self._backoff = min(2 * self._backoff, self._backoff_max_seconds / 2)
        self._retry_after = 0
        await asyncio.sleep(min(delay, deadline - now()))

    def _fail_over(self) -> bool:
        """Leaves the failed endpoint, and returns whether this round has another one to try."""
        endpoints = self._transport.endpoints
        endpoints.leave(self._endpoint, self._failures)

        usable = endpoints.usable()
        if self._endpoint in usable:
            self._failures.append(self._endpoint)
        return len(self._failures) < len(usable) or self._endpoint not in usable


def _no_response(endpoint: str, cause: NetworkError, is_written: bool) -> TertuliaError:
    code = "timeout" if isinstance(cause, TimedOut) else "connection-failed"
    if isinstance(cause, CertificateError):
        code = UNTRUSTED
        problem = f"the TLS certificate of {endpoint} is not trusted"
        remedy = "check the host name, and pass the cluster's CA as ca= or in TERTULIA_CA"
    elif isinstance(cause, TlsError):
        problem = f"TLS with {endpoint} failed"
        remedy = "check that this port serves HTTPS, and the TLS settings of any proxy"
    else:
        problem = f"no response from {endpoint}"
        remedy = "check that the node is running and reachable"

    kind = OutcomeUnknown if is_written else Unavailable
    return kind(f"{problem}: {cause}; {remedy}", code=code, retryable=True)


def _parse(endpoint: str, request: Request, response: HttpResponse) -> Response:
    try:
        body = json.loads(response.content)
    except ValueError:
        body = None
    status, request_id = response.status, response.headers.get("X-Request-Id")
    is_success = 200 <= status < 300
    if request.expects == ANY_OBJECT:
        is_empty = status in (202, 204) and not response.content
        if is_empty or (is_success and isinstance(body, dict)):
            return Response([], request_id, body or {})

        # Under /v1, such a response comes from a proxy. Elsewhere, it may be what the route serves.
        if status < 400 and not request.path.startswith("/v1/"):
            detail = (
                f"{endpoint} returned HTTP {status} without a JSON object; "
                "request supports only JSON routes, so use an HTTP client for this one"
            )
            raise TertuliaError(detail, code="not-json", status=status, request_id=request_id)
    elif not request.expects:
        if status == 204:
            return Response([], request_id, {})
    elif is_success and isinstance(body, dict) and request.expects in body:
        entries = body[request.expects]
        return Response(entries if isinstance(entries, list) else [], request_id, body)

    fields = {}
    if isinstance(body, dict) and {"code", "detail", "retryable"} <= body.keys():
        kind = error_class(status, body.get("outcome"))
        code, detail = body["code"], str(body.get("detail", ""))
        fields = {error["field"]: error["message"] for error in body.get("errors", [])}
        detail += "".join(
            f"; {name}: {text}" for name, text in fields.items() if text not in detail
        )
        retryable = bool(body.get("retryable"))
        request_id = body.get("request_id", request_id)
    else:
        # A proxy responded, and it may have forwarded the request first.
        is_ambiguous = is_success or status >= 500
        kind = error_class(status, "unknown" if is_ambiguous else None)
        code = UNEXPECTED
        detail = f"unexpected HTTP {status} response from {endpoint}; check the URL and any proxy"
        retryable = is_ambiguous or status in (408, 429)
    retry_after = response.headers.get("Retry-After", "")
    raise kind(
        detail,
        code=code,
        status=status,
        request_id=request_id,
        retryable=retryable,
        retry_after=int(retry_after) if retry_after.isdecimal() else 0,
        fields=fields,
    )
