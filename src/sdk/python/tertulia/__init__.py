"""Client library for the Tertulia message broker.

`connect` returns a blocking client and `connect_async` an asyncio client.

There is one implementation, in asyncio. `_core` sends what `_sender` has encoded and runs
`_consumer`, which polls and settles through `_receiver`. `_worker` coordinates the consumers of a
client, and `_watchdog` has a child process extend their leases. All other requests go through
`_transport`, most of them in batches. `_sync` runs all of this on a private thread.
"""

from ._client import AsyncClient, connect_async
from ._errors import (
    AuthenticationError,
    Conflict,
    HandlerStuck,
    InvalidRequest,
    LeaseLost,
    NotFound,
    OutcomeUnknown,
    PermissionDenied,
    Postpone,
    RateLimited,
    Reject,
    Retry,
    TertuliaError,
    Unavailable,
)
from ._message import AsyncMessage, DeadLetter, Message
from ._sender import OutgoingMessage, SendResult
from ._sync import Client, connect
from ._tracing import Tracer

__all__ = [
    "AsyncClient",
    "AsyncMessage",
    "AuthenticationError",
    "Client",
    "Conflict",
    "DeadLetter",
    "HandlerStuck",
    "InvalidRequest",
    "LeaseLost",
    "Message",
    "NotFound",
    "OutcomeUnknown",
    "OutgoingMessage",
    "PermissionDenied",
    "Postpone",
    "RateLimited",
    "Reject",
    "Retry",
    "SendResult",
    "TertuliaError",
    "Tracer",
    "Unavailable",
    "connect",
    "connect_async",
]
