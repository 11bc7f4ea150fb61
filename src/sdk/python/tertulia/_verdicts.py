"""Decides what happens to the messages of a job, from how its handler has ended."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Literal

from ._errors import Postpone, Reject, Retry
from ._failures import describe_failure, to_text
from ._message import BaseMessage


@dataclass(frozen=True)
class Verdict:
    # The last three are the outcomes of a release in the API.
    action: Literal["ack", "hand back", "failed", "poison", "requeue"]
    reason: str | None = None
    delay: int | None = None
    # An unexpected exception, which the application should hear about.
    error: BaseException | None = None


ACK = Verdict("ack")
HAND_BACK = Verdict("hand back")


def judge(
    messages: Sequence[BaseMessage[Any]],
    error: BaseException | None,
    *,
    is_cancelled: bool = False,
    failure: str | None = None,
) -> list[Verdict]:
    """Returns a verdict for each message.

    `error` is what the handler has raised, and `is_cancelled` whether it was asked to stop.
    `failure` says why the job has failed, however the handler has ended.
    """
    common = Verdict("failed", failure) if failure else _judge_error(error, is_cancelled)
    stopped_groups: set[str] = set()
    verdicts = []

    for message in messages:
        group = message._ordered_group
        if group in stopped_groups:  # It must not overtake the message that has failed.
            verdict = HAND_BACK
        elif message.failure is not None and not failure:
            verdict = _judge_error(message.failure, message._failed_after_cancellation)
        else:
            verdict = common

        if verdict is not ACK and group is not None:
            stopped_groups.add(group)
        verdicts.append(verdict)

    return verdicts


def _judge_error(error: BaseException | None, is_cancelled: bool) -> Verdict:
    if error is None:
        return ACK
    if isinstance(error, Reject):
        return Verdict("poison", to_text(error.reason))
    if isinstance(error, Retry):
        return Verdict("failed", describe_failure(error), error.delay)
    if isinstance(error, Postpone):
        # Even a delay of 0 is sent, because it tells the broker that the job has run without harm.
        return Verdict("requeue", delay=error.delay)
    if is_cancelled:
        return HAND_BACK
    return Verdict("failed", describe_failure(error), error=error)
