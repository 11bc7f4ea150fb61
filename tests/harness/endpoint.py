"""An HTTPS server for webhooks to call. Requires `openssl`."""

import contextlib
import http.server
import json
import socket
import socketserver
import ssl
import subprocess
import threading
import time
from typing import NamedTuple

from .waiting import wait_until

TIMEOUT_SECONDS = 90


class Request(NamedTuple):
    path: str
    headers: dict
    body: bytes
    client_port: int
    time: float

    @property
    def json(self):
        return json.loads(self.body)


class Endpoint(socketserver.ThreadingTCPServer):
    """Records every connection and request. It echoes challenges and acknowledges messages, unless told otherwise.

    `responders` maps a path to a function that takes a message's `Request`, and returns a status or a status and headers.
    `challenge_responses` maps a path to the status, headers and body to return for a challenge.
    `connections` has the destination address of each connection.
    With `closes_connections`, the server closes each connection after one response, without announcing it.
    """

    daemon_threads, request_queue_size = True, 128

    def __init__(self, sandbox, host="127.0.0.1", names="IP:127.0.0.1"):
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        super().__init__((host, 0), _Handler)
        self.port = self.server_address[1]
        self.ca_file, key = (sandbox.directory / f"endpoint-{self.port}.{suffix}" for suffix in ("pem", "key"))
        subprocess.run(
            [
                "openssl",
                "req",
                "-x509",
                "-newkey",
                "ec",
                "-pkeyopt",
                "ec_paramgen_curve:P-256",
                "-nodes",
                "-subj",
                f"/CN=endpoint-{self.port}",
                "-addext",
                f"subjectAltName={names}",
                "-addext",
                "basicConstraints=critical,CA:FALSE",
                "-keyout",
                key,
                "-out",
                self.ca_file,
            ],
            check=True,
            capture_output=True,
        )
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.tls.load_cert_chain(self.ca_file, key)
        self.settings = {"WEBHOOKS__ENABLED": "true", "WEBHOOKS__ALLOW": "127.0.0.1", "WEBHOOKS__CA_FILE": self.ca_file}
        self.responders, self.challenge_responses, self.closes_connections = {}, {}, False
        self.connections, self.challenges, self.deliveries = [], [], []
        threading.Thread(target=self.serve_forever, args=[0.1], daemon=True).start()
        sandbox.cleanup.callback(self.server_close)
        sandbox.cleanup.callback(self.shutdown)

    def url(self, path="/", host="127.0.0.1"):
        return f"https://{host}:{self.port}{path}"

    def received(self, path):
        return [it for it in self.deliveries if it.path == path]

    def wait_for(self, path, count):
        """Waits for at least `count` deliveries to `path`, and returns all of them."""
        wait_until(
            lambda: f"{path} gets {count} deliveries, but got {len(self.received(path))}",
            lambda: len(self.received(path)) >= count,
            TIMEOUT_SECONDS,
        )
        return self.received(path)

    def verify_request(self, request, client_address):
        self.connections.append(request.getsockname()[0].removeprefix("::ffff:"))
        return True

    def finish_request(self, request, client_address):
        request.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        # A node may reject the certificate, time out or be killed.
        with contextlib.suppress(OSError), self.tls.wrap_socket(request, server_side=True) as stream:
            super().finish_request(stream, client_address)

    def respond(self, request):
        if request.json.get("type") == "webhook.challenge":
            self.challenges.append(request)
            return self.challenge_responses.get(request.path, (200, {}, request.json["challenge"].encode()))
        self.deliveries.append(request)
        response = self.responders.get(request.path, lambda _: 200)(request)
        status, headers = response if isinstance(response, tuple) else (response, {})
        return status, headers, b"" if status == 204 else b"private response"


class _Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self):
        length = int(self.headers["content-length"])
        if len(body := self.rfile.read(length)) < length:
            raise ConnectionError("the request is incomplete")
        headers = {name.lower(): value for name, value in self.headers.items()}
        status, headers, body = self.server.respond(
            Request(self.path, headers, body, self.client_address[1], time.monotonic())
        )
        self.send_response(status)
        for name, value in (headers | {"content-length": len(body)}).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)
        self.close_connection = self.server.closes_connections

    def log_message(self, *_):
        pass
