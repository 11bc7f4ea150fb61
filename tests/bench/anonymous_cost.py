#!/usr/bin/env python3
"""Measures the CPU time and memory that a client without valid credentials can make a node spend.

    tests/bench/anonymous_cost.py BINARY [--seconds N] [--only REGEX] [--all]

Covers every route with every kind of invalid credentials, the SQS API, every HTTP/2 and WebSocket frame type, TLS
handshakes and the cluster port. CPU time is that of the node's process, so other load on the machine matters little.
The overhead of TLS records and TCP segments is not counted, so an attacker has to send more bytes than are shown.

A case is an outlier if it costs over four times as much as a request for an unknown path, both per request or frame and
per byte, or if resident memory grows by more than one address may use. Password hashes and OIDC signature checks are
limited per address, and are only labeled. An expensive page is not an outlier if the node paces it. Exits with 1 if there is an outlier.
"""

import argparse
import base64
import contextlib
import dataclasses
import gzip
import itertools
import json
import os
import re
import socket
import ssl
import struct
import subprocess
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness import MIB, Sandbox, basic_auth, exit_on_sigterm, forged_signature, http2, wait_until
from harness.http2 import CONTINUATION, DATA, END_HEADERS, END_STREAM, HEADERS, PING, RESET, SETTINGS, UNKNOWN, frame

PRIORITY, PUSH_PROMISE, GOAWAY, WINDOW_UPDATE, PADDED = 2, 5, 7, 8, 8
OUTLIER_FACTOR = 4
# The SYN, ACK and FIN segments of a connection, and the client's part of a TLS handshake.
TCP_BYTES, TLS_BYTES = 3 * 40, 600
# What one address may use: half of the anonymous pools, and two password hashes. The allocator may not have
# returned the memory of a third, finished hash yet.
MEMORY_BYTES_MAX = (48 // 2 + 3 * 32) * MIB
# The limit on one address's requests to the paced routes, per second and in a burst.
PACED_RATE, PACED_BURST = 50, 100
# The limit on one address's invalid OIDC tokens in ten seconds.
OIDC_FAILURES_MAX = 100
PACED = [
    "/",
    "/console/all.js",
    "/console/all.css",
    "/docs",
    "/docs/",
    "/docs/websocket",
    "/openapi.json",
    "/openapi.yaml",
    "/mom/docs/",
    "/mom/openapi.json",
    "/mom/openapi.yaml",
    "/metrics",
]
JSON = ("content-type", "application/json")
UPGRADE = (
    b"GET /v1/connect HTTP/1.1\r\nhost: localhost\r\nconnection: upgrade\r\nupgrade: websocket\r\n"
    b"sec-websocket-version: 13\r\nsec-websocket-key: a2V5\r\nsec-websocket-protocol: tertulia.v1\r\n\r\n"
)


def base64url(data):
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def oidc_settings(directory):
    """Configures an RSA key and a P-384 key, whose signatures are the slowest to check. Each is named after its algorithm."""
    command = "openssl ecparam -name secp384r1 -genkey -noout | openssl ec -pubout -outform DER"
    point = subprocess.run(command, shell=True, check=True, capture_output=True).stdout[-96:]
    keys = [
        {"kid": "ES384", "kty": "EC", "crv": "P-384", "x": base64url(point[:48]), "y": base64url(point[48:])},
        {"kid": "RS256", "kty": "RSA", "e": "AQAB", "n": base64url(b"\xff" + os.urandom(510) + b"\xff")},
    ]
    (path := directory / "jwks.json").write_text(json.dumps({"keys": keys}))
    settings = {
        "ISSUER": "https://id.example.com",
        "AUDIENCE": "tertulia",
        "JWKS_FILE": path,
        "MAPPINGS": "[{ group = 'users', role = 'user' }]",
    }
    return {f"AUTH__OIDC__{name}": value for name, value in settings.items()}


def forged_token(algorithm, key_id=None):
    header = json.dumps({"alg": algorithm, "kid": key_id or algorithm}).encode()
    signature = os.urandom(96) if algorithm == "ES384" else b"\x01" + os.urandom(511)
    return "Bearer " + ".".join(map(base64url, (header, b'{"sub":"unknown"}', signature)))


def signature_cases():
    tokens = {
        "RSA-4096": forged_token("RS256"),
        "P-384": forged_token("ES384"),
        "unknown key": forged_token("ES384", "unknown"),
    }
    for name, token in tokens.items():
        yield (
            f"OIDC signature, {name}",
            lambda it, token=token: it.requests("GET", "/v1/queues", [("authorization", token)]),
        )


class Attacker:
    """Sends one kind of input. Each public method sends a batch, waits until it is processed, and returns its size."""

    def __init__(self, node, source):
        self.node, self.source, self.sent_bytes = node, source, 0
        self.stream = self.frames = self.ids = None

    def _send(self, stream, data):
        self.sent_bytes += len(data)
        stream.sendall(data)

    def requests(self, method, path, headers=(), body=b"", count=32):
        """Sends concurrent requests on one HTTP/2 connection, and reads the responses."""
        if not self.stream:
            (self.stream, self.frames), self.ids = self._connect_http2(), itertools.count(1, 2)
        block, ids = http2.header_block(method, path, headers), set(itertools.islice(self.ids, count))
        self._send(self.stream, b"".join(http2.request(n, block, body) for n in sorted(ids)))
        received = 0
        for kind, flags, n, payload in self.frames:
            received += len(payload) * (kind == DATA)
            if kind == RESET or kind in (DATA, HEADERS) and flags & END_STREAM:
                ids.discard(n)
            if not ids:
                break
        assert not ids, f"the node closed the connection during {method} {path}"
        if received:
            self.stream.sendall(frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", received)))
        return count

    def _connect_http2(self):
        stream = http2.connect(self.node, window=1 << 30, source=self.source)
        stream.sendall(frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", 1 << 30)))
        frames = http2.read_frames(stream)
        http2.synchronize(stream, frames)
        return stream, frames

    def _finish(self, stream, data):
        """Sends `data`, ends the connection, and waits until the node has ended it too."""
        with stream, contextlib.suppress(OSError):
            self._send(stream, data)
            socket.socket.shutdown(stream, socket.SHUT_WR)
            while socket.socket.recv(stream, MIB):
                pass

    def http2_frames(self, data, count):
        self.sent_bytes += TCP_BYTES + TLS_BYTES
        stream, frames = self._connect_http2()
        with stream, contextlib.closing(frames), contextlib.suppress(OSError):
            self._send(stream, data)
            http2.synchronize(stream, frames)
        return count

    def http1(self, data, count=1):
        """The last request in `data` must close the connection."""
        self.sent_bytes += TCP_BYTES + TLS_BYTES
        with self.node.connect(source=self.source) as stream, contextlib.suppress(OSError):
            self._send(stream, data)
            while stream.recv(MIB):
                pass
        return count

    def websocket(self, data, count):
        self.sent_bytes += TCP_BYTES + TLS_BYTES
        stream = self.node.connect(source=self.source)
        self._send(stream, UPGRADE)
        assert stream.recv(4096).startswith(b"HTTP/1.1 101")
        self._finish(stream, data)
        return count

    def tcp(self, data, port=None):
        self._finish(self.node.connect(tls=False, source=self.source, port=port), data)
        self.sent_bytes += TCP_BYTES
        return 1

    def udp(self, size, count=32):
        """Sends datagrams to the cluster port. A batch fits in the node's receive buffer."""
        with socket.socket(type=socket.SOCK_DGRAM) as udp:
            udp.bind((self.source, 0))
            for _ in range(count):
                # The size includes the IP and UDP headers.
                self.sent_bytes += 28 + udp.sendto(os.urandom(size), ("127.0.0.1", self.node.peer_port))
        is_read = re.compile(rf":{self.node.peer_port:04X} \S+ \S+ \S+:0{{8}} ")
        wait_until("the datagrams are read", lambda: is_read.search(Path("/proc/net/udp").read_text()), interval=0.001)
        return count


def route_cases(node):
    def random_tail(token):
        return "Bearer " + token[:4] + base64url(os.urandom(32))

    key = node.admin.expect(201, "POST", "/v1/api-keys", {"name": "sample"})["secret"]
    credentials = {
        "no credentials": None,
        "session": random_tail(node.tokens["admin"]),
        "API key": random_tail(key),
        "JWT": forged_token("ES384"),
        "Basic": basic_auth("unknown", "a wrong guess"),
    }
    routes = [("GET", path) for path in PACED + ["/v1/connect", "/console/unknown", "/v1/unknown"]] + [
        ("OPTIONS", "/v1/queues")
    ]
    for document in ("/openapi.json", "/mom/openapi.json"):
        for path, methods in node.client().expect(200, "GET", document)["paths"].items():
            routes += [(it.upper(), path) for it in methods if it in ("get", "put", "post", "patch", "delete")]
    for (method, path), (label, value) in itertools.product(dict.fromkeys(routes), credentials.items()):
        headers, body = [("authorization", value)] * bool(value), b"{}" * method.startswith("P")
        request = (method, re.sub("{.*?}", "a", path), headers + [JSON] * bool(body), body)
        yield f"{method} {path}, {label}", lambda it, request=request: it.requests(*request)


def sqs_cases(node):
    """Access key ids are public, so most cases use a valid one."""
    known = node.admin.expect(201, "POST", "/v1/api-keys", {"name": "public"})["access_key_id"]

    def post(path="/", body=b"{}", key=known, count=4, **options):
        return lambda it: it.requests("POST", path, forged_signature(key, **options), body, count)

    many_names = ";".join([*(f"a{n:05}" for n in range(8_000)), "host", "x-amz-target"])
    yield "SQS: no signature", lambda it: it.requests("GET", "/000000000000/a")
    yield "SQS: unknown access key id", post(key="TK" + os.urandom(16).hex().upper(), count=32)
    yield "SQS: wrong signature", post(count=32)
    yield "SQS: 60 KB body", post(body=bytes(60_000))
    yield "SQS: escaped query", post("/?a=" + "%ff" * 20_000)
    yield "SQS: many parameters", post("/?" + "&".join(f"{n * 7919 % 509}" for n in range(509)))
    yield "SQS: many path segments", post("/%41" * 15_000)
    yield "SQS: many signed headers", post(signed_headers=many_names)


def decoding_cases():
    def post(body, path="/v1/sessions", headers=(JSON,)):
        return lambda it: it.requests("POST", path, headers, body, count=4)

    def get(path, *headers):
        return lambda it: it.requests("GET", path, headers, count=4)

    def guess(it):
        body = {"username": os.urandom(8).hex(), "password": "a wrong guess"}
        return it.requests("POST", "/v1/sessions", [JSON], json.dumps(body).encode(), count=1)

    empty_blocks = gzip.compress(b"")[:10] + bytes.fromhex("0208208000") * 12_000 + b"\x03" + bytes(9)
    marks = "a" + "\u0301\u0316" * 10_000
    yield "body: password guess", guess
    yield "body: gzip, empty blocks", post(empty_blocks, headers=[JSON, ("content-encoding", "gzip")])
    for path in ("/v1/sessions", "/loginUser"):
        for label, value in (
            ("nesting", b"[" * 30_000 + b"]" * 30_000),
            ("one huge number", b"9" * 60_000 + b".5e-9"),
            ("many numbers", b"[" + b"1e2," * 15_000 + b"0]"),
            ("escapes", b'"' + b"\\ud83d" * 10_000 + b'"'),
            ("null fields", b"{" + b'"":null,' * 7_500 + b'"":0}'),
        ):
            yield f"body: JSON {label}, {path}", post(b'{"ttl_seconds":' + value + b"}", path)
    form = [("content-type", "application/x-www-form-urlencoded")]
    yield "body: empty form fields", post(b"&" * 60_000, "/loginUser", form)
    yield "body: combining marks in a password", post(f"username=unknown&password={marks}".encode(), "/loginUser", form)
    yield "head: long Basic password", get("/v1/users/me", ("authorization", basic_auth("unknown", marks)))
    yield "head: long bearer token", get("/v1/users/me", ("authorization", "Bearer " + "e30." * 15_000))
    yield "head: many cookies", get("/consumeMessage?nameQueue=a", ("cookie", "a=b;" * 15_000))
    yield "head: escaped query", get("/v1/queues?cursor=" + "%ff" * 20_000)
    yield "head: many parameters", get("/v1/queues?" + "a&" * 30_000)
    yield "head: many path segments", get("/%41" * 15_000)
    yield "head: many encodings", get("/console/all.css", ("accept-encoding", "," * 60_000))


def http1_cases():
    def chunked(chunks):
        head = b"POST /v1/sessions HTTP/1.1\r\nhost: a\r\nconnection: close\r\ntransfer-encoding: chunked\r\n\r\n"
        return lambda it: it.http1(head + chunks + b"\r\n")

    get = b"GET /a HTTP/1.1\r\nhost: a\r\n"
    yield "HTTP/1.1: pipelining", lambda it: it.http1((get + b"\r\n") * 199 + get + b"connection: close\r\n\r\n", 200)
    yield (
        "HTTP/1.1: many fields",
        lambda it: it.http1((get + b"a:\r\n" * 98 + b"\r\n") * 99 + get + b"connection: close\r\n\r\n", 100),
    )
    yield "HTTP/1.1: one-byte chunks", chunked(b"1\r\n \r\n" * 5_000 + b"0\r\n")
    yield "HTTP/1.1: chunk extensions", chunked((b"1;" + b"a" * 150 + b"\r\n \r\n") * 100 + b"0\r\n")
    yield "HTTP/1.1: trailers", chunked(b"0\r\n" + (b"a: " + b"b" * 150 + b"\r\n") * 99)


def http2_cases():
    login, probe = http2.header_block("POST", "/v1/sessions", [JSON]), http2.header_block("GET", "/livez")
    opened, ids, cancel = frame(HEADERS, END_HEADERS, 1, login), range(1, 200, 2), struct.pack(">I", 8)
    many_open = b"".join(frame(HEADERS, END_HEADERS, n, login) for n in ids)

    def each_stream(make):
        return b"".join(map(make, ids)), len(ids)

    def repeat(data, count=2_000, first=b""):
        return first + data * count, count

    def resize(size):
        return frame(SETTINGS, 0, 0, struct.pack(">HI", http2.INITIAL_WINDOW_SIZE, size))

    # The Huffman code of "0" is five zero bits. Each byte 0x93 below decodes to a whole field.
    huffman = b"\x00\x01a\xff\x91\x4d" + bytes(10_000)
    cases = {
        "DATA of one byte": repeat(frame(DATA, 0, 1, b" "), first=opened),
        "DATA, empty": repeat(frame(DATA, 0, 1), 100, opened),
        "DATA, padded": repeat(frame(DATA, PADDED, 1, b"\xff " + bytes(255)), first=opened),
        "DATA between unknown frames": repeat(
            frame(DATA, 0, 1, b" ") + frame(UNKNOWN, 0, 0, bytes(16_000)), 100, opened
        ),
        "HEADERS of three bytes": each_stream(lambda n: frame(HEADERS, END_HEADERS | END_STREAM, n, b"\x83\x87\x85")),
        "HEADERS, indexed fields": each_stream(lambda n: http2.request(n, probe + b"\x93" * 3_000)),
        "HEADERS, Huffman": each_stream(lambda n: http2.request(n, probe + huffman)),
        "HEADERS as trailers": each_stream(
            lambda n: (
                frame(HEADERS, END_HEADERS, n, login) + frame(HEADERS, END_HEADERS | END_STREAM, n, b"\x93" * 3_000)
            )
        ),
        "CONTINUATION": each_stream(
            lambda n: (
                frame(HEADERS, END_STREAM, n, probe)
                + frame(CONTINUATION, 0, n) * 5
                + frame(CONTINUATION, END_HEADERS, n)
            )
        ),
        "PRIORITY": repeat(frame(PRIORITY, 0, 1, bytes(5))),
        "RST_STREAM": each_stream(lambda n: frame(HEADERS, END_HEADERS, n, login) + frame(RESET, 0, n, cancel)),
        "SETTINGS": repeat(frame(SETTINGS, 0, 0)),
        "SETTINGS that resize 100 streams": repeat(resize(1) + resize(2), 1_000, many_open),
        "PUSH_PROMISE": repeat(frame(PUSH_PROMISE, END_HEADERS, 1, struct.pack(">I", 2) + probe), 1, opened),
        "PING": repeat(frame(PING, 0, 0, bytes(8))),
        "GOAWAY": repeat(frame(GOAWAY, 0, 0, bytes(8)), first=many_open),
        "WINDOW_UPDATE": repeat(frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", 1)), first=many_open),
        "unknown frames": repeat(frame(UNKNOWN, 0, 0)),
    }
    for label, case in cases.items():
        yield f"HTTP/2: {label}", lambda it, case=case: it.http2_frames(*case)


def websocket_cases():
    def masked(first, payload=b""):
        length = struct.pack("B", 0x80 | len(payload)) if len(payload) < 126 else struct.pack(">BH", 0xFE, len(payload))
        return bytes([first]) + length + bytes(4) + payload

    cases = {
        "hello with an invalid token": (masked(0x81, b'{"op":"hello","token":"tts_a"}'), 1),
        "large text": (masked(0x81, b'{"op":"hello","ref":[' + b"0," * 30_000 + b"0]}"), 1),
        "binary": (masked(0x82, bytes(60_000)), 1),
        "empty fragments": (masked(0x01) + masked(0x00) * 5_000, 5_000),
        "ping": (masked(0x89) * 2_000, 2_000),
        "pong": (masked(0x8A) * 2_000, 2_000),
        "close": (masked(0x88), 1),
    }
    for label, case in cases.items():
        yield f"WebSocket: {label}", lambda it, case=case: it.websocket(*case)


def transport_cases(node):
    def client_hello(version):
        context, outgoing = ssl.create_default_context(), ssl.MemoryBIO()
        context.maximum_version = version
        with contextlib.suppress(ssl.SSLWantReadError):
            context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="localhost").do_handshake()
        return outgoing.read()

    hello = client_hello(ssl.TLSVersion.TLSv1_3)
    inputs = {
        "no data": b"",
        "plain HTTP": b"GET / HTTP/1.1\r\n\r\n",
        "TLS 1.3 handshake": hello,
        "TLS 1.2 handshake": client_hello(ssl.TLSVersion.TLSv1_2),
        "TLS records of one byte": b"".join(
            b"\x16\x03\x01\x00\x01" + bytes([it]) for it in b"\x01\x00\xff\xf0" + bytes(5_000)
        ),
    }
    for (name, port), (label, data) in itertools.product(
        (("client", node.port), ("cluster", node.peer_port)), inputs.items()
    ):
        yield f"{name} port: {label}", lambda it, data=data, port=port: it.tcp(data, port)
    for size in (1, 100, 1_400):
        yield f"cluster port: UDP, {size} bytes", lambda it, size=size: it.udp(size)


@dataclasses.dataclass
class Cost:
    name: str
    count: int
    sent_bytes: int
    cpu_seconds: float
    wall_seconds: float
    memory_growth: int
    hashes: int

    @property
    def per_byte(self):
        return self.cpu_seconds / self.sent_bytes

    @property
    def is_paced_route(self):
        return self.name.partition(",")[0].removeprefix("GET ") in PACED

    def is_expensive(self, reference):
        factors = (
            self.per_byte / reference.per_byte,
            self.cpu_seconds / self.count / (reference.cpu_seconds / reference.count),
        )
        return min(factors) > OUTLIER_FACTOR

    def verdict(self, reference):
        if self.memory_growth > MEMORY_BYTES_MAX:
            return "OUTLIER (memory)"
        if not self.is_expensive(reference):
            return ""
        if self.hashes:
            return "password hash"
        if self.name.startswith("OIDC signature"):
            return "signature check"
        is_paced = self.is_paced_route and self.count <= PACED_BURST + PACED_RATE * self.wall_seconds
        return "paced" if is_paced else "OUTLIER (CPU)"

    def __str__(self):
        return (
            f"{self.cpu_seconds / self.count * 1e6:10.1f} {self.per_byte * 1e9:10.0f} "
            f"{self.memory_growth / MIB:8.1f}  {self.name}"
        )


def measure(node, name, attack, source, cpu_seconds, count_min=1):
    """Repeats an attack at least `count_min` times, and until the node has spent `cpu_seconds`."""
    attacker, count, hashes = Attacker(node, source), 0, node.metric_sum("tertulia_password_hashes_total")
    # Reset the peak resident set size.
    Path(f"/proc/{node.process.pid}/clear_refs").write_text("5")
    memory, cpu, started = node.memory(), node.cpu_seconds(), time.monotonic()
    while count < count_min or node.cpu_seconds() - cpu < cpu_seconds and time.monotonic() - started < 20 * cpu_seconds:
        count += attack(attacker)
    cpu, elapsed, growth = node.cpu_seconds() - cpu, time.monotonic() - started, node.memory("VmHWM") - memory
    if attacker.stream:
        attacker.frames.close()
        attacker.stream.close()
    hashes = node.metric_sum("tertulia_password_hashes_total") - hashes
    return Cost(name, count, attacker.sent_bytes, cpu, elapsed, max(growth, 0), hashes)


def main():
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("binary")
    parser.add_argument("--seconds", type=float, default=0.05, help="the node's CPU time per case")
    parser.add_argument("--only", default="", help="run only the cases whose name matches")
    parser.add_argument("--all", action="store_true", help="print every route, not only the most expensive ones")
    args = parser.parse_args()
    exit_on_sigterm()
    with Sandbox(args.binary) as sandbox:
        node = sandbox.node(**oidc_settings(sandbox.directory)).start()
        node.register("admin")
        sources = (f"127.1.{n // 250}.{1 + n % 250}" for n in itertools.count())

        reference = measure(
            node, "reference: GET /unknown", lambda it: it.requests("GET", "/unknown"), next(sources), 5 * args.seconds
        )

        def run(*cases):
            for name, attack in itertools.chain(*cases):
                if re.search(args.only, name):
                    # Basic and JWT cases share an address, so that they soon reach its limits on failures.
                    cost = measure(
                        node, name, attack, "127.0.0.2" if re.search("Basic|JWT", name) else next(sources), args.seconds
                    )
                    if "JWT" in name and cost.is_expensive(reference):
                        # The limit's window may just have started over.
                        cost = measure(node, name, attack, "127.0.0.2", args.seconds, count_min=10 * OIDC_FAILURES_MAX)
                    if cost.is_paced_route and cost.is_expensive(reference) and not cost.hashes:
                        cost = measure(node, name, attack, next(sources), 0, count_min=2 * PACED_BURST)
                    yield cost

        routes = sorted(run(route_cases(node)), key=lambda it: -it.per_byte)
        others = list(
            run(
                signature_cases(),
                sqs_cases(node),
                decoding_cases(),
                http1_cases(),
                http2_cases(),
                websocket_cases(),
                transport_cases(node),
            )
        )
        assert not sandbox.panics(), sandbox.panics()
    ordinary = [it for it in routes if not it.verdict(reference)]
    hidden = [] if args.all else ordinary[10:]
    print(f"{'µs each':>10} {'ns/byte':>10} {'RSS +MiB':>8}  case")
    for cost in [reference, *routes, *others]:
        if cost not in hidden:
            print(cost, cost.verdict(reference))
    outliers = sum("OUTLIER" in it.verdict(reference) for it in routes + others)
    print(f"{len(routes + others)} cases ({len(hidden)} cheaper routes not shown), {outliers} outliers")
    return 1 if outliers else 0


if __name__ == "__main__":
    sys.exit(main())
