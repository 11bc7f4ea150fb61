"""Runs a program against a server that records its requests, and compares them with the calls that it was asked to make.

A request may differ from a handwritten one in how it spells a time, an empty map, a missing body or a boolean in the query.
test_generated_clients.py checks that the broker gives each of these spellings the same meaning.
"""

import json
import subprocess
import threading
import urllib.parse
from dataclasses import dataclass
from datetime import datetime
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from .calls import TIME, TOKEN, accepts, samples
from .document import JSON

TIMEOUT_SECONDS = 300
UNKNOWN = "added_later"
BOOLEAN_DIGITS = {"0": "false", "1": "true"}


@dataclass
class Request:
    method: str
    target: str
    headers: Message
    body: bytes


class Recorder(BaseHTTPRequestHandler):
    """Records each request, and responds as the operation of the next call would in a later release."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def record(self):
        operation = self.server.calls[len(self.server.requests)].operation
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.requests.append(Request(self.command, self.path, self.headers, body))

        content = json.dumps(later_response(operation.response)).encode() if operation.response else b""
        self.send_response(operation.status)
        if content:
            self.send_header("Content-Type", operation.content_type)
        if operation.status != 204:
            self.send_header("Content-Length", len(content))
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_PUT = do_POST = do_PATCH = do_DELETE = record

    def log_message(self, *_):
        pass


def later_response(type_):
    """Returns a value with every known field, an unknown field in each object, and an unknown value in each enum."""
    match type_.kind:
        case "model":
            return {name: later_response(field) for name, field in type_.fields.items()} | {UNKNOWN: 1}
        case "list":
            return [later_response(type_.item)]
        case "map":
            return {"key": later_response(type_.item)}
        case "enum" | "string" if accepts(type_.keywords, UNKNOWN):
            return UNKNOWN
        case _:
            return samples(type_)[0]


def check(calls, command):
    """Runs the program that makes `calls`, and returns a line for each one that went wrong."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Recorder) as server:
        server.calls = calls
        server.requests = []
        threading.Thread(target=server.serve_forever, daemon=True).start()
        result = subprocess.run([*command, f"http://127.0.0.1:{server.server_port}"], timeout=TIMEOUT_SECONDS)
        server.shutdown()

    failures = [
        f"{call}: {difference}"
        for call, request in zip(calls, server.requests)
        for difference in differences(call, request)
    ]

    # The program stops at the first exception, which came from reading the last response or from making the next request.
    count = len(server.requests)
    if result.returncode != 0 or count != len(calls):
        suspects = " or ".join(map(str, calls[max(count - 1, 0) : count + 1]))
        failures.insert(0, f"the program exited with {result.returncode} after {count} requests, in {suspects}")
    return failures


def differences(call, request):
    """Describes how a request differs from the one that a person would have written for the call."""
    operation = call.operation
    url = urllib.parse.urlsplit(request.target)
    headers = {it.name: request.headers[it.name] for it in operation.located("header") if it.name in request.headers}

    comparisons = {
        "method": (request.method, operation.method),
        "path": (urllib.parse.unquote(url.path), operation.path.format(**call.arguments)),
        "query": (sent_query(operation, url.query), expected_query(call)),
        "headers": (
            headers,
            {it.name: call.arguments[it.name] for it in operation.located("header") if it.name in call.arguments},
        ),
    }
    if operation.needs_token:
        comparisons["authorization"] = (request.headers.get_all("Authorization"), [f"Bearer {TOKEN}"])
    for body in operation.located("body"):
        # The broker reads a missing body, or null in its place, as an empty object.
        sent = json.loads(request.body or "null")
        comparisons["body"] = (
            meaning(body.type, {} if sent is None else sent),
            meaning(body.type, call.arguments.get("body", {})),
        )
        if request.body:
            comparisons["content type"] = (request.headers.get_content_type(), JSON)

    return [f"sent the {part} {str(sent)[:300]}" for part, (sent, expected) in comparisons.items() if sent != expected]


def sent_query(operation, text):
    query = urllib.parse.parse_qs(text, keep_blank_values=True)
    for name in (it.name for it in operation.located("query") if it.type.kind == "boolean" and it.name in query):
        query[name] = [BOOLEAN_DIGITS.get(value, value) for value in query[name]]
    return query


def expected_query(call):
    query = {}
    for name in (it.name for it in call.operation.located("query") if it.name in call.arguments):
        value = call.arguments[name]
        values = value if isinstance(value, list) else [value]
        query[name] = [it if isinstance(it, str) else json.dumps(it) for it in values]
    return query


def meaning(type_, value):
    """Maps equivalent JSON to one value."""
    match type_.kind, value:
        case "model", dict():
            fields = type_.fields
            return {name: meaning(fields[name], item) if name in fields else item for name, item in value.items()}
        case "list", list():
            return [meaning(type_.item, item) for item in value]
        case "map", []:
            return {}
        case "time", str():
            return normalize_time(value)
        case _:
            # In Python, False equals 0.
            return json.dumps(value) if isinstance(value, bool) else value


def normalize_time(text):
    """Returns TIME for any spelling of that instant that the broker accepts, and other text unchanged."""
    for layout in ("%Y-%m-%dT%H:%M:%S%z", "%Y-%m-%dT%H:%M:%S.%f%z", "%Y-%m-%d %H:%M:%S %z"):
        try:
            return TIME if datetime.strptime(text, layout) == datetime.fromisoformat(TIME) else text
        except ValueError:
            continue
    return text
