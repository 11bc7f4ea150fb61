"""Resolves the connection options as the CLI does: arguments, environment, then the profile."""

from __future__ import annotations

import contextlib
import ipaddress
import json
import math
import os
import re
import socket
import ssl
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path
from typing import TypedDict
from urllib.parse import urlsplit

from ._errors import AuthenticationError
from ._tracing import Tracer
from ._values import Duration, check_options, seconds

DEFAULT_ENDPOINT = "https://localhost:7420"
# The CA files that `tertulia serve` and `tertulia dev` write to the current directory.
LOCAL_CA_PATHS = (Path("tertulia-data/ca.pem"), Path("tertulia-dev/ca.pem"))
DEFAULT_PORTS = {"http": 80, "https": 443}

TokenSource = Callable[[], str | Awaitable[str]]


class ConnectOptions(TypedDict, total=False):
    """The keyword arguments of `connect` and `connect_async`."""

    token: str | TokenSource | None
    token_file: str | os.PathLike[str] | None
    ca: str | os.PathLike[str] | None
    allow_http: bool | None
    worker_name: str | None
    timeout: Duration
    tracer: Tracer | None
    spans: bool


@dataclass(frozen=True, repr=False)
class Config:
    endpoints: list[str]
    # Empty if the first token has yet to be requested from `token_source`.
    token: str
    token_source: TokenSource | None
    token_file: str | None
    ca: str | None
    tls: ssl.SSLContext
    timeout: float
    worker_name: str | None

    def worker_headers(self) -> dict[str, str]:
        """Identifies the calling process, which may have been forked since `connect`."""
        host = re.sub(r"[^!-~]", "?", socket.gethostname())[:100]
        name = self.worker_name or f"{host}:{os.getpid()}"
        return {"X-Worker-Name": name, "X-Worker-Id": _worker_id(os.getpid())}


@cache
def _worker_id(pid: int) -> str:
    """Returns a random id for each process, because containers can share a host name and a pid."""
    return os.urandom(8).hex()


@dataclass(frozen=True)
class _Profile:
    endpoints: list[str]
    token: str = field(repr=False)
    ca: str | None
    # Whether `tertulia login` found the CA in its current directory.
    loopback_only: bool

    def is_same_cluster(self, endpoints: list[str], ca: str | None) -> bool:
        """Returns whether the endpoints can be trusted with the saved session token."""
        is_known = all(url in self.endpoints for url in endpoints)
        is_verified = ca is not None and all(url.startswith("https:") for url in endpoints)
        return ca == self.ca and (is_known or is_verified)


def resolve(endpoints: str | Sequence[str] | None, options: ConnectOptions) -> Config:
    check_options(options, {*ConnectOptions.__optional_keys__, "endpoints"})
    timeout = seconds("timeout", options.get("timeout", 30))
    if not 0 < timeout < math.inf:
        raise ValueError("timeout must be a positive number of seconds")
    endpoints = endpoints or os.environ.get("TERTULIA_ENDPOINT") or []
    if isinstance(endpoints, str):
        endpoints = endpoints.split(",")
    allow_http = options.get("allow_http")
    if allow_http is None:
        allow_http = os.environ.get("TERTULIA_ALLOW_HTTP", "").lower() in ("1", "true")
    urls = [_parse_endpoint(url, allow_http) for url in endpoints]
    token, token_file = _find_token(options)
    ca = options.get("ca") or os.environ.get("TERTULIA_CA")
    pem = Path(ca).read_text("utf-8") if ca else None

    profile = None if urls and token and pem else _read_profile(allow_http)
    # A file in the current directory must never vouch for a remote host.
    is_local = all(_is_loopback(urlsplit(url).hostname or "") for url in urls)
    if profile:
        urls = urls or profile.endpoints
        if is_local or not profile.loopback_only:
            pem = pem or profile.ca
        if not token and profile.is_same_cluster(urls, pem):
            token = profile.token
    elif not pem and is_local:
        pem = "".join(path.read_text("utf-8") for path in LOCAL_CA_PATHS if path.exists())

    source = token if callable(token) else None
    first = "" if source else check_token(token)
    if token_file:
        source = partial(Path(token_file).read_text, "utf-8")
    tls = ssl.create_default_context(cadata=pem or None)
    urls = urls or [DEFAULT_ENDPOINT]
    return Config(urls, first, source, token_file, pem or None, tls, timeout, _worker_name(options))


def _worker_name(options: ConnectOptions) -> str | None:
    name = options.get("worker_name") or os.environ.get("TERTULIA_WORKER_NAME")
    if not name:
        return None
    if not isinstance(name, str) or not re.fullmatch(r"[ -~]{1,128}", name.strip()):
        raise ValueError(
            "worker_name or TERTULIA_WORKER_NAME must have 1 to 128 printable ASCII characters"
        )
    return name.strip()


def _find_token(options: ConnectOptions) -> tuple[str | TokenSource | None, str | None]:
    """Returns the token, and the file that it came from."""
    token = options.get("token")
    path = options.get("token_file")
    if token and path:
        raise ValueError("pass either token or token_file")
    if not token and not path:
        token = os.environ.get("TERTULIA_TOKEN")
        path = None if token else os.environ.get("TERTULIA_TOKEN_FILE")
    if not path:
        return token, None
    try:
        return check_token(Path(path).read_text("latin-1")), os.path.abspath(path)
    except OSError as error:
        # The path is not quoted, in case it is the token itself.
        detail = f"cannot read the token: {error.strerror}; check token_file or TERTULIA_TOKEN_FILE"
        raise AuthenticationError(detail, code="unauthenticated") from None


def check_token(value: object) -> str:
    token = value.strip() if isinstance(value, str) else ""
    # The HTTP library would quote an invalid header value in its error.
    if not re.fullmatch(r"[!-~]+", token):
        raise AuthenticationError(
            "no valid token; pass token=, set TERTULIA_TOKEN, or run `tertulia login`",
            code="unauthenticated",
        )
    return token


def _parse_endpoint(text: str, allow_http: bool) -> str:
    with contextlib.suppress(ValueError):
        url = urlsplit(text.strip())
        host = (url.hostname or "").encode("idna").decode()
        is_http_allowed = url.scheme == "http" and (allow_http or _is_loopback(host))
        is_allowed = url.scheme == "https" or is_http_allowed
        has_extras = url.path not in ("", "/") or url.query or "@" in url.netloc

        if is_allowed and re.fullmatch(r"[\w.:%-]+", host) and not has_extras:
            # Endpoints are compared with those of the profile, so each has only one spelling.
            host = f"[{host}]" if ":" in host else host
            port = "" if url.port in (None, DEFAULT_PORTS[url.scheme]) else f":{url.port}"
            return f"{url.scheme}://{host}{port}"

    # The text is not quoted, because it may contain a password.
    raise ValueError(
        "invalid endpoint: expected a URL such as https://host:7420; "
        "except on loopback, http:// requires allow_http=True or TERTULIA_ALLOW_HTTP=1"
    )


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _read_profile(allow_http: bool) -> _Profile | None:
    directory = Path(os.environ.get("XDG_CONFIG_HOME", ""))
    if not directory.is_absolute():
        directory = Path(os.path.expanduser("~/.config"))
    path = Path(os.environ.get("TERTULIA_PROFILE") or directory / "tertulia/profile.json")
    if not os.path.exists(path):
        return None
    if os.name == "posix" and path.stat().st_mode & 0o077:
        raise ValueError(f"profile {path} is accessible to other users; run `chmod 600 {path}`")
    try:
        saved = json.loads(path.read_bytes())
        endpoints = [_parse_endpoint(url, allow_http) for url in saved["endpoints"]]
        if endpoints and isinstance(saved["token"], str):
            loopback_only = bool(saved.get("loopback_only"))
            return _Profile(endpoints, saved["token"], saved.get("ca"), loopback_only)
    except (ValueError, KeyError, TypeError, AttributeError):
        pass  # The parser's error holds the whole file, including the token.
    raise ValueError(f"profile {path} is invalid; run `tertulia login` again")
