"""Event streams and WebSockets on raw sockets."""

import json

WEBSOCKET = "/v1/connect"
UPGRADE = [
    "connection: upgrade",
    "upgrade: websocket",
    "sec-websocket-version: 13",
    "sec-websocket-key: a2V5",
    "sec-websocket-protocol: tertulia.v1",
]


def request_head(path, authorization=None):
    """Returns a GET request for an event stream or, if `path` is `WEBSOCKET`, the handshake."""
    headers = ["host: localhost", *(UPGRADE if path == WEBSOCKET else [])]
    if authorization:
        headers.append(f"authorization: {authorization}")
    return "\r\n".join([f"GET {path} HTTP/1.1", *headers, "", ""]).encode()


def open_stream(node, path, authorization=None, timeout=60, source="127.0.0.1"):
    """Opens an event stream or a WebSocket, and returns its socket after the response's head."""
    stream = node.connect(timeout=timeout, source=source)
    stream.sendall(request_head(path, authorization))
    head = read_until(stream, b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 101" if path == WEBSOCKET else b"HTTP/1.1 200"), head
    return stream


def send_frame(stream, **fields):
    """Sends a JSON frame of less than 126 bytes. `ref` defaults to 1."""
    frame = json.dumps({"ref": 1} | fields).encode()
    stream.sendall(bytes([0x81, 0x80 | len(frame), 0, 0, 0, 0]) + frame)


def read_until(stream, end):
    """Returns everything up to `end`, or up to the end of the connection."""
    received = b""
    while not received.endswith(end) and (byte := stream.recv(1)):
        received += byte
    return received
