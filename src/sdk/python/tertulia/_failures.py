"""Describes a handler's exception for the broker: its text, its innermost frames and its causes.

A frame has only a function, a file and a line. Source code and variables could hold secrets.
"""

from __future__ import annotations

import os
import traceback

# The broker stores no more than this, and a huge reason would exceed the request limit.
REASON_CHARACTERS_MAX = 1024
# The lengths to which texts may be cut to make room for frames.
SUMMARY_CHARACTERS_MIN = 400
CAUSE_CHARACTERS_MIN = 160
FUNCTION_CHARACTERS_MAX = 50
PATH_CHARACTERS_MAX = 60
FRAMES_MAX = 6
CHAIN_LENGTH_MAX = 100

_PACKAGE = os.path.dirname(__file__) + os.sep
_STANDARD_LIBRARY = os.path.dirname(traceback.__file__) + os.sep


def to_text(value: object) -> str:
    try:
        return str(value)
    except Exception:  # A broken `__str__` must not leave the message unsettled.
        return "(no description)"


def describe_failure(error: BaseException) -> str:
    """The first line has no location, because the broker groups failures by it."""
    chain = _chain(error)
    headings = [_summary(error), *(f"Caused by: {_summary(it)}" for it in chain[1:])]
    sections = [
        [headings[index][: CAUSE_CHARACTERS_MIN if index else SUMMARY_CHARACTERS_MIN], *_frames(it)]
        for index, it in enumerate(chain)
    ]
    while len(_join(sections)) > REASON_CHARACTERS_MAX:
        longest = max(reversed(sections), key=len)
        # The last frame may be the only one in the application.
        del longest[-2 if len(longest) > 2 else -1]
    for section, heading in zip(sections, headings, strict=True):
        room = REASON_CHARACTERS_MAX - len(_join(sections))
        section[0] = heading[: len(section[0]) + room]
    return _join(sections)


def _join(sections: list[list[str]]) -> str:
    return "\n".join(map("\n".join, sections))


def _summary(error: BaseException) -> str:
    return f"{type(error).__name__}: {to_text(error)}".rstrip()


def _chain(error: BaseException) -> list[BaseException]:
    """Returns the error, its direct cause and its root cause, as far as they exist."""
    chain = [error]
    while len(chain) < CHAIN_LENGTH_MAX:
        cause = _cause(chain[-1])
        if cause is None or any(cause is it for it in chain):
            break
        chain.append(cause)
    del chain[2:-1]
    return chain


def _cause(error: BaseException) -> BaseException | None:
    # Python 3.10 has the class only as a backport.
    if any(it.__name__ == "BaseExceptionGroup" for it in type(error).__mro__):
        return next(iter(getattr(error, "exceptions", ())), None)
    return error.__cause__ if error.__suppress_context__ else error.__context__


def _frames(error: BaseException) -> list[str]:
    """Returns the innermost frames, always including one of the application if there is any."""
    frames = [(frame.f_code, line) for frame, line in traceback.walk_tb(error.__traceback__)]
    frames = [it for it in reversed(frames) if not it[0].co_filename.startswith(_PACKAGE)]
    own = [index for index, (code, _) in enumerate(frames) if not _is_library(code.co_filename)]
    if own:
        del frames[own[-1] + 1 :]
        del frames[FRAMES_MAX - 1 : own[0]]
    return [
        f"  at {code.co_name[:FUNCTION_CHARACTERS_MAX]} ({_shorten(code.co_filename)}:{line})"
        for code, line in frames[:FRAMES_MAX]
    ]


def _is_library(path: str) -> bool:
    return path.startswith((_STANDARD_LIBRARY, "<frozen")) or f"-packages{os.sep}" in path


def _shorten(path: str) -> str:
    return "/".join(path.split(os.sep)[-3:])[-PATH_CHARACTERS_MAX:]
