"""Client library for the Tertulia message broker.

`connect` returns a blocking client and `connect_async` an asyncio client. Durations are seconds.

There is one implementation, in asyncio. `_client` encodes messages with `_sender` and runs
`_consumer`, which settles leases through `_settler`. Both batch with `_batcher`, and all requests
go through `_transport`. `_sync` runs all of this on a private thread.
"""

from ._client import AsyncClient, connect_async
from ._errors import (
    AuthenticationError,
    Conflict,
    InvalidRequest,
    LeaseLost,
    NotFound,
    OutcomeUnknown,
    PermissionDenied,
    RateLimited,
    Reject,
    Retry,
    TertuliaError,
    Unavailable,
)
from ._message import AsyncMessage, Message
from ._sync import Client, connect
from ._tracing import Tracer

__all__ = [
    "AsyncClient",
    "AsyncMessage",
    "AuthenticationError",
    "Client",
    "Conflict",
    "InvalidRequest",
    "LeaseLost",
    "Message",
    "NotFound",
    "OutcomeUnknown",
    "PermissionDenied",
    "RateLimited",
    "Reject",
    "Retry",
    "TertuliaError",
    "Tracer",
    "Unavailable",
    "connect",
    "connect_async",
]
