"""Single HTTP requests. This is the only module that knows aiohttp."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

import aiohttp
from aiohttp.connector import Connection

from ._config import Config
from ._tasks import STALL_SECONDS, cancel_all, now, wait_all

KEEP_ALIVE_SECONDS = 30
_NO_TIMEOUT = aiohttp.ClientTimeout()


@dataclass(frozen=True, repr=False)
class HttpResponse:
    status: int
    headers: Mapping[str, str]
    content: bytes


class NetworkError(Exception):
    """A request got no response. The text never quotes what was sent or received."""


class TimedOut(NetworkError):
    """The client has stopped waiting."""


class TlsError(NetworkError):
    """The two sides do not agree on TLS."""


class CertificateError(TlsError):
    """The server's certificate could not be verified."""


class ConnectionPool:
    def __init__(self, config: Config) -> None:
        self._tls = config.tls
        if type(self._tls) is not ssl.SSLContext:  # gevent has replaced the class since `connect`.
            self._tls = ssl.create_default_context(cadata=config.ca)
        self._connector: _Connector | None = None

    def start(
        self,
        method: str,
        url: str,
        headers: Mapping[str, str],
        body: bytes = b"",
        on_write: Callable[[], None] = lambda: None,
    ) -> Exchange:
        """`on_write` is called just before the first byte is written, and may raise to stop it."""
        # A connector belongs to the event loop on which it is created.
        self._connector = self._connector or _Connector(
            ssl=self._tls,
            # Callers limit their own requests. A shared limit would let polls starve settlements.
            limit=0,
            keepalive_timeout=KEEP_ALIVE_SECONDS,
            # The default depends on what else is installed, and a node's address may change.
            resolver=aiohttp.ThreadedResolver(),
            use_dns_cache=False,
        )
        return Exchange(self._connector, method, url, headers, body, on_write)

    async def close(self) -> None:
        if self._connector:
            await self._connector.close()


class Exchange:
    """One request, which is sent at most once. Always `wait` for it."""

    def __init__(
        self,
        connector: _Connector,
        method: str,
        url: str,
        headers: Mapping[str, str],
        body: bytes,
        on_write: Callable[[], None],
    ) -> None:
        self._on_write = on_write
        self._connection: Connection | None = None
        self._response = asyncio.create_task(self._run(connector, method, url, headers, body))

    @property
    def is_written(self) -> bool:
        """Whether the server may have received any part of the request."""
        return self._connection is not None

    async def wait(self, timeout: float) -> HttpResponse:
        """Raises `NetworkError`, or the error of `on_write`. If cancelled, aborts the request."""
        started = now()
        try:
            await wait_all([self._response], timeout)
            if now() - started > max(timeout, 0) + STALL_SECONDS:
                # The response may have come while the loop was blocked.
                await wait_all([self._response], 1)
        finally:
            self.abort()
            await cancel_all([self._response])
            if not self._response.cancelled():
                self._response.exception()  # Keeps asyncio from logging an error as unhandled.

        if self._response.cancelled():
            raise TimedOut("timed out")
        return self._response.result()

    def abort(self) -> None:
        """Closes the connection, unless the response is complete."""
        # An orderly close would still send what is buffered, and then wait for the server.
        if self._connection and (transport := self._connection.transport):
            transport.abort()
        self._response.cancel()

    def begin_writing(self, connection: Connection) -> None:
        self._on_write()
        self._connection = connection

    async def _run(
        self, connector: _Connector, method: str, url: str, headers: Mapping[str, str], body: bytes
    ) -> HttpResponse:
        _current_exchange.set(self)

        # A session is cheap, and one that lived as long as the client would log an error if the
        # application did not close that.
        session = aiohttp.ClientSession(
            connector=connector,
            connector_owner=False,
            cookie_jar=aiohttp.DummyCookieJar(),
            timeout=_NO_TIMEOUT,
            middlewares=[_prevent_retry],
        )
        try:
            response = await session.request(
                method, url, headers=headers, data=body or None, allow_redirects=False
            )
            return HttpResponse(response.status, response.headers, await response.read())
        except (aiohttp.ClientError, aiohttp.http.HttpProcessingError, OSError) as error:
            raise _network_error(error) from None
        finally:
            session.detach()


_current_exchange: ContextVar[Exchange] = ContextVar("exchange")


class _Connector(aiohttp.TCPConnector):
    async def connect(self, *arguments: Any, **options: Any) -> Connection:
        """Returns a connection that has completed its handshake. aiohttp writes to it next."""
        connection = await super().connect(*arguments, **options)
        try:
            _current_exchange.get().begin_writing(connection)
        except BaseException:
            connection.release()
            raise
        return connection

    def __del__(self, *_: object) -> None:
        """Does not close the connections, which a forked process shares with its parent."""


async def _prevent_retry(
    request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    """Hides the errors after which aiohttp would send a GET, PUT or DELETE again."""
    try:
        return await send(request)
    except aiohttp.ClientConnectionError as error:
        raise _network_error(error) from None


def _network_error(error: BaseException) -> NetworkError:
    cause = error.__cause__ if isinstance(error.__cause__, OSError) else error

    if isinstance(cause, ssl.SSLCertVerificationError):
        return CertificateError(cause.verify_message)
    if isinstance(cause, ssl.SSLError) and cause.errno == ssl.SSL_ERROR_SSL:
        return TlsError(cause.reason)
    if isinstance(cause, OSError) and cause.strerror:
        return NetworkError(cause.strerror)

    # A protocol error can quote the response, which may contain receipts.
    return NetworkError(type(cause).__name__)
