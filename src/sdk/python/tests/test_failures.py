"""The reason that is stored when a handler raises an exception."""

import json
import re

import pytest

from tertulia._failures import FRAMES_MAX, describe_failure

REASON_CHARACTERS_MAX = 1024


def reason_of(function, *arguments):
    with pytest.raises(Exception) as raised:
        function(*arguments)
    return describe_failure(raised.value)


def headings(reason):
    return [line for line in reason.splitlines() if not line.startswith("  at ")]


def recurse(depth, error):
    if not depth:
        raise error
    recurse(depth - 1, error)


def wrap(depth, text=""):
    if not depth:
        recurse(20, KeyError("root"))

    try:
        wrap(depth - 1, text)
    except Exception as cause:
        raise RuntimeError(f"level {depth}{text}") from cause


def test_first_line_has_no_location_and_frames_have_no_source():
    first, *frames = reason_of(recurse, 50, LookupError("no customer")).splitlines()

    assert first == "LookupError: no customer"
    assert len(frames) == FRAMES_MAX
    assert all(re.fullmatch(r"  at recurse \(.*test_failures\.py:\d+\)", line) for line in frames)


def test_long_chain_keeps_the_direct_cause_and_the_root_cause():
    assert headings(reason_of(wrap, 5)) == [
        "RuntimeError: level 5",
        "Caused by: RuntimeError: level 4",
        "Caused by: KeyError: 'root'",
    ]


def test_long_texts_leave_room_for_the_causes():
    reason = reason_of(wrap, 2, "x" * 5000)

    assert len(reason) == REASON_CHARACTERS_MAX
    assert len(headings(reason)[0]) >= 400
    assert headings(reason)[-1] == "Caused by: KeyError: 'root'"


def test_frame_of_the_application_survives_those_of_a_library():
    def export():
        json.dumps([[[[[[[[object()]]]]]]]], indent=1)

    assert "  at export (" in reason_of(export)


def test_suppressed_context_is_omitted():
    def hide():
        try:
            raise KeyError("password")
        except KeyError:
            raise ValueError("login failed") from None

    assert headings(reason_of(hide)) == ["ValueError: login failed"]


def test_cyclic_causes_and_a_broken_text_are_survived():
    class Broken(Exception):
        def __str__(self):
            raise RuntimeError

    first, second = Broken(), ValueError("second")
    first.__cause__, second.__cause__ = second, first

    assert describe_failure(first) == "Broken: (no description)\nCaused by: ValueError: second"
