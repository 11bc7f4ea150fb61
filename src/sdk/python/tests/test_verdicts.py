import pytest

from tertulia import Message, Postpone, Reject, Retry
from tertulia._verdicts import ACK, HAND_BACK, Verdict, judge


def batch(*groups: str | None) -> list[Message]:

    return [Message("tea", group=group) for group in groups]


def ordered(*groups: str) -> list[Message]:
    messages = batch(*groups)
    for message in messages:
        message._ordered_group = message.group
    return messages


def actions(verdicts: list[Verdict]) -> list[str]:
    return [verdict.action for verdict in verdicts]


def test_returning_acknowledges_all_but_the_failed_messages() -> None:
    messages = batch(None, None, None, None, None)
    error = ValueError("no milk")
    for message, failure in zip(
        messages, [error, Retry(5), Postpone(0), Reject("empty")], strict=False
    ):
        message.fail(failure)

    failed, retried, postponed, rejected, healthy = judge(messages, None)

    assert failed == Verdict("failed", "ValueError: no milk", error=error)
    assert (retried.action, retried.delay, retried.error) == ("failed", 5, None)
    assert postponed == Verdict("requeue", delay=0)
    assert rejected == Verdict("poison", "empty")
    assert healthy is ACK


def test_raising_applies_to_the_messages_that_are_not_marked() -> None:
    messages = batch(None, None)
    messages[0].fail(Reject("empty"))

    assert actions(judge(messages, ValueError())) == ["poison", "failed"]


def test_failure_hands_back_the_rest_of_its_ordered_group() -> None:
    messages = ordered("a", "a", "b", "a", "b")
    messages[1].fail(Postpone(1))
    messages[3].fail(Reject("empty"))

    assert actions(judge(messages, None)) == ["ack", "requeue", "ack", "hand back", "ack"]


def test_only_the_first_of_an_ordered_group_fails_with_its_batch() -> None:
    expected = ["failed", "hand back", "failed"]

    assert actions(judge(ordered("a", "a", "b"), ValueError())) == expected
    assert actions(judge(ordered("a", "a", "b"), None, failure="too slow")) == expected


def test_group_without_ordering_is_not_stopped() -> None:
    messages = batch("a", "a")
    messages[0].fail(ValueError())

    assert actions(judge(messages, None)) == ["failed", "ack"]


def test_giving_up_after_a_cancellation_is_no_failure() -> None:
    before, after, unmarked = messages = batch(None, None, None)
    before.fail(ValueError())
    for message in messages:
        message.cancelled.set()
    after.fail(InterruptedError())

    assert actions(judge([before, after, unmarked], None)) == ["failed", "hand back", "ack"]
    assert judge([unmarked], InterruptedError(), is_cancelled=True) == [HAND_BACK]


def test_failure_is_visible_to_the_test_of_a_handler() -> None:
    message = Message("tea")
    assert message.failure is None

    message.fail(error := Reject("empty"))
    assert message.failure is error


def test_fail_takes_only_an_exception() -> None:
    with pytest.raises(TypeError, match="exception"):
        Message("tea").fail("no milk")  # type: ignore[arg-type]
