"""A client that checks every response against the OpenAPI document, and the data for its requests."""

import itertools
import json
import re

from harness import basic_auth
from helpers.contract import operations, schema_errors, without_wrappers

# Sent only by a node that forwards the request, or that is shutting down.
CONDITIONAL_HEADERS = {"X-Dispatcher", "X-Node-Stopping"}
# Codes that no test can trigger, and why.
EXEMPT_CODES = {
    "internal": "only a bug in the broker causes it",
}
# Codes for requests that match no operation. They are part of the API, but OpenAPI has no way to list them.
ROUTING_CODES = {"not-found": 404, "method-not-allowed": 405}
# Codes for an invalid request line or headers, which the node rejects before routing.
REQUEST_HEAD_CODES = {"too-large": 431, "malformed-request": 400}

TIMEOUT_SECONDS = 15
OPAQUE_TOKEN = re.compile(r"[A-Za-z0-9_-]+")


def password_for(name):
    return f"a long password for {name}"


def basic_header(name, password):
    return {"authorization": basic_auth(name, password)}


def bearer_header(token):
    return {"authorization": f"Bearer {token}"}


class CheckingClient:
    """Sends requests over one connection and checks every response against the OpenAPI document."""

    def __init__(self):
        self.http = self.document = self.operations = None
        self.triggered_codes = set()
        self.request_ids = itertools.count()

    def connect(self, node):
        self.http = node.client(keep_alive=True, timeout=TIMEOUT_SECONDS)

    def connect_and_load_document(self, node):
        """Connects to a node and loads its document."""
        self.connect(node)
        self.document = without_wrappers(self.http.expect(200, "GET", "/openapi.json"))
        self.operations = operations(self.document)

    def operation(self, name):
        return next(o for o in self.operations if o.id == name)

    def match_operation(self, method, path):
        path = path.partition("?")[0]
        matches = [o for o in self.operations if o.pattern.match(path)]
        exact = [o for o in matches if "{" not in o.path]
        method = "GET" if method == "HEAD" else method
        return next((o for o in exact or matches if o.method == method), None)

    def call(self, method, path, value=None, auth=None, headers=None, raw=None, chunked=False):
        """Sends a request and runs the checks that apply to every response."""
        request_id = f"problems-{next(self.request_ids)}"
        body, content_type = (raw, None) if value is None else (json.dumps(value).encode(), "application/json")
        sent = {"x-request-id": request_id, "content-type": content_type, **(auth or {}), **(headers or {})}
        response = self.http.request(method, path, body, sent, chunked)
        if sent["x-request-id"] == request_id:
            assert response.headers.get("x-request-id") == request_id, response
        check = self.check_problem if response.status >= 400 else self.check_success
        check(response, self.match_operation(method, path), method)
        return response

    def check_problem(self, response, operation, method):
        headers, status = response.headers, response.status
        assert headers.get("content-type") == "application/problem+json", response
        assert headers.get("cache-control") == "no-store", response
        if status == 401:
            assert headers.get("www-authenticate", "").startswith(("Bearer", "Basic ")), response
        if status == 405:
            assert headers.get("allow"), response
        retry_after = headers.get("retry-after")
        if status in (429, 503):
            assert re.fullmatch(r"[1-9]\d*", retry_after or ""), response
        else:
            assert not retry_after, response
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
        assert (retry_after or None) == (None if seconds is None else str(seconds)), response
        if code == "validation-failed":
            errors = problem.get("errors") or []
            assert errors, response
            assert all(e.get("message") and e.get("code") for e in errors), response
            # Every error names a field, unless the body itself has the wrong type.
            assert all(e.get("field") or e.get("code") == "type" for e in errors), response
            assert "expected struct" not in problem.get("detail", ""), response

        self.triggered_codes.add(code)
        if operation is None:
            assert status in (ROUTING_CODES.get(code), REQUEST_HEAD_CODES.get(code), 413), response
            return
        assert str(status) in operation.responses, response
        assert code in operation.problem_codes(status), response
        for name in operation.responses.get(str(status), {}).get("headers", {}):
            assert name.lower() in headers, response

    def check_success(self, response, operation, method):
        assert response.headers.get("x-request-id"), response
        if operation is None:
            return
        assert response.headers.get("cache-control") == "no-store", response
        documented = operation.responses.get(str(response.status))
        assert documented is not None, response
        for name in documented.get("headers", {}).keys() - CONDITIONAL_HEADERS:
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
            assert "etag" not in response.headers, f"{response}: ETag header without an `etag` field"

    def ok(self, status, method, path, value=None, auth=None, **options):
        """Sends a request and asserts its status."""
        response = self.call(method, path, value, auth, **options)
        assert response.status == status, response
        return response

    def problem(self, code, method, path, value=None, auth=None, field=None, **options):
        """Sends a request and asserts that it fails with `code`, and that an error names `field` if one is given."""
        response = self.call(method, path, value, auth, **options)
        assert response.code == code, response
        if field is not None:
            fields = [e.get("field") for e in response.json.get("errors") or []]
            assert field in fields, response
        return response


def path_of(operation, names=None, **overrides):
    """Returns the operation's path with its parameters filled in. `names` and `overrides` replace the defaults."""
    path = operation.path
    values = {
        "queue": "orders",
        "username": "bob",
        "session_id": "AAAA",
        "api_key_id": "AAAA",
        "consumer_id": "AAAA",
        "receipt": "AAAA",
        "message_id": "AAAA",
        "task_id": "AAAA",
        "node": "0123456789abcdef",
        "topic": "news",
        "subscription": "sports",
        "schedule": "nightly",
        "pattern": "unused.*",
        "grantee": "bob",
        **(names or {}),
        **overrides,
    }
    for name, value in values.items():
        path = path.replace("{" + name + "}", value)
    return path


def register(client, name, auth=None):
    value = {"username": name, "password": password_for(name)}
    client.ok(201, "POST", "/v1/users", value, auth)


def log_in(client, name):
    value = {"username": name, "password": password_for(name)}
    response = client.ok(201, "POST", "/v1/sessions", value)
    return bearer_header(response.json["token"])


def check_raw_problem(client, response, method, path, code):
    client.check_problem(response, client.match_operation(method, path), method)
    assert response.code == code, response
