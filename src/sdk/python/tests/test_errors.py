"""Which error a response becomes, and the exceptions with which a handler fails a message."""

from datetime import datetime, timedelta, timezone

import pytest

import tertulia
from tertulia._errors import entry_error, error_class, outcome_unknown, without_effect


@pytest.mark.parametrize(
    ("status", "outcome", "expected"),
    [
        (401, None, tertulia.AuthenticationError),
        (403, None, tertulia.PermissionDenied),
        (404, "not_stored", tertulia.NotFound),
        (409, None, tertulia.Conflict),
        (418, None, tertulia.TertuliaError),
        (422, None, tertulia.InvalidRequest),
        (429, None, tertulia.RateLimited),
        (500, "not_stored", tertulia.Unavailable),
        (503, None, tertulia.Unavailable),
        (500, None, tertulia.OutcomeUnknown),
        (503, "unknown", tertulia.OutcomeUnknown),
        (409, "a-future-outcome", tertulia.OutcomeUnknown),
    ],
)
def test_class_follows_the_outcome_and_then_the_status(status, outcome, expected):
    assert error_class(status, outcome) is expected


@pytest.mark.parametrize(
    ("entry", "expected", "is_retryable"),
    [
        ({"status": "failed", "code": "too-large"}, tertulia.InvalidRequest, False),
        ({"status": "failed", "code": "quota-exceeded"}, tertulia.RateLimited, True),
        (
            {"status": "failed", "code": "overloaded", "retryable": False},
            tertulia.Unavailable,
            False,
        ),
        ({"status": "failed", "code": "a-future-code"}, tertulia.TertuliaError, False),
        ({"status": "lost"}, tertulia.LeaseLost, False),
        ({"status": "unknown"}, tertulia.OutcomeUnknown, True),
        ({"status": "a-future-status"}, tertulia.OutcomeUnknown, True),
    ],
)
def test_entry_of_a_batch_becomes_an_error(entry, expected, is_retryable):
    error = entry_error(entry, "r1")

    assert (type(error), error.retryable, error.request_id) == (expected, is_retryable, "r1")


def test_unknown_outcome_keeps_its_cause_and_the_id_for_a_retry():
    cause = tertulia.Unavailable("no majority", code="overloaded", status=503, request_id="r1")

    error = outcome_unknown(cause, "order-17")

    assert (error.dedup_id, error.status) == ("order-17", 503)
    assert str(error).endswith("only if that is safe: no majority (overloaded, request r1)")
    assert str(without_effect(error)) == str(cause)


@pytest.mark.parametrize("kind", [tertulia.Retry, tertulia.Postpone])
def test_delay_is_converted_to_whole_seconds(kind):
    assert kind(0.2).delay == 1
    assert kind(timedelta(minutes=2)).delay == 120
    assert kind(datetime(2000, 1, 1, tzinfo=timezone.utc)).delay == 0

    for delay in -1, float("inf"), float("nan"), datetime(2000, 1, 1):
        with pytest.raises(ValueError, match="delay"):
            kind(delay)
