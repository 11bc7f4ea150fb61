"""The token of a client, which may be renewed while the client runs."""

from __future__ import annotations

import asyncio
import inspect

from ._config import Config, check_token
from ._errors import AuthenticationError
from ._tasks import now, wait_all

# After this time, a call of the token function is given up, and the next attempt makes another.
FETCH_SECONDS = 30


class Credentials:
    def __init__(self, config: Config) -> None:
        self.token = config.token
        self.source = config.token_source
        self._fetch: asyncio.Task[Exception | None] | None = None
        self._deadline = 0.0

    def begin_refresh(self) -> asyncio.Task[Exception | None]:
        """Reads the token again. Concurrent callers share one call of its function."""
        if not self._fetch or self._fetch.done() or now() > self._deadline:
            self.close()
            self._fetch = asyncio.create_task(self._read())
            self._deadline = now() + FETCH_SECONDS
        return self._fetch

    async def refresh(self, timeout: float) -> None:
        fetch = self.begin_refresh()
        await wait_all([fetch], timeout)
        if cause := fetch.result() if fetch.done() and not fetch.cancelled() else TimeoutError():
            # The text of the cause is left out, because it may contain a secret.
            raise AuthenticationError(
                f"cannot get a token: {type(cause).__name__}; check the token function or file",
                code="token-unavailable",
                retryable=bool(self.token) or isinstance(cause, TimeoutError),
            ) from cause

    def close(self) -> None:
        if self._fetch:
            self._fetch.cancel()

    async def _read(self) -> Exception | None:
        try:
            if self.source:
                token = await asyncio.to_thread(self.source)
                self.token = check_token(await token if inspect.isawaitable(token) else token)
        except Exception as error:
            return error
        return None
