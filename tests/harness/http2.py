"""A minimal HTTP/2 client for simulating abusive clients. It writes and reads raw frames."""

import contextlib
import ssl
import struct

DATA, HEADERS, RESET, SETTINGS, PING, CONTINUATION, UNKNOWN = 0, 1, 3, 4, 6, 9, 0xF0
FRAME_BYTES_MAX = 16_384
END_STREAM, END_HEADERS = 1, 4
MAX_CONCURRENT_STREAMS, INITIAL_WINDOW_SIZE = 3, 4
# The errors on a connection that the node has closed. A timeout is not among them.
CLOSED = (ConnectionError, ssl.SSLError)


def frame(kind, flags, stream, payload=b""):
    return struct.pack(">I", len(payload))[1:] + struct.pack(">BBI", kind, flags, stream) + payload


def header_block(method, path, headers=()):
    """Encodes a request's headers in HPACK: an update that sets the table size to zero, and then only literals."""

    def literal(value):
        length, remainder = bytearray([min(len(value), 127)]), len(value) - 127
        while remainder >= 0:
            length.append(remainder % 128 | (128 if remainder >= 128 else 0))
            remainder = remainder // 128 if remainder >= 128 else -1
        return bytes(length) + value.encode()

    fields = [(":method", method), (":scheme", "https"), (":authority", "localhost"), (":path", path), *headers]
    return b"\x20" + b"".join(b"\0" + literal(name) + literal(value) for name, value in fields)


def request(stream, block, body=b""):
    """Returns the frames of a complete request."""

    def split(data, first_kind, next_kind, last_flags, first_flags=0):
        starts = range(0, len(data), FRAME_BYTES_MAX)
        return b"".join(
            frame(
                next_kind if at else first_kind,
                first_flags * (at == 0) | last_flags * (at == starts[-1]),
                stream,
                data[at : at + FRAME_BYTES_MAX],
            )
            for at in starts
        )

    return split(block, HEADERS, CONTINUATION, END_HEADERS, 0 if body else END_STREAM) + split(
        body, DATA, DATA, END_STREAM
    )


def read_frames(stream):
    """Yields the type, flags, stream id and payload of each frame until the connection ends."""
    with stream.makefile("rb") as reader:
        while len(head := reader.read(9)) == 9:
            yield *struct.unpack(">BBI", head[3:]), reader.read(int.from_bytes(head[:3], "big"))


def connect(node, window=65_535, source="127.0.0.1"):
    """Opens a connection and sends the preface and the settings."""
    stream = node.connect(alpn="h2", source=source)
    settings = frame(SETTINGS, 0, 0, struct.pack(">HI", INITIAL_WINDOW_SIZE, window)) + frame(SETTINGS, 1, 0)
    stream.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + settings)
    return stream


def synchronize(stream, frames):
    """Waits until the node has processed all earlier frames, or has closed the connection.

    The second round trip lets the node send what it has queued, such as its first window update.
    """
    with contextlib.suppress(*CLOSED):
        for _ in range(2):
            stream.sendall(frame(PING, 0, 0, b"in order"))
            any(payload == b"in order" for *_, payload in frames)


def open_streams(
    node, connections, streams, method, path, user=None, headers=(), body=None, end_stream=True, **options
):
    """Sends the same request on `streams` streams of each of `connections` new connections."""
    if user:
        headers = [("authorization", node.authorization(user)), ("content-type", "application/json"), *headers]
    block, end = header_block(method, path, headers), END_STREAM if end_stream else 0

    def frames(stream):
        if body is None:
            return frame(HEADERS, END_HEADERS | end, stream, block)
        return frame(HEADERS, END_HEADERS, stream, block) + frame(DATA, end, stream, body)

    requests = b"".join(map(frames, range(1, 2 * streams, 2)))
    for _ in range(connections):
        connect(node, **options).sendall(requests)
