"""Resolves the connection options as the CLI does: arguments, environment, then the profile."""

from __future__ import annotations

import ipaddress
import json
import math
import os
import re
import ssl
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

import httpx

from ._errors import AuthenticationError

DEFAULT_ENDPOINT = "https://localhost:7420"
# The CA files that `tertulia serve` and `tertulia dev` write to the current directory.
LOCAL_CA_PATHS = (Path("tertulia-data/ca.pem"), Path("tertulia-dev/ca.pem"))


@dataclass(frozen=True)
class Config:
    endpoints: list[str]
    token: str = field(repr=False)
    tls: ssl.SSLContext
    timeout: float


@dataclass(frozen=True)
class _Profile:
    endpoints: list[str]
    token: str = field(repr=False)
    ca: str | None

    def is_same_cluster(self, endpoints: list[str], ca: str | None) -> bool:
        """Returns whether the endpoints can be trusted with the saved session token."""
        is_known = all(url in self.endpoints for url in endpoints)
        is_verified = ca is not None and all(url.startswith("https:") for url in endpoints)
        return ca == self.ca and (is_known or is_verified)


def resolve(
    endpoints: str | Sequence[str] | None,
    token: str | None,
    ca: str | os.PathLike[str] | None,
    timeout: float,
) -> Config:
    if not 0 < timeout < math.inf:
        raise ValueError("timeout must be a positive number of seconds")
    endpoints = endpoints or os.environ.get("TERTULIA_ENDPOINT") or []
    if isinstance(endpoints, str):
        endpoints = endpoints.split(",")
    urls = [_parse_endpoint(url) for url in endpoints]
    token = token or os.environ.get("TERTULIA_TOKEN")
    ca = ca or os.environ.get("TERTULIA_CA")
    pem = Path(ca).read_text("utf-8") if ca else None

    profile = None if urls and token and pem else _read_profile()
    if profile:
        urls = urls or profile.endpoints
        pem = pem or profile.ca
        if not token and profile.is_same_cluster(urls, pem):
            token = profile.token
    elif not pem:
        pem = "".join(path.read_text("utf-8") for path in LOCAL_CA_PATHS if path.exists())

    token = (token or "").strip()
    # The HTTP library would quote an invalid header value in its error.
    if not re.fullmatch(r"[!-~]+", token):
        raise AuthenticationError(
            "no valid token; pass token=, set TERTULIA_TOKEN, or run `tertulia login`",
            code="unauthenticated",
        )
    tls = ssl.create_default_context(cadata=pem or None)
    return Config(urls or [DEFAULT_ENDPOINT], token, tls, timeout)


def _parse_endpoint(text: str) -> str:
    try:
        url = httpx.URL(text.strip())
        is_secure = url.scheme == "https" or (url.scheme == "http" and _is_loopback(url.host))
        if is_secure and url.host and url.raw_path == b"/" and not url.userinfo:
            return f"{url.scheme}://{url.netloc.decode()}"
    except (httpx.InvalidURL, ValueError):
        pass
    # The text is not quoted, because it may contain a password.
    raise ValueError(
        "invalid endpoint: expected a URL such as https://host:7420; "
        "http:// is allowed only for loopback hosts"
    )


def _is_loopback(host: str) -> bool:
    return host == "localhost" or ipaddress.ip_address(host).is_loopback


def _read_profile() -> _Profile | None:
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
        endpoints = [_parse_endpoint(url) for url in saved["endpoints"]]
        if endpoints and isinstance(saved["token"], str):
            return _Profile(endpoints, saved["token"], saved.get("ca"))
    except (ValueError, KeyError, TypeError, AttributeError):
        pass  # The parser's error holds the whole file, including the token.
    raise ValueError(f"profile {path} is invalid; run `tertulia login` again")
