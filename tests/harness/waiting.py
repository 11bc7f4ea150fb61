"""Helpers for polling conditions and running threads."""

import time
from concurrent.futures import ThreadPoolExecutor

TIMEOUT_SECONDS = 25


def wait_until(description, condition, timeout=TIMEOUT_SECONDS, interval=0.05):
    """Polls `condition` until it returns a truthy value, and returns that value. Times are in seconds.

    Raises an AssertionError on timeout. `description` is a string, or a function that is called to build it.
    """
    __tracebackhide__ = True
    deadline = time.monotonic() + timeout
    while not (value := condition()):
        if time.monotonic() > deadline:
            raise AssertionError(
                f"timed out after {timeout} s: {description() if callable(description) else description}"
            )
        time.sleep(interval)
    return value


def wait_for_value(description, read, expected, **timing):
    """Polls `read` until it returns `expected`. A timeout reports the current value."""
    __tracebackhide__ = True
    wait_until(lambda: f"{description}: expected {expected!r}, got {read()!r}", lambda: read() == expected, **timing)


def run_concurrently(count, work):
    """Calls `work(index)` in `count` threads and returns the results. Propagates the first exception."""
    with ThreadPoolExecutor(count) as pool:
        return list(pool.map(work, range(count)))
