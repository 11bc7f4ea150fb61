"""A minimal HTTPS client that does not follow redirects and, by default, does not retry requests."""

import base64
import contextlib
import functools
import http.client
import json
import ssl
import time
from pathlib import Path

from .waiting import wait_until

NETWORK_ERRORS = (OSError, http.client.HTTPException)
# A node closes a connection that has been idle for 75 seconds. The client reconnects well before that.
MAX_IDLE_SECONDS = 30
RETRY_TIMEOUT_SECONDS = 90


def basic_auth(username, password):
    """Returns the Authorization header value for HTTP Basic authentication."""
    return "Basic " + base64.b64encode(f"{username}:{password}".encode()).decode()


def forged_signature(access_key_id, signed_headers="host;x-amz-date;x-amz-target"):
    """Returns the headers of an SQS request whose signature is well formed and current, but wrong."""
    now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    fields = (
        f"Credential={access_key_id}/{now[:8]}/a/sqs/aws4_request,SignedHeaders={signed_headers},Signature={'0' * 64}"
    )
    return [
        ("authorization", f"AWS4-HMAC-SHA256 {fields}"),
        ("x-amz-date", now),
        ("x-amz-target", "AmazonSQS.SendMessage"),
    ]


def tls_context(ca_file, alpn=None):
    """Returns a TLS context that trusts only `ca_file`."""
    return _cached_tls_context(Path(ca_file).read_text(), alpn)


@functools.cache
def _cached_tls_context(certificates, alpn):
    context = ssl.create_default_context(cadata=certificates)
    if alpn:
        context.set_alpn_protocols([alpn])
    return context


class Response:
    """A response that has been read completely. `json` is None unless the content type is JSON."""

    def __init__(self, request, raw):
        self.request, self.status, self.headers, self.body = request, raw.status, raw.headers, raw.read()
        is_json = self.body and "json" in self.headers.get("content-type", "")
        self.json = json.loads(self.body) if is_json else None

    @classmethod
    def read_from(cls, stream, request):
        """Reads an HTTP/1.1 response from a socket. `request` describes the request in failure messages."""
        raw = http.client.HTTPResponse(stream)
        raw.begin()
        return cls(request, raw)

    @property
    def text(self):
        return self.body.decode(errors="replace")

    @property
    def code(self):
        """The error code, if this is an error response."""
        return self.json.get("code") if isinstance(self.json, dict) else None

    def __repr__(self):
        return f"{self.request} -> {self.status} {self.text[:400]}"


class Client:
    """Sends requests to a port on this machine.

    By default each request uses a new connection, so the client survives node restarts and can be shared between
    threads. `keep_alive` reuses one connection. `source` is the local address to bind. If `retry_interval` is set,
    `expect` retries a request that returns 429 or 503 after that many seconds.
    """

    def __init__(
        self, port, ca_file, authorization=None, *, keep_alive=False, source=None, timeout=20, retry_interval=None
    ):
        self.port, self.ca_file, self.authorization = port, ca_file, authorization
        self.keep_alive, self.source, self.timeout, self.retry_interval = keep_alive, source, timeout, retry_interval
        self._connection, self._last_used = None, 0

    def _new_connection(self):
        return http.client.HTTPSConnection(
            "localhost",
            self.port,
            timeout=self.timeout,
            context=tls_context(self.ca_file),
            source_address=self.source and (self.source, 0),
        )

    def connect(self):
        """Connects immediately and disables reconnection: if the node closes the connection, the next request fails."""
        self.keep_alive, self._connection = True, self._new_connection()
        self._connection.connect()
        self._connection.auto_open = False
        return self

    def close(self):
        if self._connection:
            self._connection.close()

    def send(self, method, path, body=None, headers=(), chunked=False):
        """Sends a request and returns its connection, for a caller that reads the response later or as a stream.

        A bytes or str body is sent unchanged, and any other body as JSON. Headers whose value is None are omitted.
        """
        if self.keep_alive:
            connection = self._connection = self._connection or self._new_connection()
            if connection.auto_open and time.monotonic() - self._last_used > MAX_IDLE_SECONDS:
                connection.close()
            self._last_used = time.monotonic()
        else:
            connection = self._new_connection()
        defaults = {"authorization": self.authorization, "content-type": None if body is None else "application/json"}
        headers = {name: value for name, value in (defaults | dict(headers)).items() if value is not None}
        if not isinstance(body, (bytes, str, type(None))):
            body = json.dumps(body)
        with _closed_on_error(connection):
            connection.request(method, path, iter([body]) if chunked else body, headers, encode_chunked=chunked)
        return connection

    def request(self, method, path, body=None, headers=(), chunked=False):
        """Sends a request, as `send` does, and returns the `Response`."""
        connection = self.send(method, path, body, headers, chunked)
        description = f"{method} {path[:120]}" + (f" {body[:120]!r}" if isinstance(body, bytes) else "")
        with _closed_on_error(connection):
            response = Response(description, connection.getresponse())
        if not self.keep_alive:
            connection.close()
        return response

    def expect(self, status, method, path, body=None, headers=()):
        """Sends a request and asserts its status (a number or a range). Returns the body, parsed if it is JSON."""
        __tracebackhide__ = True
        response = None

        def is_final():
            nonlocal response
            response = self.request(method, path, body, headers)
            return not self.retry_interval or response.status not in (429, 503)

        wait_until(lambda: response, is_final, RETRY_TIMEOUT_SECONDS, self.retry_interval)
        if response.status not in (status if isinstance(status, range) else [status]):
            raise AssertionError(f"expected status {status}: {response}")
        return response.text if response.json is None else response.json


@contextlib.contextmanager
def _closed_on_error(connection):
    try:
        yield
    except NETWORK_ERRORS:
        connection.close()
        raise
