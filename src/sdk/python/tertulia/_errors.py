"""The errors that the client raises, and the exceptions with which a handler fails a message."""

from __future__ import annotations

import logging
import math
import re
import time
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import TYPE_CHECKING

from ._values import Duration, seconds, timestamp

if TYPE_CHECKING:
    from ._sender import SendResult

logger = logging.getLogger("tertulia")

_MAY_HAVE_TAKEN_EFFECT = "the request may have taken effect, so repeat it only if that is safe: "
_POSITION = re.compile(r"\bmessages\[\d+\](\.)?")


class TertuliaError(Exception):
    """The base class of all errors that come from the broker or the network."""

    # After a failed batch, the result or the error of each of its messages.
    results: Sequence[SendResult | BaseException] = ()

    def __init__(
        self,
        detail: str,
        *,
        code: str = "unknown",
        status: int | None = None,
        request_id: str | None = None,
        retryable: bool = False,
        retry_after: float = 0,
        fields: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__(detail)
        self.detail = detail
        self.code = code
        self.status = status
        self.request_id = request_id
        self.retryable = retryable
        self.retry_after = retry_after
        self.fields = fields or {}

    def __str__(self) -> str:
        request = f", request {self.request_id}" if self.request_id else ""
        return f"{self.detail} ({self.code}{request})"


class AuthenticationError(TertuliaError):
    """The token is missing, expired or revoked."""


class PermissionDenied(TertuliaError):
    """The token lacks a permission."""


class NotFound(TertuliaError):
    """The queue, topic or subscription does not exist."""


class InvalidRequest(TertuliaError):
    """The broker rejected a value, or the message is too large."""


class Conflict(TertuliaError):
    """The request conflicts with the state or the settings of a queue."""


class RateLimited(TertuliaError):
    """A rate limit or quota was still exceeded when the call timed out."""


class LeaseLost(TertuliaError):
    """This consumer no longer holds a message, so another consumer may receive it."""


class Unavailable(TertuliaError):
    """No node could serve the request. It certainly did not take effect."""


class OutcomeUnknown(TertuliaError):
    """The request may have taken effect. Sending again with the same `dedup_id` is safe."""

    dedup_id: str | None = None


class HandlerStuck(TertuliaError):
    """A cancelled handler did not stop. Only a restart of the process is sure to end it."""

    queue: str
    uuid: str


def _delay_seconds(delay: Duration | datetime) -> int:
    if isinstance(delay, datetime):
        timestamp("delay", delay)  # Rejects a time without a zone.
        delay = max(delay.timestamp() - time.time(), 0)
    if not 0 <= (number := seconds("delay", delay)) < math.inf:
        raise ValueError("delay must be a finite, non-negative number of seconds")
    return math.ceil(number)


class Postpone(Exception):
    """Raise this in a handler to redeliver after `delay`, without counting a failure."""

    def __init__(self, delay: Duration | datetime) -> None:
        super().__init__(delay)
        self.delay = _delay_seconds(delay)


class Retry(Exception):
    """Raise this in a handler to count a failure and redeliver after `delay` seconds."""

    def __init__(self, delay: Duration | datetime | None = None) -> None:
        super().__init__(delay)
        self.delay = None if delay is None else _delay_seconds(delay)

    def __str__(self) -> str:
        return "the handler requested a retry"


class Reject(Exception):
    """Raise this in a handler to dead-letter the message immediately."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


_CLASSES: dict[int, type[TertuliaError]] = {
    400: InvalidRequest,
    401: AuthenticationError,
    403: PermissionDenied,
    404: NotFound,
    408: Unavailable,
    409: Conflict,
    413: InvalidRequest,
    415: InvalidRequest,
    422: InvalidRequest,
    429: RateLimited,
    503: Unavailable,
}

# An entry of a batch response has a code but no HTTP status.
_ENTRY_STATUSES = {
    "unauthenticated": 401,
    "forbidden": 403,
    "queue-not-found": 404,
    "topic-not-found": 404,
    "subscription-not-found": 404,
    "draining": 409,
    "lease-lost": 409,
    "too-large": 413,
    "validation-failed": 422,
    "idempotency-mismatch": 422,
    "unroutable": 422,
    "invalid-receipt": 422,
    "rate-limited": 429,
    "quota-exceeded": 429,
    "internal": 500,
    "not-enough-replicas": 503,
    "overloaded": 503,
}


def error_class(status: int | None, outcome: str | None) -> type[TertuliaError]:
    """Selects the class for an HTTP status and the `outcome` of a problem, if it has one."""
    if outcome not in (None, "not_stored"):
        return OutcomeUnknown
    if status is not None and status >= 500 and status != 503:
        return Unavailable if outcome else OutcomeUnknown
    return _CLASSES.get(status or 0, TertuliaError)


def entry_error(entry: dict[str, object], request_id: str | None) -> TertuliaError:
    """Converts an unsuccessful entry of a send or settlement response."""
    code = str(entry.get("code", "unknown"))
    status = _ENTRY_STATUSES.get(code)
    is_definite = entry.get("status") in ("failed", "lost", "invalid", "rejected")
    kind = error_class(status, "not_stored" if is_definite else "unknown")
    is_transient = not is_definite or kind in (RateLimited, Unavailable)
    return (LeaseLost if entry.get("status") == "lost" else kind)(
        str(entry.get("detail", "the broker gave no details")),
        code=code,
        status=status,
        request_id=request_id,
        retryable=bool(entry.get("retryable", is_transient)),
    )


def remove_positions(error: TertuliaError) -> None:
    """Turns `messages[0].priority` into `priority`. The caller does not know our requests."""

    def shorten(text: str) -> str:
        return _POSITION.sub(lambda match: "" if match[1] else "message", text)

    error.detail = shorten(error.detail)
    error.args = (error.detail,)
    error.fields = {shorten(name): text for name, text in error.fields.items()}


def outcome_unknown(cause: TertuliaError, dedup_id: str | None = None) -> OutcomeUnknown:
    """Returns the error for a call that failed with `cause` after an ambiguous attempt."""
    error = OutcomeUnknown(
        _MAY_HAVE_TAKEN_EFFECT + cause.detail,
        code=cause.code,
        status=cause.status,
        request_id=cause.request_id,
        retryable=cause.retryable,
    )
    error.dedup_id = dedup_id
    return error


def without_effect(error: OutcomeUnknown) -> Unavailable:
    """Returns the error for a read that has failed. It cannot have changed anything."""
    return Unavailable(
        error.detail.removeprefix(_MAY_HAVE_TAKEN_EFFECT),
        code=error.code,
        status=error.status,
        request_id=error.request_id,
        retryable=error.retryable,
    )


def closed_error() -> TertuliaError:
    return TertuliaError("the client is closed; connect again to get a new one", code="closed")
