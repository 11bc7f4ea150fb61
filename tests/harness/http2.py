"""A minimal HTTP/2 client for simulating abusive clients. It writes raw frames and never reads responses."""

import struct

DATA, HEADERS, RESET, SETTINGS, PING, CONTINUATION = 0, 1, 3, 4, 6, 9
END_STREAM, END_HEADERS = 1, 4
MAX_CONCURRENT_STREAMS, INITIAL_WINDOW_SIZE = 3, 4


def frame(kind, flags, stream, payload=b""):
    return struct.pack(">I", len(payload))[1:] + struct.pack(">BBI", kind, flags, stream) + payload


def header_block(method, path, headers=()):
    """Encodes a request's headers in HPACK, using only literals."""
    def literal(value):
        length, remainder = bytearray([min(len(value), 127)]), len(value) - 127
        while remainder >= 0:
            length.append(remainder % 128 | (128 if remainder >= 128 else 0))
            remainder = remainder // 128 if remainder >= 128 else -1
        return bytes(length) + value.encode()
    fields = [(":method", method), (":scheme", "https"), (":authority", "localhost"), (":path", path), *headers]
    return b"".join(b"\0" + literal(name) + literal(value) for name, value in fields)


def connect(node, window=65_535, source="127.0.0.1"):
    """Opens a connection and sends the preface and the settings."""
    stream = node.connect(alpn="h2", source=source)
    settings = frame(SETTINGS, 0, 0, struct.pack(">HI", INITIAL_WINDOW_SIZE, window)) + frame(SETTINGS, 1, 0)
    stream.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + settings)
    return stream


def open_streams(node, connections, streams, method, path, user=None, headers=(), body=None, end_stream=True, **options):
    """Sends the same request on `streams` streams of each of `connections` new connections."""
    if user:
        headers = [("authorization", node.authorization(user)), ("content-type", "application/json"), *headers]
    block, end = header_block(method, path, headers), END_STREAM if end_stream else 0

    def request(stream):
        if body is None:
            return frame(HEADERS, END_HEADERS | end, stream, block)
        return frame(HEADERS, END_HEADERS, stream, block) + frame(DATA, end, stream, body)
    requests = b"".join(map(request, range(1, 2 * streams, 2)))
    for _ in range(connections):
        connect(node, **options).sendall(requests)
