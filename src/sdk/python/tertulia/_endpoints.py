"""Chooses the endpoint of each request: its dispatcher's if possible, or else the current one."""

from __future__ import annotations

import math
import random
import time
from collections.abc import Collection, Sequence

from ._dispatchers import Dispatchers
from ._errors import logger

# For this long, a failover passes over a node that has gone silent. Its idle connections have
# expired by then, so no request is written to a connection that the node may have forgotten.
SILENT_SECONDS = 30


class Endpoints:
    def __init__(self, urls: Sequence[str]) -> None:
        self.urls = list(dict.fromkeys(urls))
        self.current = random.choice(self.urls)
        self.dispatchers = Dispatchers(self.urls)
        # The endpoint that the client was on before any failover that is still in progress.
        self._settled = self.current
        self._silent_until: dict[str, float] = {}
        # The endpoints whose last attempt got no response.
        self._unreachable: set[str] = set()

    def choose(self, path: str) -> str:
        return self.dispatchers.endpoint_for(path) or self.current

    def usable(self) -> list[str]:
        """Returns the endpoints to try. Silent ones are among them only if no other responds."""
        urls = [it for it in self.urls if self._silent_until.get(it, -math.inf) < time.monotonic()]
        return self.urls if self._unreachable.issuperset(urls) else urls

    def leave(self, failed: str, tried: Collection[str] = ()) -> None:
        """Moves on to the next endpoint, unless a concurrent call has already left this one.

        A call may have `tried` a dispatcher out of turn, which then comes last.
        """
        self._stop_preferring(failed)
        if self.current != failed:
            return

        usable = self.usable()
        after = self.urls.index(failed) + 1
        in_turn = [it for it in self.urls[after:] + self.urls[:after] if it in usable]
        untried = (it for it in in_turn if it != failed and it not in tried)
        self.current = next(untried, in_turn[0])

    def leave_silent(self, silent: str, responsive: str) -> None:
        # While requests go to a dispatcher, the current endpoint may have gone silent unnoticed.
        is_in_use = self.current == silent or self.dispatchers.is_identified(silent)
        self._stop_preferring(silent)
        self._silent_until[silent] = time.monotonic() + SILENT_SECONDS

        if is_in_use:
            self.current = responsive
            self.record_success(responsive)

    def record_response(self, url: str) -> None:
        self._silent_until.pop(url, None)
        self._unreachable.discard(url)

    def record_no_response(self, url: str) -> None:
        self._unreachable.add(url)

    def record_success(self, url: str) -> None:
        """Logs a failover once it has worked, however many calls and attempts it took."""
        if url == self.current and url != self._settled:
            logger.info("switched from %s to %s", self._settled, url)
            self._settled = url

    def _stop_preferring(self, failed: str) -> None:
        # Its requests now go to the current endpoint, which is a failover too.
        if failed != self.current and self.dispatchers.is_identified(failed):
            self._settled = failed
        self.dispatchers.avoid(failed)
