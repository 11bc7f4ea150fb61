"""Provokes every problem code in the OpenAPI document that a node serves, and checks each response against it.

This is one ordered scenario: most codes come from a single node, the rest from three (`tertulia dev`). A code that is
neither provoked nor in EXEMPT is a failure, and so is one that is both. `-rP` shows the pairs of operation and code
that were not provoked.
"""

import contextlib
import functools
import itertools
import json
import os
import re
import select
import shutil
import signal
import time

from contract import operations, resolve, schema_errors
from harness import Response, basic_auth, wait_until

# What cannot be brought about within this run.
EXEMPT = {
    "internal": "only a mistake in the program answers it",
}
# For how long a body may be silent.
BODY_SECONDS = 60
# Codes of requests that belong to no operation: the contract names them, the document cannot.
OUTSIDE = {"not-found": 404, "method-not-allowed": 405}
# What a head is refused with, before anybody knows which operation it wants.
HEADS = {"too-large": 431, "malformed": 400}

TIMEOUT = 15
METHODS = ["GET", "PUT", "POST", "PATCH", "DELETE", "OPTIONS"]
PHRASE = "a phrase as long as {} likes"
OPAQUE = re.compile(r"[A-Za-z0-9_-]+")


def basic(name, phrase):
    return {"authorization": basic_auth(name, phrase)}


def bearer(token):
    return {"authorization": f"Bearer {token}"}


class CheckingClient:
    """Sends requests over one connection and checks every response against the OpenAPI document."""

    def __init__(self):
        self.http = self.document = self.operations = None
        self.provoked, self.request_ids = set(), itertools.count()

    def connect(self, node):
        self.http = node.client(keep_alive=True, timeout=TIMEOUT)

    def use(self, node):
        """Connects to a node and loads its document."""
        self.connect(node)
        self.document = self.http.expect(200, "GET", "/openapi.json")
        self.operations = operations(self.document)

    def operation(self, name):
        return next(o for o in self.operations if o.id == name)

    def row(self, method, path):
        path = path.partition("?")[0]
        rows = [o for o in self.operations if o.pattern.match(path)]
        exact = [o for o in rows if "{" not in o.path]
        method = "GET" if method == "HEAD" else method
        return next((o for o in exact or rows if o.method == method), None)

    def call(self, method, path, value=None, auth=None, headers=None, raw=None, chunked=False):
        """Sends a request, and makes the checks that apply to every response."""
        request_id = f"problems-{next(self.request_ids)}"
        body, content_type = (raw, None) if value is None else (json.dumps(value).encode(), "application/json")
        sent = {"x-request-id": request_id, "content-type": content_type, **(auth or {}), **(headers or {})}
        response = self.http.request(method, path, body, sent, chunked)
        if sent["x-request-id"] == request_id:
            assert response.headers.get("x-request-id") == request_id, response
        check = self.check_problem if response.status >= 400 else self.check_success
        check(response, self.row(method, path), method)
        return response

    def check_problem(self, response, row, method):
        headers, status = response.headers, response.status
        assert headers.get("content-type") == "application/problem+json", response
        assert headers.get("cache-control") == "no-store", response
        if status == 401:
            assert headers.get("www-authenticate", "").startswith(("Bearer", "Basic ")), response
        if status == 405:
            assert headers.get("allow"), response
        after = headers.get("retry-after")
        if status in (429, 503):
            assert re.fullmatch(r"[1-9]\d*", after or ""), response
        else:
            assert not after, response
        if method == "HEAD":
            return
        problem = response.json
        assert isinstance(problem, dict), response
        schema = {"$ref": "#/components/schemas/Problem"}
        assert schema_errors(self.document, schema, problem) == [], response
        code = problem.get("code", "")
        assert str(problem.get("type", "")).endswith("/" + str(code)), response
        assert problem.get("status") == status, response
        for name in ("title", "detail", "code", "node", "request_id"):
            assert problem.get(name), response
        assert problem.get("request_id") == headers.get("x-request-id"), response
        assert problem.get("retryable") is (status in (408, 429) or status >= 500), response
        seconds = problem.get("retry_after_seconds")
        assert (after or None) == (None if seconds is None else str(seconds)), response
        if code == "validation":
            errors = problem.get("errors") or []
            assert errors, response
            assert all(e.get("message") and e.get("code") for e in errors), response
            # Only what is wrong with the body as a whole has no field to name.
            assert all(e.get("field") or e.get("code") == "type" for e in errors), response
            assert "expected struct" not in problem.get("detail", ""), response
        if row is None:
            self.provoked.add(("-", code))
            assert status in (OUTSIDE.get(code), HEADS.get(code), 413), response
            return
        self.provoked.add((row.id, code))
        assert str(status) in row.responses, response
        assert code in row.codes(status), response
        for name in row.responses.get(str(status), {}).get("headers", {}):
            assert name.lower() in headers, response

    def check_success(self, response, row, method):
        assert response.headers.get("x-request-id"), response
        if row is None:
            return
        assert response.headers.get("cache-control") == "no-store", response
        documented = row.responses.get(str(response.status))
        assert documented is not None, response
        for name in documented.get("headers", {}):
            assert name.lower() in response.headers, response
        content = documented.get("content", {}).get("application/json")
        if method == "HEAD":
            return
        if content is None:
            assert response.json is None and (response.status != 204 or not response.body), response
            return
        assert schema_errors(self.document, content["schema"], response.json) == [], response
        if isinstance(response.json, dict) and "etag" in response.json:
            assert response.headers.get("etag") == f'"{response.json["etag"]}"', response
        else:
            assert "etag" not in response.headers, f"{response}: ETag without a field etag"

    def ok(self, status, method, path, value=None, auth=None, **more):
        response = self.call(method, path, value, auth, **more)
        assert response.status == status, response
        return response

    def problem(self, code, method, path, value=None, auth=None, field=None, **more):
        response = self.call(method, path, value, auth, **more)
        assert response.code == code, response
        if field is not None:
            fields = [e.get("field") for e in response.json.get("errors") or []]
            assert field in fields, response
        return response


def path_of(operation, names=None, **more):
    """A path of an operation, from the parameters' examples or other values."""
    path = operation.path
    given = {"queue": "orders", "username": "bob", "session_id": "AAAA", "api_key_id": "AAAA",
             "receipt": "AAAA", "message_id": "AAAA",
             "topic": "news", "subscription": "sports", **(names or {}), **more}
    for name, value in given.items():
        path = path.replace("{" + name + "}", value)
    return path


def register(client, name, auth=None):
    value = {"username": name, "password": PHRASE.format(name)}
    client.ok(201, "POST", "/v1/users", value, auth)


def log_in(client, name):
    value = {"username": name, "password": PHRASE.format(name)}
    response = client.ok(201, "POST", "/v1/sessions", value)
    return bearer(response.json["token"])


# ---- what every operation of a kind refuses ------------------------------------------------------


def credentials(client, alice):
    gone = client.ok(201, "POST", "/v1/api-keys", {"name": "gone"}, alice).json
    client.ok(204, "DELETE", f"/v1/api-keys/{gone['api_key_id']}", auth=alice)
    wrong = [bearer("tts_nobody"), {"authorization": "Digest x"}, bearer(gone["secret"]),
             {"authorization": "Basic !!"}]
    secured = [o for o in client.operations if o.secured and not o.may("registration-closed")]
    for index, operation in enumerate(secured):
        path = path_of(operation)
        client.problem("unauthenticated", operation.method, path)
        auth = wrong[index % len(wrong)]
        client.problem("unauthenticated", operation.method, path, operation.example, auth)
    client.problem("unauthenticated", "POST", "/v1/users", {}, bearer("tts_nobody"))
    client.problem("unauthenticated", "GET", "/v1/users/me", auth=basic("nobody", "wrong phrase"))


def bodies(client, auth):
    """Not JSON, not the right type, and what the schemas' bounds refuse."""
    for operation in (o for o in client.operations if o.schema):
        method, path = operation.method, path_of(operation, receipt="AAAA")
        kind = {"content-type": "application/json"}

        def raw(code, body, headers=kind, field=None):
            client.problem(code, method, path, auth=auth, raw=body, headers=headers, field=field)

        raw("malformed", b"not json")
        raw("malformed", b'{"a":')
        raw("malformed", b'{} {}')
        raw("malformed", b'{"a":"\xff"}')
        raw("malformed", b"\xef\xbb\xbf{}")
        raw("unsupported-media-type", b"{}", {"content-type": "text/plain"})
        raw("unsupported-media-type", b"{}", {"content-type": "application/json;charset=latin1"})
        raw("unsupported-media-type", b"{}", {})
        for text in (b"[]", b"5", b'"text"'):
            raw("validation", text)
        if operation.id in ("register_user", "create_api_key", "send_messages"):
            # An object's fields by place are no object.
            value = ["byplace", "long phrase"] if operation.id == "register_user" else None
            raw("validation", json.dumps(value or list(operation.example.values())).encode())
        if operation.schema.get("required"):
            raw("malformed", b"", kind)
            raw("validation", b"null")
        mutations(client, operation, path, auth)


def mutations(client, operation, path, auth):
    """Each property of the schema with each kind of wrong value."""
    example = operation.example or {}

    def refused(value, field):
        client.problem("validation", operation.method, path, value, auth, field=field)

    refused({**example, "nonsense": 1}, "nonsense")
    for name in operation.schema.get("required", []):
        refused({k: v for k, v in example.items() if k != name}, name)
    double = json.dumps(example)[:-1] + (", " if example else "")
    name = next(iter(operation.schema["properties"]))
    text = json.dumps(example.get(name, 1))
    known = "" if name in example else f'"{name}": {text}, '
    client.problem("validation", operation.method, path, auth=auth, field=name,
                   raw=f'{double}{known}"{name}": {text}}}'.encode(),
                   headers={"content-type": "application/json"})
    for name, schema in operation.schema["properties"].items():
        schema = resolve(client.document, (schema.get("allOf") or [schema])[0])
        if operation.method == "PATCH" or name in operation.schema.get("required", []):
            refused({**example, name: None}, name)
        refused({**example, name: {"other": 1} if schema["type"] != "object" else 5}, name)
        for value in beyond(schema):
            refused({**example, name: value}, name)


def beyond(schema):
    """Values just outside the bounds of a schema."""
    found = []
    if "minimum" in schema:
        found.append(schema["minimum"] - 1)
    if "maximum" in schema:
        found += [schema["maximum"] + 1, 2**63, 1.5]
        found += [2**31] if schema["maximum"] < 2**31 else []
    if schema.get("minLength"):
        found.append("a" * (schema["minLength"] - 1))
    if "maxLength" in schema:
        found.append("a" * (schema["maxLength"] + 1))
    if "enum" in schema:
        found += ["nonsense", "", 5]
    if schema["type"] == "boolean":
        found += ["true", 1]
    if schema.get("format") == "date-time":
        found += ["2026-01-01", "soon"]
    if "items" in schema and schema.get("minItems"):
        found.append([])
    return found


# Parameters of a path of which a malformed one is as good as an unknown one.
OWN_CODE = {"receipt": "receipt-invalid", "message_id": "message-not-found"}


def parameters(client, auth):
    """Names, queries and headers that no operation takes."""
    for operation in client.operations:
        if not operation.path.startswith("/v1/"):
            continue
        method, path, value = operation.method, path_of(operation), operation.example

        def refused(query, field, headers=None, at=path):
            client.problem("validation", method, at + query, value, auth, field=field,
                           headers=headers)

        if not operation.id.startswith("stream_"):
            refused("?nonsense=1", "query.nonsense")
        for parameter in operation.parameters:
            name, schema = parameter["name"], resolve(client.document, parameter["schema"])
            if parameter["in"] == "path":
                for wrong in ("-bad", "a%20b", "a%2Fb", "a" * (schema["maxLength"] + 1), "%C3%B1"):
                    if name in ("queue", "username"):
                        refused("", f"path.{name}", at=path_of(operation, {name: wrong}))
                    elif name in OWN_CODE:
                        wrong = path_of(operation, {name: wrong.replace("-", ".")})
                        client.problem(OWN_CODE[name], method, wrong, value, auth)
                    else:
                        wrong = wrong.replace("-", ".")
                        refused("", f"path.{name}", at=path_of(operation, {name: wrong}))
                # Not even text: a wrong parameter all the same.
                client.problem(OWN_CODE.get(name, "validation"), method,
                               path_of(operation, {name: "%FF"}), value, auth)
            elif parameter["in"] == "query":
                outside = [v for v in beyond(schema) if schema["type"] != "boolean" or v != "true"]
                for wrong in [str(v) for v in outside] + ["%00", "%FF"]:
                    refused(f"?{name}={wrong}", f"query.{name}")
                fine = {"limit": "5", "cursor": "AAAA"}.get(name) or schema.get("enum", ["a"])[0]
                refused(f"?{name}={fine}&{name}={fine}", f"query.{name}")
                if name == "cursor":
                    refused("?cursor=AAAA", "query.cursor")
            else:
                many = "a" * (schema["maxLength"] + 1)
                wrongs = {"If-Match": ('"two", "tags"', "a b", '"'),
                          "Idempotency-Key": ("a b", "\u00e9", many)}
                for wrong in wrongs[name]:
                    refused("", f"header.{name}", {name: wrong})


def rights(client, alice, bob, carol):
    """Bob has rights on alice's queue, but owns nothing of it; carol has none."""
    for operation in client.operations:
        method, value = operation.method, operation.example
        if "{queue}" in operation.path and "queue-not-found" in operation.codes(404):
            path = path_of(operation, queue="missing")
            client.problem("queue-not-found", method, path, value, alice)
        lacking = operation.may("forbidden") and not operation.may("not-owner")
        if "{topic}" in operation.path and "topic-not-found" in operation.codes(404):
            path = path_of(operation, topic="missing")
            client.problem("topic-not-found", method, path, value, alice)
        if "{subscription}" in operation.path and operation.may("subscription-not-found"):
            path = path_of(operation, subscription="missing")
            client.problem("subscription-not-found", method, path, value, alice)
        if lacking and (operation.may("queue-not-found") or operation.may("topic-not-found")):
            client.problem("forbidden", method, path_of(operation), value, carol)
        if operation.may("not-owner"):
            client.problem("not-owner", method, path_of(operation), value, bob)
            client.problem("not-owner", method, path_of(operation), value, carol)
        if operation.id in ("get_user", "update_user", "delete_user", "list_users"):
            for name in ("alice", "nobody"):
                path = path_of(operation, username=name)
                client.problem("forbidden", method, path, value, bob)
        if "{username}" in operation.path:
            path = path_of(operation, username="nobody")
            client.problem("user-not-found", method, path, value, alice)
        if operation.has("header", "If-Match"):
            path = path_of(operation)
            stale = {"if-match": '"stale"'}
            value = {} if value else None
            client.problem("precondition-failed", method, path, value, alice, headers=stale)
    scopes(client, alice)
    client.problem("name-taken", "PUT", "/v1/queues/orders", {}, carol)
    client.problem("validation", "PATCH", "/v1/users/bob", {"roles": [None]}, alice)
    client.problem("validation", "PATCH", "/v1/users/bob", {"roles": ["owner"]}, alice)
    client.problem("forbidden", "PATCH", "/v1/users/bob", {"roles": ["admin"]}, bob)
    client.problem("forbidden", "PATCH", "/v1/users/alice", {"roles": []}, alice)
    client.problem("forbidden", "PATCH", "/v1/users/alice", {"disabled": True}, alice)


def scopes(client, alice):
    """Alice administers and owns the queue, but her key lets her browse it and nothing else."""
    made = client.ok(201, "POST", "/v1/api-keys", {"name": "k", "scopes": ["browse"]}, alice).json
    key = bearer(made["secret"])
    assert (made["scopes"], made["limited"]) == (["browse"], True), f"a key with the scope browse says {made}"
    browsing = ("get_queue", "browse_messages", "get_message", "get_queue_history")
    for operation in client.operations:
        if operation.secured and operation.may("forbidden") and operation.id not in browsing:
            value = operation.example
            client.problem("forbidden", operation.method, path_of(operation), value, key)
    rights = client.ok(200, "GET", "/v1/queues/orders", auth=key).json["my_rights"]
    assert rights == ["browse"], f"a key with the scope browse has the rights {rights}"
    for wrong in ([], ["send", "send"], ["own"]):
        value = {"name": "k", "scopes": wrong}
        client.problem("validation", "POST", "/v1/api-keys", value, alice)
    client.ok(204, "DELETE", f"/v1/api-keys/{made['api_key_id']}", auth=alice)


def routes(client, auth):
    for path in ("/v1", "/v1/", "/v1/queues/", "/v1/queues/orders/", "/V1/users", "/v2/users",
                 "/v1/queues/orders/nothing", "/docs/nothing", "/openapi.xml", "/v1//users",
                 "/v1/queues//messages", "/%FF", "/v1/topics%2Fnews"):
        for method in ("GET", "POST"):
            client.problem("not-found", method, path, auth=auth)
    paths = {}
    for operation in client.operations:
        paths.setdefault(operation.path, []).append(operation)
    paths.update({p: [] for p in ("/openapi.json", "/openapi.yaml", "/docs/")})
    for path, rows in paths.items():
        allowed = {row.method for row in rows} or {"GET"}
        allowed |= {"HEAD"} if "GET" in allowed else set()
        at = path_of(rows[0]) if rows else path
        for method in METHODS + ["BREW"]:
            if method in allowed:
                continue
            response = client.problem("method-not-allowed", method, at, auth=auth)
            listed = set(re.split(r",\s*", response.headers.get("allow", "")))
            if response.status == 405:
                assert listed == allowed, response
    for path in ("/livez", "/v1/queues/orders", "/v1/queues"):
        response = client.ok(200, "HEAD", path, auth=auth)
        assert not response.body, response
    client.ok(404, "HEAD", "/nowhere")


# ---- what single operations refuse ---------------------------------------------------------------


def users(client, alice, bob):
    taken = {"username": "alice", "password": PHRASE.format("alice")}
    client.problem("name-taken", "POST", "/v1/users", taken)
    for name, phrase, field in (("me", "long enough", "username"), ("-a", "long enough", "username"),
                                ("a" * 129, "long enough", "username"), ("ñ", "long enough", "username"),
                                ("dora", "short", "password"), ("dora", "a" * 129, "password"),
                                ("doradora", "doradora", "password")):
        value = {"username": name, "password": phrase}
        client.problem("validation", "POST", "/v1/users", value, field=field)
    wrong = {"username": "bob", "password": "wrong phrase"}
    client.problem("bad-credentials", "POST", "/v1/sessions", wrong)
    client.problem("bad-credentials", "POST", "/v1/sessions", {**wrong, "username": "no name!"})
    patch = {"password": "another long phrase"}
    client.problem("validation", "PATCH", "/v1/users/bob", patch, bob, field="current_password")
    patch["current_password"] = "wrong phrase"
    client.problem("validation", "PATCH", "/v1/users/bob", patch, bob, field="current_password")
    client.problem("validation", "PATCH", "/v1/users/bob", {"password": "bob" * 43}, alice,
                   field="password")
    for query, field in (("owned=transfer", "new_owner"), ("new_owner=alice", "new_owner"),
                         ("owned=transfer&new_owner=bob", "new_owner")):
        client.problem("validation", "DELETE", f"/v1/users/bob?{query}", auth=alice,
                       field=f"query.{field}")
    client.problem("user-not-found", "DELETE", "/v1/users/bob?owned=transfer&new_owner=nobody",
                   auth=alice)
    client.problem("forbidden", "DELETE", "/v1/users/bob?owned=transfer&new_owner=alice", auth=bob)
    client.ok(201, "PUT", "/v1/queues/bobs", {}, bob)
    client.problem("still-owns", "DELETE", "/v1/users/bob", auth=bob)
    client.problem("still-owns", "DELETE", "/v1/users/bob", auth=alice)
    client.problem("forbidden", "DELETE", "/v1/users/alice", auth=alice)
    client.problem("session-not-found", "DELETE", "/v1/sessions/AAAA", auth=alice)
    client.problem("api-key-not-found", "DELETE", "/v1/api-keys/AAAA", auth=alice)
    key = client.ok(201, "POST", "/v1/api-keys", {"name": "one"}, bob).json
    client.problem("session-not-found", "DELETE", "/v1/sessions/current",
                   auth=bearer(key["secret"]))
    mine = client.ok(200, "GET", "/v1/sessions", auth=alice).json["items"][0]["session_id"]
    client.problem("session-not-found", "DELETE", f"/v1/sessions/{mine}", auth=bob)
    client.problem("api-key-not-found", "DELETE", f"/v1/api-keys/{'A' * 22}", auth=bob)
    for operation, path in (("list_users", "/v1/users"), ("list_queues", "/v1/queues")):
        first = client.ok(200, "GET", f"{path}?limit=1", auth=alice).json
        cursor = first.get("next_cursor", "")
        assert OPAQUE.fullmatch(cursor), f"{operation}: the cursor is not opaque"
        client.ok(200, "GET", f"{path}?limit=1&cursor={cursor}", auth=alice)
        flipped = cursor[:-2] + ("A" if cursor[-2:-1] != "A" else "B") + cursor[-1:]
        client.problem("validation", "GET", f"{path}?cursor={flipped}", auth=alice,
                       field="query.cursor")
        # A cursor of one list is foreign to all others.
        for other in ("/v1/users", "/v1/queues", "/v1/sessions", "/v1/api-keys",
                      "/v1/queues/orders/grants", f"{path}?prefix=o"):
            if other != path:
                at = f"{other}{'&' if '?' in other else '?'}cursor={cursor}"
                client.problem("validation", "GET", at, auth=alice, field="query.cursor")


def queues(client, alice, bob):
    response = client.problem("config-differs", "PUT", "/v1/queues/orders",
                            {"lease_seconds": 31, "replicas": 1}, alice, field="lease_seconds")
    assert len((response.json or {}).get("errors") or []) == 2, response
    client.problem("validation", "PATCH", "/v1/queues/orders", {"replicas": 1}, alice,
                   field="replicas")
    client.problem("validation", "PATCH", "/v1/queues/orders", {"ordering": "group"}, alice,
                   field="ordering")
    for wrong in ({"delay_seconds": 61, "retention_seconds": 60}, {"backoff_min_seconds": 601}):
        for method, queue in (("PUT", "unmade"), ("PATCH", "orders")):
            client.problem("validation", method, f"/v1/queues/{queue}", wrong, alice,
                           field=next(iter(wrong)))
    bounded = {"max_in_flight": 1, "max_bytes": 1}
    client.ok(201, "PUT", "/v1/queues/bounded", bounded, alice)
    sent = {"messages": [{"body": "a"}]}
    client.problem("quota", "POST", "/v1/queues/bounded/messages", sent, alice)
    client.ok(200, "PATCH", "/v1/queues/bounded", {"max_bytes": 0}, alice)
    client.ok(201, "POST", "/v1/queues/bounded/messages", sent, alice)
    client.ok(200, "POST", "/v1/queues/bounded/leases", {}, alice)
    client.problem("in-flight-limit", "POST", "/v1/queues/bounded/leases", {}, alice)
    client.ok(204, "DELETE", "/v1/queues/bounded", auth=alice)
    grants = "/v1/queues/orders/grants"
    for wrong in ([], ["nonsense"], ["send", "send"], ["publish"], ["send", "subscribe"], "send", [5], [None]):
        response = client.problem("validation", "PUT", f"{grants}/bob", {"rights": wrong}, alice)
        fields = [e["field"] for e in (response.json or {}).get("errors") or []]
        assert all(field.startswith("rights") for field in fields), response
    client.ok(200, "PUT", f"{grants}/%2A", {"rights": ["send"]}, alice)
    client.ok(204, "DELETE", f"{grants}/*", auth=alice)
    client.ok(204, "DELETE", f"{grants}/*", auth=alice)

    client.ok(201, "PUT", "/v1/queues/drained", {}, alice)
    client.ok(201, "POST", "/v1/queues/drained/messages", {"messages": [{"body": "a"}]}, alice)
    client.problem("not-empty", "DELETE", "/v1/queues/drained?messages=refuse", auth=alice)
    lease = client.ok(200, "POST", "/v1/queues/drained/leases", {}, alice).json["messages"][0]
    client.problem("not-empty", "DELETE", "/v1/queues/drained?messages=refuse", auth=alice)
    client.ok(202, "DELETE", "/v1/queues/drained?messages=drain", auth=alice)
    client.ok(202, "DELETE", "/v1/queues/drained?messages=drain", auth=alice)
    sent = {"messages": [{"body": "b"}]}
    client.problem("draining", "POST", "/v1/queues/drained/messages", sent, alice)
    # Declared at every start: whatever it answers must be in the document.
    for value in ({}, {"lease_seconds": 77}):
        response = client.call("PUT", "/v1/queues/drained", value, alice)
        assert response.status in (200, 409), response
    client.problem("name-taken", "PUT", "/v1/queues/drained", {}, bob)
    client.problem("not-empty", "DELETE", "/v1/queues/drained?messages=refuse", auth=alice)
    response = client.ok(200, "GET", "/v1/queues/drained", auth=alice)
    assert (response.json or {}).get("state") == "draining", response
    client.call("PATCH", "/v1/queues/drained", {"lease_seconds": 40}, alice)
    client.call("PUT", "/v1/queues/drained/grants/bob", {"rights": ["receive"]}, alice)
    client.ok(200, "POST", "/v1/queues/drained/leases", {}, alice)
    client.ok(204, "DELETE", f"/v1/queues/drained/leases/{lease['receipt']}", auth=alice)
    wait_until("a draining queue is deleted once its last message is settled",
               lambda: client.call("GET", "/v1/queues/drained", auth=alice).status == 404, timeout=3)


def topics(client, alice, bob):
    response = client.problem("config-differs", "PUT", "/v1/topics/news",
                            {"max_bytes": 7, "replicas": 1}, alice, field="max_bytes")
    assert len((response.json or {}).get("errors") or []) == 2, response
    client.problem("name-taken", "PUT", "/v1/topics/news", {}, bob)
    client.problem("validation", "PATCH", "/v1/topics/news", {"replicas": 1}, alice,
                   field="replicas")
    for wrong in ([], ["send"], ["publish", "publish"]):
        client.problem("validation", "PUT", "/v1/topics/news/grants/bob", {"rights": wrong}, alice)
    sports, bobs = (f"/v1/topics/news/subscriptions/{name}" for name in ("sports", "bobs"))
    client.problem("name-taken", "PUT", sports, {}, bob)
    client.problem("config-differs", "PUT", sports, {"filter": {}}, alice, field="filter")
    for field, value in (("filter", {"routing_key": "a"}), ("start", "earliest"),
                         ("deliver_to", "orders")):
        client.problem("validation", "PATCH", sports, {field: value}, alice, field=field)
    for value, field in (({"filter": {"routing_key": "a..b"}}, "filter.routing_key"),
                         ({"filter": {"routing_key": ""}}, "filter.routing_key"),
                         ({"filter": {"routing_key": 5}}, "filter.routing_key"),
                         ({"filter": {"attributes": {"a b": ""}}}, "filter.attributes"),
                         ({"filter": {"attributes": {"a": 5}}}, "filter.attributes.a"),
                         ({"filter": {"extra": 1}}, "filter.extra"),
                         ({"filter": []}, "filter"), ({"start": "middle"}, "start"),
                         ({"deliver_to": ""}, "deliver_to"), ({"deliver_to": "-a"}, "deliver_to"),
                         ({"dead_letter": "orders"}, "dead_letter"),
                         ({"dead_letter": "nowhere"}, "dead_letter"),
                         ({"backoff_min_seconds": 601}, "backoff_min_seconds")):
        client.problem("validation", "PUT", bobs, value, bob, field=field)
    client.problem("queue-not-found", "PUT", bobs, {"deliver_to": "nowhere"}, bob)
    client.problem("forbidden", "PUT", bobs, {"deliver_to": "second"}, bob)
    client.ok(201, "PUT", bobs, {"deliver_to": "orders"}, bob)
    client.problem("delivers-to-queue", "POST", f"{bobs}/leases", {}, bob)
    client.problem("unroutable", "POST", "/v1/topics/other/messages?require_route=true",
                   {"messages": [{"body": "a"}]}, alice)
    linked = client.ok(200, "GET", "/v1/queues/orders", auth=alice).json
    assert linked.get("linked_from") == [{"topic": "news", "subscription": "bobs"}], (
        f"a linked queue says {linked.get('linked_from')}")
    client.ok(204, "DELETE", "/v1/queues/orders/grants/bob", auth=alice)
    assert client.ok(200, "GET", bobs, auth=bob).json.get("status") == "suspended", (
        "the subscription is active although its owner may no longer send to the queue")
    given = {"rights": ["send", "receive"]}
    client.ok(200, "PUT", "/v1/queues/orders/grants/bob", given, alice)
    assert client.ok(200, "GET", bobs, auth=bob).json.get("status") == "active", (
        "the subscription is suspended although its owner may send to the queue again")
    # What a view says may be put back.
    config = client.ok(200, "GET", bobs, auth=bob).json["config"]
    client.ok(200, "PUT", bobs, config, bob)
    first = client.ok(200, "GET", "/v1/topics/news/subscriptions?limit=1", auth=alice).json
    client.ok(200, "GET", f"/v1/topics/news/subscriptions?cursor={first['next_cursor']}",
              auth=alice)
    client.problem("validation", "GET", f"/v1/topics?cursor={first['next_cursor']}", auth=alice,
                   field="query.cursor")
    client.ok(204, "DELETE", bobs, auth=alice)
    client.ok(204, "DELETE", "/v1/topics/other?messages=refuse", auth=alice)
    client.problem("topic-not-found", "GET", "/v1/topics/other", auth=alice)


def messages(client, alice):
    at = "/v1/queues/orders"
    for message, field in (
        ({}, "messages[0].body"),
        ({"body": "a", "body_base64": "AA=="}, "messages[0].body_base64"),
        ({"body_base64": "AA"}, "messages[0].body_base64"),
        ({"body_base64": "A_-="}, "messages[0].body_base64"),
        ({"body": 5}, "messages[0].body"),
        ({"body": None}, "messages[0].body"),
        ({"body": "a", "nonsense": 1}, "messages[0].nonsense"),
        (["a"], "messages[0]"),
        ("a", "messages[0]"),
        ({"body": "a", "content_type": ""}, "messages[0].content_type"),
        ({"body": "a", "content_type": "a" * 256}, "messages[0].content_type"),
        ({"body": "a", "content_type": "a\nb"}, "messages[0].content_type"),
        ({"body": "a", "attributes": {"a b": "c"}}, "messages[0].attributes"),
        ({"body": "a", "attributes": {"": "c"}}, "messages[0].attributes"),
        ({"body": "a", "attributes": {"a": 1}}, "messages[0].attributes.a"),
        ({"body": "a", "attributes": {"a": "b" * 1025}}, "messages[0].attributes.a"),
        ({"body": "a", "attributes": {f"k{n}": "" for n in range(33)}}, "messages[0].attributes"),
        ({"body": "a", "routing_key": "a..b"}, "messages[0].routing_key"),
        ({"body": "a", "routing_key": "a" * 256}, "messages[0].routing_key"),
        ({"body": "a", "group": ""}, "messages[0].group"),
        ({"body": "a", "dedup_id": "a" * 129}, "messages[0].dedup_id"),
        ({"body": "a", "delay_seconds": -1}, "messages[0].delay_seconds"),
        ({"body": "a", "delay_seconds": 1209601}, "messages[0].delay_seconds"),
        ({"body": "a", "deliver_at": "soon"}, "messages[0].deliver_at"),
        ({"body": "a", "deliver_at": "9999-01-01T00:00:00Z"}, "messages[0].deliver_at"),
        ({"body": "a", "deliver_at": "2026-01-01T00:00:00Z", "delay_seconds": 1},
         "messages[0].deliver_at"),
        ({"body": "a", "ttl_seconds": 0}, "messages[0].ttl_seconds"),
        ({"body": "a", "ttl_seconds": 1209601}, "messages[0].ttl_seconds"),
    ):
        value = {"messages": [message]}
        client.problem("validation", "POST", f"{at}/messages", value, alice, field=field)
        second = {"messages": [{"body": "fine"}, message]}
        client.problem("validation", "POST", f"{at}/messages", second, alice,
                       field=field.replace("[0]", "[1]"))
    many = {"messages": [{"body": "a"}] * 101}
    client.problem("validation", "POST", f"{at}/messages", many, alice, field="messages")
    client.ok(201, "POST", f"{at}/messages?durability=all", {"messages": [
        {"body": "", "attributes": {"k" * 128: "v" * 1024}, "content_type": "a" * 255}]}, alice)
    client.ok(200, "POST", f"{at}/leases", {"auto_ack": True}, alice)

    keyed(client, alice, at)
    small = {"max_message_bytes": 40}
    client.ok(201, "PUT", "/v1/queues/small", small, alice)
    big = {"body": "a" * 41}
    client.problem("too-large", "POST", "/v1/queues/small/messages", {"messages": [big, big]},
                   alice, field="messages[1]")
    response = client.ok(201, "POST", "/v1/queues/small/messages",
                       {"messages": [big, {"body": "a", "content_type": "b"}]}, alice)
    results = (response.json or {}).get("results") or [{}, {}]
    assert (results[0].get("code"), results[1].get("status")) == ("too-large", "stored"), response


def keyed(client, alice, at):
    """The same key twice: the same message is a duplicate, another one is refused."""
    key, one = {"idempotency-key": "a!~"}, {"messages": [{"body": "one"}]}
    first = client.ok(201, "POST", f"{at}/messages", one, alice, headers=key).json["results"][0]
    again = client.ok(201, "POST", f"{at}/messages", one, alice, headers=key).json["results"][0]
    assert (again["status"], again["id"]) == ("duplicate", first["id"]), (
        f"the same send under the same key: {first}, then {again}")
    client.problem("idempotency-mismatch", "POST", f"{at}/messages",
                   {"messages": [{"body": "two"}]}, alice, headers=key, field="messages[0]")
    twice = {"messages": [{"body": "a", "dedup_id": "d"}, {"body": "b", "dedup_id": "d"}]}
    client.problem("validation", "POST", f"{at}/messages", twice, alice,
                   field="messages[1].dedup_id")
    client.problem("validation", "POST", f"{at}/leases", {"auto_ack": True}, alice, headers=key,
                   field="header.Idempotency-Key")
    client.ok(200, "POST", f"{at}/leases", {"auto_ack": True}, alice)
    config = client.document["components"]["schemas"]["QueueConfig"]["properties"]
    if "max_bytes" in config:
        client.ok(201, "PUT", "/v1/queues/full", {"max_bytes": 1}, alice)
        client.problem("quota", "POST", "/v1/queues/full/messages", one, alice)


def receipts(client, alice):
    def lease(queue):
        client.ok(201, "POST", f"/v1/queues/{queue}/messages", {"messages": [{"body": "a"}]}, alice)
        found = client.ok(200, "POST", f"/v1/queues/{queue}/leases", None, alice).json["messages"]
        return found[0]["receipt"] if found else "AAAA"

    settling = [client.operation(n) for n in ("ack_message", "extend_lease", "release_message")]

    def all_refuse(code, queue, receipt):
        for operation in settling:
            path = path_of(operation, queue=queue, receipt=receipt)
            client.problem(code, operation.method, path, operation.example, alice)

    client.ok(201, "PUT", "/v1/queues/once", {}, alice)
    client.ok(201, "PUT", "/v1/queues/other", None, alice)
    receipt, foreign = lease("once"), lease("other")
    # The second-last sign: the last one may hold bits that mean nothing.
    flipped = receipt[:-2] + ("A" if receipt[-2] != "A" else "B") + receipt[-1]
    for wrong in ("A", "A" * 512, flipped, receipt[:-4], receipt + "AAAA", foreign):
        all_refuse("receipt-invalid", "once", wrong)
    client.ok(200, "PATCH", f"/v1/queues/once/leases/{receipt}", {"lease_seconds": 60}, alice)
    client.ok(204, "POST", f"/v1/queues/once/leases/{receipt}/releases", None, alice)
    for operation in settling[:2]:
        path = path_of(operation, queue="once", receipt=receipt)
        client.problem("lease-lost", operation.method, path, operation.example, alice)
    client.problem("validation", "POST", f"/v1/queues/once/leases/{receipt}/releases",
                   {"delay_seconds": 1209601}, alice, field="delay_seconds")
    # Released, then leased by another: all three have lost it.
    client.ok(200, "POST", "/v1/queues/once/leases", {}, alice)
    for operation in settling:
        path = path_of(operation, queue="once", receipt=receipt)
        client.problem("lease-lost", operation.method, path,
                       {"outcome": "failed"} if operation is settling[2] else operation.example,
                       alice)
    # Gone with its queue; lost when the name begins anew.
    receipt = lease("other")
    client.ok(204, "DELETE", "/v1/queues/other", auth=alice)
    all_refuse("queue-not-found", "other", receipt)
    client.ok(201, "PUT", "/v1/queues/other", None, alice)
    all_refuse("lease-lost", "other", receipt)

    at = "/v1/queues/once/settlements"
    for value, field in (
        ({}, "ack"), ({"ack": []}, "ack"), ({"ack": ["a"] * 1001}, "ack"),
        ({"ack": [""]}, "ack[0]"), ({"ack": ["a" * 513]}, "ack[0]"), ({"ack": [5]}, "ack[0]"),
        ({"extend": [{"receipt": "a"}]}, "extend[0].lease_seconds"),
        ({"extend": [{"receipt": "a", "lease_seconds": 0}]}, "extend[0].lease_seconds"),
        ({"release": [{"receipt": "a", "outcome": "poisoned"}]}, "release[0].outcome"),
        ({"release": [{"receipt": "a", "nonsense": 1}]}, "release[0].nonsense"),
        ({"release": [{"receipt": "a", "outcome": 5}]}, "release[0].outcome"),
        ({"release": [["a"]]}, "release[0]"),
        ({"release": [{"receipt": "a", "delay_seconds": -1}]}, "release[0].delay_seconds"),
        ({"ack": ["b"], "release": [{"receipt": "a", "delay_seconds": 1209601}]},
         "release[0].delay_seconds"),
        ({"extend": [["a", 5]]}, "extend[0]"),
    ):
        client.problem("validation", "POST", at, value, alice, field=field)
    client.ok(200, "POST", at, {"ack": ["AAAA", receipt]}, alice)


def successful_responses(client, alice):
    """Answers that succeed, for what holds of every answer."""
    for operation in (o for o in client.operations if o.method == "GET"):
        # Ids are looked up where messages are; a stream has no end, so tests/integration/binary/push.rs reads those.
        if "{message_id}" not in operation.path and not operation.id.startswith("stream_"):
            client.ok(200, "GET", path_of(operation), auth=alice)
    message_management(client, alice)
    for given in ("visible-~!", "a" * 64):
        client.ok(200, "GET", "/livez", headers={"x-request-id": given})
        got = client.http.request("GET", "/livez", headers={"x-request-id": given})
        assert got.headers.get("x-request-id") == given, got
    for given in ("a" * 65, "a b", "\t"):
        got = client.http.request("GET", "/nowhere", headers={"x-request-id": given})
        own = got.headers.get("x-request-id")
        assert own != given and OPAQUE.fullmatch(own or ""), got
    for name in ("/v1/users/bob", "/v1/queues/orders"):
        etag = client.ok(200, "GET", name, auth=alice).headers.get("etag", "")
        for tag in (etag, etag.strip('"'), "*"):
            client.ok(200, "PATCH", name, {}, alice, headers={"if-match": tag})
        client.ok(200, "PATCH", name, None, alice)


def message_management(client, alice):
    """Messages looked at, deleted, purged and driven back; none of them stays."""
    at = "/v1/queues/second"
    sent = {"messages": [{"body": "a"}, {"body_base64": "AA==", "delay_seconds": 600}]}
    ids = [r["id"] for r in client.ok(201, "POST", f"{at}/messages", sent, alice).json["results"]]
    for query, count in (("", 2), ("?state=delayed&include=body", 1), ("?state=dead", 0)):
        found = client.ok(200, "GET", f"{at}/messages{query}", auth=alice)
        assert len(found.json["items"]) == count, found
    page = client.ok(200, "GET", f"{at}/messages?limit=1", auth=alice).json
    client.ok(200, "GET", f"{at}/messages?limit=1&cursor={page['next_cursor']}", auth=alice)
    client.problem("validation", "GET", f"{at}/messages?state=dead&cursor={page['next_cursor']}",
                   auth=alice, field="query.cursor")
    client.ok(200, "GET", f"{at}/messages/{ids[0]}", auth=alice)
    client.problem("not-leased", "POST", f"{at}/messages/{ids[0]}/releases", None, alice)
    client.problem("not-delayed", "PATCH", f"{at}/messages/{ids[0]}", {"delay_seconds": 60}, alice)
    ids[1] = client.ok(200, "PATCH", f"{at}/messages/{ids[1]}", {"delay_seconds": 60}, alice).json["id"]
    client.ok(204, "DELETE", f"{at}/messages/{ids[1]}", auth=alice)
    client.ok(204, "DELETE", f"{at}/messages/{ids[1]}", auth=alice)
    client.problem("message-not-found", "GET", f"{at}/messages/{ids[1]}", auth=alice)
    client.problem("message-not-found", "GET", f"/v1/queues/orders/messages/{ids[0]}", auth=alice)
    client.ok(200, "GET", "/v1/queues?include=stats", auth=alice)
    client.ok(200, "POST", f"{at}/redrives", None, alice)
    purged = client.ok(200, "DELETE", f"{at}/messages", auth=alice)
    assert purged.json["purged_count"] == 1, purged


def rates(client, alice, bob):
    """Last on a node: afterwards this address may not log in for a minute."""
    for n in range(120):
        response = client.call("POST", "/v1/api-keys", {"name": f"key {n}"}, bob)
        if response.status != 201:
            break
    assert response.code == "quota", response
    taken = {"username": "alice", "password": PHRASE.format("alice")}
    for n in range(130):
        response = client.call("POST", "/v1/users", taken)
        if response.code != "name-taken":
            break
    assert response.code == "rate-limited", response
    wrong = {"username": "carol", "password": "wrong phrase"}
    for n in range(12):
        response = client.call("POST", "/v1/sessions", wrong)
        if response.code != "bad-credentials":
            break
    assert response.code == "rate-limited", response
    # The name has had its tries: from here on each costs nothing, but counts for the address.
    for n in range(300):
        client.http.expect(429, "POST", "/v1/sessions", wrong)
    for operation in (o for o in client.operations if o.secured):
        client.problem("rate-limited", operation.method, path_of(operation), operation.example,
                       basic("alice", PHRASE.format("alice")))
    client.problem("rate-limited", "POST", "/v1/sessions", taken)
    patch = {"password": "another long phrase", "current_password": PHRASE.format("alice")}
    client.problem("rate-limited", "PATCH", "/v1/users/alice", patch, alice)
    client.ok(200, "GET", "/v1/users/me", auth=alice)


def open_node_errors(client, node):
    client.use(node)
    client.problem("unauthenticated", "GET", "/v1/users/me")
    for name in ("alice", "bob", "carol"):
        register(client, name)
    alice, bob, carol = (log_in(client, name) for name in ("alice", "bob", "carol"))
    client.ok(201, "PUT", "/v1/queues/orders", {}, alice)
    client.ok(201, "PUT", "/v1/queues/second", {}, alice)
    client.ok(200, "PUT", "/v1/queues/orders/grants/bob", {"rights": ["send", "receive"]}, alice)
    for topic in ("news", "other"):
        client.ok(201, "PUT", f"/v1/topics/{topic}", {}, alice)
    rights_given = {"rights": ["publish", "subscribe"]}
    client.ok(200, "PUT", "/v1/topics/news/grants/bob", rights_given, alice)
    filtered = client.operation("put_subscription").example
    client.ok(201, "PUT", "/v1/topics/news/subscriptions/sports", filtered, alice)
    successful_responses(client, alice)
    credentials(client, alice)
    bodies(client, alice)
    parameters(client, alice)
    rights(client, alice, bob, carol)
    routes(client, alice)
    early_response(client, node, alice)
    invalid_request_heads(client, node)
    users(client, alice, bob)
    queues(client, alice, bob)
    topics(client, alice, bob)
    messages(client, alice)
    receipts(client, alice)
    rates(client, alice, bob)


# ---- a node that is closed and small; the same on a full disk -------------------------------------

BODY_BYTES = 2048


def closed_node_errors(client, node):
    client.use(node)
    admin = log_in(client, "root")
    register(client, "eva", admin)
    eva = log_in(client, "eva")
    dora = {"username": "dora", "password": PHRASE.format("dora")}
    client.problem("registration-closed", "POST", "/v1/users", dora)
    client.problem("registration-closed", "POST", "/v1/users", dora, eva)
    client.ok(201, "PUT", "/v1/queues/orders", {}, admin)
    client.ok(201, "PUT", "/v1/topics/news", {}, admin)
    sent = {"messages": [{"body": "a"}, {"body": "b"}]}
    client.ok(201, "POST", "/v1/queues/orders/messages", sent, admin)
    lease = client.ok(200, "POST", "/v1/queues/orders/leases", {"lease_seconds": 600}, admin)
    big = b'{"a":"' + b"a" * BODY_BYTES + b'"}'
    kind = {"content-type": "application/json"}
    for operation in client.operations:
        if operation.schema or operation.may("too-large"):
            for chunked in (False, True):
                client.problem("too-large", operation.method, path_of(operation), auth=admin,
                               raw=big, headers=kind, chunked=chunked)
    # Far more than the node takes at once: the answer comes all the same.
    client.problem("too-large", "PUT", "/v1/queues/orders", auth=admin, raw=b" " * (4 << 20),
                   headers=kind)
    exact = b"{" + b" " * (BODY_BYTES - 2) + b"}"
    client.ok(200, "PUT", "/v1/queues/orders", auth=admin, raw=exact, headers=kind)
    expect_continue(client, node, admin)
    return admin, lease.json["messages"][0]["receipt"]


def full_disk_errors(client, node, admin, receipt):
    """The disk is full up to its reserve: nothing grows, settling and deleting go on."""
    client.use(node)
    dora = {"username": "dora", "password": PHRASE.format("dora")}
    root = {"username": "root", "password": PHRASE.format("root")}
    sent = {"messages": [{"body": "a"}, {"body": "b"}]}
    client.problem("overloaded", "POST", "/v1/queues/orders/messages", sent, admin,
                   field="messages[1]")
    client.problem("overloaded", "PUT", "/v1/queues/more", {}, admin)
    client.problem("overloaded", "PUT", "/v1/topics/more", {}, admin)
    client.problem("overloaded", "PUT", "/v1/topics/news/subscriptions/more", {}, admin)
    client.problem("overloaded", "POST", "/v1/users", dora, admin)
    # Whoever empties queues has to get in.
    client.ok(201, "POST", "/v1/sessions", root)
    client.problem("overloaded", "POST", "/v1/api-keys", {"name": "one"}, admin)
    client.ok(200, "GET", "/v1/queues/orders", auth=admin)
    client.ok(204, "DELETE", f"/v1/queues/orders/leases/{receipt}", auth=admin)
    found = client.ok(200, "POST", "/v1/queues/orders/leases", {"auto_ack": True}, admin)
    assert [m.get("body") for m in (found.json or {}).get("messages", [])] == ["b"], found
    shutdown(client, node, admin)


def expect_continue(client, node, auth):
    """Who asks before sending a body that is too large is told at once."""
    head = (f"PUT /v1/queues/orders HTTP/1.1\r\nHost: localhost\r\nExpect: 100-continue\r\n"
            f"Content-Type: application/json\r\nContent-Length: {BODY_BYTES + 1}\r\n"
            f"Authorization: {auth['authorization']}\r\n\r\n")
    with node.connect(timeout=TIMEOUT) as stream:
        stream.sendall(head.encode())
        response = Response.read_from(stream, "PUT /v1/queues/orders with Expect: 100-continue")
    check_raw(client, response, "PUT", "/v1/queues/orders", "too-large")


def early_response(client, node, auth):
    """A request refused before its body came: the connection goes on, or the answer says that not."""
    body = b'{"max_messages": 1}'
    head = (f"POST /v1/queues/orders/leases?nonsense=1 HTTP/1.1\r\nHost: localhost\r\n"
            f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n"
            f"Authorization: {auth['authorization']}\r\n\r\n")
    with node.connect(timeout=TIMEOUT) as stream:
        stream.sendall(head.encode())
        # Until the answer comes; should the node wait for the body, it gets it in the end.
        select.select([stream], [], [], 2)
        with contextlib.suppress(OSError):
            stream.sendall(body)
        what = "POST /v1/queues/orders/leases?nonsense=1, its body after the response"
        response = Response.read_from(stream, what)
        check_raw(client, response, "POST", "/v1/queues/orders/leases", "validation")
        if response.headers.get("connection", "").lower() == "close":
            return
        with contextlib.suppress(OSError):
            stream.sendall(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n")
        after = Response.read_from(stream, "GET /livez after it on the same connection")
        assert after.status == 200, response


def invalid_request_heads(client, node):
    """Heads that no operation gets to see: too large, or no HTTP. The answer says that it ends."""
    get = b"GET /livez HTTP/1.1\r\nHost: localhost\r\n"
    fields = b"".join(b"x-%d: a\r\n" % n for n in range(200))
    for code, head in (
        ("too-large", get + b"x-long: " + b"a" * (70 << 10) + b"\r\n\r\n"),
        ("too-large", get + b"x-long: " + b"a" * (4 << 20) + b"\r\n\r\n"),
        ("too-large", get + fields + b"\r\n"),
        ("too-large", b"GET /" + b"a" * (70 << 10) + b" HTTP/1.1\r\nHost: localhost\r\n\r\n"),
        ("malformed", b"what is this\r\n\r\n"),
        ("malformed", b"\x16\x03\x01\x02\x00\x01\r\n\r\n"),
        ("malformed", b"GET /livez HTTP/3.0\r\nHost: localhost\r\n\r\n"),
        ("malformed", b"GET /a b HTTP/1.1\r\nHost: localhost\r\n\r\n"),
        ("malformed", b"GET /\x01 HTTP/1.1\r\nHost: localhost\r\n\r\n"),
        ("malformed", get + b"no field\r\n\r\n"),
        ("malformed", get + b"a b: c\r\n\r\n"),
        ("malformed", get + b"content-length: x\r\n\r\n"),
        ("malformed", get + b"content-length: 1\r\ncontent-length: 2\r\n\r\n"),
        ("malformed", get + b"transfer-encoding: none\r\n\r\n"),
    ):
        with node.connect(timeout=TIMEOUT) as stream:
            stream.sendall(head)
            response = Response.read_from(stream, f"the head {head[:60]!r} of {len(head)} bytes")
        client.check_problem(response, None, "GET")
        assert (response.code, response.status) == (code, HEADS[code]), response
        assert response.headers.get("connection") == "close", response
        assert OPAQUE.fullmatch(response.headers.get("x-request-id", "")), response


def start_dev_cluster(sandbox):
    """Starts `tertulia dev`. Returns its three nodes, whose `process` is their common parent."""
    port, directory = sandbox.allocate_ports(nodes=3), sandbox.directory / "dev"
    parent = sandbox.spawn("dev", [sandbox.binary, "dev", "--port", str(port), "--dir", directory])
    nodes = [sandbox.node(port + 10 * n, DATA_DIR=directory / f"node-{n + 1}") for n in range(3)]
    for node in nodes:
        node.name, node.process = "dev", parent
    return [node.wait_until_ready() for node in nodes]


def send_signal(node, number):
    os.kill(int((node.data_dir / "pid").read_text()), number)


def cluster_errors(client, nodes):
    """Errors that only a member of a cluster returns."""
    until = functools.partial(wait_until, timeout=30, interval=0.2)
    client.use(nodes[0])
    silent = nodes[0].connect()
    silent.sendall(b"POST /v1/sessions HTTP/1.1\r\nHost: localhost\r\n"
                   b"Content-Type: application/json\r\nContent-Length: 9\r\n\r\n{")
    phrase = PHRASE.format("zoe")
    client.ok(201, "POST", "/v1/users", {"username": "zoe", "password": phrase})
    zoe, changes = basic("zoe", phrase), "/v1/cluster/layout/changes"
    ids = []
    for node in nodes:
        client.connect(node)
        ids.append(client.ok(200, "GET", "/v1/cluster", auth=zoe).json["node"])
    client.connect(nodes[0])

    def change(status, kind, node, **more):
        return client.ok(status, "POST", changes, {"kind": kind, "node": node, **more}, zoe)

    # The third has the only copy of something, and does not answer.
    for name in range(200):
        client.ok(201, "PUT", f"/v1/queues/single-{name}", {"replicas": 1}, zoe)
        if change(200, "remove", ids[2], dry_run=True).json["at_risk"]:
            break
    send_signal(nodes[2], signal.SIGSTOP)
    lost = {"kind": "remove", "node": ids[2], "dry_run": True}
    until("a node that has the only copy of a queue is missed",
          lambda: client.call("POST", changes, lost, zoe).code == "would-lose-data")
    client.problem("validation", "POST", changes, {"kind": "drain", "node": ids[2]}, zoe, "node")
    send_signal(nodes[2], signal.SIGCONT)
    drain = {"kind": "drain", "node": ids[2]}
    until("it is heard of again", lambda: client.call("POST", changes, drain, zoe).status == 202)
    rest = {"kind": "rest", "node": ids[0]}
    client.problem("layout-changed", "POST", changes, rest, zoe)
    client.connect(nodes[2])
    until("a drained node is no member",
          lambda: client.call("GET", "/readyz").code == "not-a-member")
    client.connect(nodes[0])
    layout = client.ok(200, "GET", "/v1/cluster/layout", auth=zoe).json
    assert "change" not in layout and {m["node"] for m in layout["members"]} == set(ids[:2]), (
        f"the drained node is still there: {layout}")
    # Of two members one is no majority.
    send_signal(nodes[1], signal.SIGKILL)
    until("one of two is no majority",
          lambda: client.call("PUT", "/v1/queues/late", {}, zoe).code == "not-enough-replicas")
    silent.settimeout(BODY_SECONDS + TIMEOUT)
    response = Response.read_from(silent, "POST /v1/sessions whose body does not come")
    check_raw(client, response, "POST", "/v1/sessions", "body-timeout")


def check_raw(client, response, method, path, code):
    client.check_problem(response, client.row(method, path), method)
    assert response.code == code, response


def shutdown(client, node, auth):
    """SIGTERM: waits end early, and a request that had begun learns that the node is not ready."""
    client.ok(200, "GET", "/readyz")
    wait = json.dumps({"wait_seconds": 20}).encode()
    poll = (f"POST /v1/queues/orders/leases HTTP/1.1\r\nHost: localhost\r\nAuthorization: "
            f"{auth['authorization']}\r\nContent-Type: application/json\r\n"
            f"Content-Length: {len(wait)}\r\n\r\n").encode() + wait
    half = b"GET /readyz HTTP/1.1\r\nHost: localhost\r\n"
    with node.connect(timeout=TIMEOUT) as waiting, node.connect(timeout=TIMEOUT) as open_one:
        waiting.sendall(poll)
        open_one.sendall(half)
        wait_until("the long poll is waiting", lambda: node.metrics()["tertulia_receivers_waiting"] == 1, timeout=5)
        signaled_at = time.monotonic()
        node.process.send_signal(signal.SIGTERM)
        response = Response.read_from(waiting, "a long poll while the node stops")
        assert response.status == 200 and (response.json or {}).get("messages") == [], response
        assert time.monotonic() - signaled_at <= 5, "a long poll does not return early while the node stops"
        open_one.sendall(b"X-Request-Id: late\r\n\r\n")
        response = Response.read_from(open_one, "GET /readyz while the node stops")
        check_raw(client, response, "GET", "/readyz", "not-ready")
    assert node.process.wait(TIMEOUT) == 0


def test_every_documented_problem_code_is_provoked(sandbox):
    client = CheckingClient()
    node = sandbox.node(AUTH__REGISTRATION="open").start()
    open_node_errors(client, node)
    node.kill()

    password_file = sandbox.directory / "password"
    password_file.write_text(PHRASE.format("root") + "\n")
    node = sandbox.node(AUTH__REGISTRATION="closed", AUTH__ADMIN_USERNAME="root",
                        AUTH__ADMIN_PASSWORD_FILE=password_file, HTTP__MAX_BODY_BYTES=BODY_BYTES).start()
    admin, receipt = closed_node_errors(client, node)
    node.kill()
    node.settings["STORE__RESERVE_BYTES"] = shutil.disk_usage(sandbox.directory).free + (1 << 40)
    full_disk_errors(client, node.start(), admin, receipt)

    nodes = start_dev_cluster(sandbox)
    cluster_errors(client, nodes)
    nodes[0].process.terminate()
    nodes[0].process.wait(30)
    # One member starts without the others, with the settings that `dev` left in its data directory.
    alone = sandbox.node(nodes[0].port, DATA_DIR=nodes[0].data_dir)
    del alone.settings["HTTP__LISTEN"]
    alone.spawn()
    wait_until("the node listens", lambda: alone.status("/readyz") == 503)
    client.connect(alone)
    client.problem("starting", "GET", "/readyz")
    assert sandbox.panics() == []

    pairs = {(it.id, code) for it in client.operations for status in it.responses for code in it.codes(status)}
    documented = {code for _, code in pairs} | OUTSIDE.keys()
    provoked = {code for _, code in client.provoked}
    print(f"{len(provoked)} of {len(documented)} codes, {len(pairs & client.provoked)} of {len(pairs)} pairs")
    print("not provoked:", *(f"{operation}:{code}" for operation, code in sorted(pairs - client.provoked)))
    assert EXEMPT.keys() <= documented
    assert provoked == documented - EXEMPT.keys()
