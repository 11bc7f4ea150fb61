import logging

import pytest

from tertulia import _endpoints
from tertulia._endpoints import SILENT_SECONDS, Endpoints


@pytest.fixture
def endpoints(monkeypatch):
    """Three endpoints, of which "a" is the current one."""
    monkeypatch.setattr(_endpoints.random, "choice", min)
    return Endpoints(["a", "b", "c", "a"])


def leave_in_turn(endpoints, count):
    visited = []
    for _ in range(count):
        endpoints.leave(endpoints.current)
        visited.append(endpoints.current)
    return visited


def test_failovers_visit_each_endpoint_in_turn(endpoints):
    assert leave_in_turn(endpoints, 4) == ["b", "c", "a", "b"]


def test_failover_passes_over_tried_endpoints_until_the_round_is_over(endpoints):
    endpoints.leave("a", ["b"])
    assert endpoints.current == "c"

    endpoints.leave("c", ["b", "a"])
    assert endpoints.current == "a"


def test_concurrent_failures_move_the_client_only_once(endpoints):
    endpoints.leave("a")
    endpoints.leave("a")
    endpoints.leave_silent("a", "c")
    assert endpoints.current == "b"


def test_failovers_pass_over_a_silent_endpoint(endpoints):
    endpoints.leave_silent("a", "c")
    assert endpoints.current == "c"
    assert leave_in_turn(endpoints, 3) == ["b", "c", "b"]


def test_silent_endpoint_is_usable_once_it_responds(endpoints):
    endpoints.leave_silent("a", "b")
    endpoints.record_response("a")
    assert (endpoints.usable(), endpoints.current) == (["a", "b", "c"], "b")


def test_silence_is_forgotten_after_a_while(endpoints, monkeypatch):
    endpoints.leave_silent("a", "b")
    later = _endpoints.time.monotonic() + SILENT_SECONDS + 1
    monkeypatch.setattr(_endpoints.time, "monotonic", lambda: later)
    assert endpoints.usable() == ["a", "b", "c"]


def test_silent_endpoint_is_tried_if_no_other_responds(endpoints):
    endpoints.leave_silent("a", "b")
    endpoints.record_no_response("b")
    assert endpoints.usable() == ["b", "c"]

    endpoints.record_no_response("c")
    assert endpoints.usable() == ["a", "b", "c"]


def test_failover_is_logged_once_and_only_when_it_has_worked(endpoints, caplog):
    caplog.set_level(logging.INFO, "tertulia")
    leave_in_turn(endpoints, 2)
    endpoints.record_success("b")
    assert caplog.messages == []

    endpoints.record_success("c")
    endpoints.record_success("c")
    assert caplog.record_tuples == [("tertulia", logging.INFO, "switched from a to c")]
