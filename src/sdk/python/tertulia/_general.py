"""Builds the request of `Client.request`, all of whose parts come from the application."""

from __future__ import annotations

import re
from typing import TypedDict

from ._transport import ANY_OBJECT, Request
from ._values import check_options, encode_json

METHODS = ("GET", "POST", "PUT", "PATCH", "DELETE")
# Only the characters that a URL allows. The first slash ends the name of the host.
PATH = re.compile(r"/(?!/)[\w.~!$&'()*+,;=:@%/?-]*", re.ASCII)
DOT_SEGMENT = re.compile(r"/(\.|%2e){1,2}(/|$)", re.IGNORECASE)
# Their responses never end, so every attempt would time out.
EVENT_STREAM = re.compile(r"/v1/(events|(queues|topics/[^/]+/subscriptions)/[^/]+/stream)")
# The routes that deduplicate by `Idempotency-Key`. Most others ignore it.
SEND_ROUTES = ("/messages", "/raw-messages", "/runs")
# A repetition would lose the secret of a new webhook, or be refused after a change of password.
UNREPEATABLE_CHANGE = re.compile(r"/push$|^/v1/users/[^/]+$")


class RequestOptions(TypedDict, total=False):
    """The keyword arguments of `request`."""

    idempotency_key: str | None
    if_match: str | None
    safe_to_repeat: bool | None


def general_request(method: str, path: str, body: object, options: RequestOptions) -> Request:
    check_options(options, RequestOptions.__optional_keys__)
    method = str(method).upper()
    if method not in METHODS:
        raise ValueError(f"method must be one of {', '.join(METHODS)}")

    route = _check_path(path)
    if EVENT_STREAM.fullmatch(route):
        raise ValueError("this route returns an event stream, not JSON; use an HTTP client for it")
    if body is not None and method in ("GET", "DELETE"):
        raise TypeError(f"a {method} request has no body; put its parameters into the path")

    is_repeatable = options.get("safe_to_repeat")
    if is_repeatable is None:
        is_repeatable = _is_safe_to_repeat(method, route, options)
    if not isinstance(is_repeatable, bool):
        raise TypeError("safe_to_repeat must be True or False")

    headers = _header("Idempotency-Key", "idempotency_key", options.get("idempotency_key"))
    headers |= _header("If-Match", "if_match", options.get("if_match"))
    content = b"" if body is None else encode_json(body).encode()
    return Request(method, path, content, headers, ANY_OBJECT, is_repeatable=is_repeatable)


def _check_path(path: str) -> str:
    """Returns the path without its query."""
    route = path.partition("?")[0] if isinstance(path, str) and PATH.fullmatch(path) else ""
    if route and not DOT_SEGMENT.search(route):
        return route

    # The path is not quoted, because it may contain a receipt.
    raise ValueError(
        "path must look like /v1/queues/orders?limit=10: without a host and without . or .. "
        "segments, and with other characters percent-encoded"
    )


def _is_safe_to_repeat(method: str, route: str, options: RequestOptions) -> bool:
    if method == "POST":
        return options.get("idempotency_key") is not None and route.endswith(SEND_ROUTES)

    # A repetition would fail its own precondition.
    if method in ("PUT", "PATCH"):
        return options.get("if_match") is None and not UNREPEATABLE_CHANGE.search(route)

    # A second DELETE could delete what was created in between.
    return method == "GET"


def _header(name: str, option: str, value: str | None) -> dict[str, str]:
    if value is None:
        return {}
    if isinstance(value, str) and re.fullmatch(r"[!-~]([ -~]*[!-~])?", value):
        return {name: value}
    raise ValueError(f"{option} must be a string of printable ASCII characters")
