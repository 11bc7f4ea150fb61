"""An administrator revokes another user's API keys and sessions on three nodes."""

import json

import pytest

from harness import PASSWORD, Client, Response, basic_auth

QUEUE = "/v1/queues/orders"


@pytest.fixture(scope="module")
def nodes(open_sandbox):
    with open_sandbox() as sandbox:
        nodes = sandbox.cluster().start().nodes
        nodes[0].register("alice")
        nodes[0].register("bob").expect(201, "PUT", QUEUE, {})
        yield nodes


def bearer(node, token):
    return Client(node.port, node.ca_file, f"Bearer {token}", retry_interval=0.2, timeout=60)


def create(node, collection, **fields):
    """Creates a credential for Bob, and returns its id and token."""
    bob = Client(node.port, node.ca_file, basic_auth("bob", PASSWORD), retry_interval=0.2)
    if collection == "sessions":
        session = bob.expect(201, "POST", "/v1/sessions", {"username": "bob", "password": PASSWORD})
        return session["session_id"], session["token"]
    key = bob.expect(201, "POST", "/v1/api-keys", {"name": "worker"} | fields)
    return key["api_key_id"], key["secret"]


def open_stream(node, token, path, headers=""):
    """Sends a GET request, and returns its socket once the response has started."""
    stream = node.connect(timeout=60)
    stream.sendall(f"GET {path} HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {token}\r\n{headers}\r\n".encode())
    assert read_until(stream, b"\r\n\r\n").split()[1] in (b"200", b"101")
    return stream


def open_websocket(node, token):
    stream = open_stream(node, token, "/v1/connect", "connection: upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\n"
                         "sec-websocket-key: a2V5\r\nsec-websocket-protocol: tertulia.v1\r\n")
    frame = json.dumps({"op": "subscribe", "ref": 1, "queue": "orders", "credit": 10}).encode()
    stream.sendall(bytes([0x81, 0x80 | len(frame), 0, 0, 0, 0]) + frame)
    read_until(stream, b'"ref":1')
    return stream


def read_until(stream, end):
    """Returns everything up to `end`, or up to the end of the connection."""
    received = b""
    while not received.endswith(end) and (byte := stream.recv(1)):
        received += byte
    return received


@pytest.mark.parametrize("collection", ["api-keys", "sessions"])
@pytest.mark.parametrize("is_all", [False, True], ids=["one", "all"])
def test_revocation_ends_open_connections_on_every_node(nodes, collection, is_all):
    admin = bearer(nodes[0], nodes[0].tokens["alice"])
    credential_id, token = create(nodes[1], collection)
    _, other_token = create(nodes[2], collection)
    polls = [bearer(node, token).send("POST", QUEUE + "/leases", {"wait_seconds": 20}) for node in nodes]
    events = [open_stream(node, token, path) for node in nodes for path in (QUEUE + "/stream", "/v1/events")]
    websockets = [open_websocket(node, token) for node in nodes]

    admin.expect(204, "DELETE", f"/v1/users/bob/{collection}" + ("" if is_all else f"/{credential_id}"))
    for node in nodes:
        bearer(node, token).expect(401, "GET", "/v1/users/me")
        bearer(node, other_token).expect(401 if is_all else 200, "GET", "/v1/users/me")
    assert credential_id not in json.dumps(admin.expect(200, "GET", f"/v1/users/bob/{collection}"))

    admin.expect(201, "POST", QUEUE + "/messages", {"messages": [{"body": "confidential"}]})
    for poll in polls:
        assert Response("a long poll", poll.getresponse()).status == 401
        poll.close()
    for streams, end in (events, b"\r\n0\r\n\r\n"), (websockets, b"\x88"):
        for stream in streams:
            assert b"confidential" not in read_until(stream, end)
            stream.close()
    received = admin.expect(200, "POST", QUEUE + "/leases", {"wait_seconds": 20, "auto_ack": True})["messages"]
    assert [message["body"] for message in received] == ["confidential"]


def test_only_an_unrestricted_key_manages_its_users_credentials(nodes):
    key_id, token = create(nodes[0], "api-keys")
    for restriction in {"scopes": ["manage"]}, {"queues": ["*"]}:
        restricted = bearer(nodes[0], create(nodes[0], "api-keys", **restriction)[1])
        for method, path in (("GET", "api-keys"), ("DELETE", "api-keys"), ("DELETE", f"api-keys/{key_id}"),
                             ("GET", "sessions"), ("DELETE", "sessions")):
            for name in "bob", "me":
                restricted.expect(403, method, f"/v1/users/{name}/{path}")
    unrestricted = bearer(nodes[0], token)
    assert key_id in json.dumps(unrestricted.expect(200, "GET", "/v1/users/me/api-keys"))
    unrestricted.expect(204, "DELETE", "/v1/users/bob/api-keys")
    unrestricted.expect(401, "GET", "/v1/users/me/api-keys")
