"""Learns through which endpoint the requests for a queue, topic or subscription need no forwarding.

A node that forwards a request names the dispatcher by its id, and a ready node gives its own id to
a probe. Nothing here affects correctness, because every node serves every request.
"""

from __future__ import annotations

import time
from collections.abc import Sequence

# The number of queues, topics and subscriptions whose dispatcher is remembered.
RESOURCES_MAX = 1024
# Each probe takes this many forwarded requests, so that a short-lived client makes none.
FORWARDS_PER_PROBE = 10
# The least time between two moves from a working endpoint, in case nodes name each other.
HOLD_SECONDS = 10
# For this long, an endpoint that has failed or is shutting down is neither probed nor preferred.
AVOID_SECONDS = 30
# After this long, an endpoint may be probed again, because its node may have been replaced.
IDENTITY_SECONDS = 3600


class Dispatchers:
    def __init__(self, urls: Sequence[str]) -> None:
        # The id of each resource's dispatcher, and until when it is held. The oldest comes first.
        self._by_resource: dict[str, tuple[str, float]] = {}
        # The endpoints that were ready when they were probed and have not failed since, by node id.
        self._endpoints: dict[str, str] = {}
        self._probe_due = dict.fromkeys(urls if len(urls) > 1 else [], time.monotonic())
        self._forwards_since_probe = 0

    def endpoint_for(self, path: str) -> str | None:
        """Returns the endpoint of the dispatcher for a request, if it is known and working."""
        entry = self._by_resource.get(_resource(path))
        return self._endpoints.get(entry[0]) if entry else None

    def record_forward(self, path: str, dispatcher: str) -> None:
        resource = _resource(path)
        if entry := self._by_resource.get(resource):
            known, held_until = entry
            if known == dispatcher or (known in self._endpoints and time.monotonic() < held_until):
                return
            del self._by_resource[resource]

        if len(self._by_resource) >= RESOURCES_MAX:
            del self._by_resource[next(iter(self._by_resource))]
        self._by_resource[resource] = (dispatcher, time.monotonic() + HOLD_SECONDS)

    def next_probe(self, dispatcher: str) -> str | None:
        """Counts a forwarded request, and returns an endpoint to probe in search of its target."""
        if dispatcher in self._endpoints:
            return None

        self._forwards_since_probe += 1
        if self._forwards_since_probe < FORWARDS_PER_PROBE:
            return None

        # The longest wait comes first, so that a dead endpoint cannot take every turn.
        self._forwards_since_probe = 0
        due = [url for url, due_at in self._probe_due.items() if due_at <= time.monotonic()]
        return min(due, key=self._probe_due.__getitem__, default=None)

    def record_identity(self, url: str, node: str | None) -> None:
        """Takes the result of a probe. An old broker gives no id, and a proxy may drop it."""
        # The endpoint has failed while the probe was in flight.
        if time.monotonic() < self._probe_due[url]:
            return

        self._forget(url, IDENTITY_SECONDS)
        if node:
            self._endpoints[node] = url

    def check_identity(self, url: str, dispatcher: str) -> None:
        """A node never names itself, so an endpoint that names this dispatcher is another node."""
        # Its next probe stays an hour after the last, because a load balancer would mislead again.
        if self._endpoints.get(dispatcher) == url:
            del self._endpoints[dispatcher]

    def is_identified(self, url: str) -> bool:
        return url in self._endpoints.values()

    def avoid(self, url: str) -> None:
        """Stops preferring an endpoint, until a later probe finds it ready."""
        if url in self._probe_due:
            self._forget(url, AVOID_SECONDS)

    def _forget(self, url: str, next_probe_seconds: float) -> None:
        self._endpoints = {node: it for node, it in self._endpoints.items() if it != url}
        self._probe_due[url] = time.monotonic() + next_probe_seconds


def _resource(path: str) -> str:
    """Returns what the paths of a queue's sends, receives and settlements have in common."""
    return path.rpartition("/")[0]
