"""Counts the fsyncs and context switches of running processes with `perf stat`."""

import contextlib
import signal
import subprocess
import time
import warnings

# The field of the report that each event adds to.
EVENTS = {
    "syscalls:sys_enter_fsync": "fsyncs",
    "syscalls:sys_enter_fdatasync": "fsyncs",
    "context-switches": "context_switches",
}
EXIT_TIMEOUT_SECONDS = 30


class Counters:
    """Covers all threads of `pids` between `start` and `stop`. Counts nothing if perf is missing or not permitted."""

    def __init__(self, pids):
        self._pids, self._perf, self._started, self._seconds = pids, None, None, None

    def __enter__(self):
        if self._pids:
            command = [
                "perf",
                "stat",
                "--field-separator=;",
                "--delay=-1",
                "--control=fd:0,1",
                "--event",
                ",".join(EVENTS),
                "--pid",
                ",".join(map(str, self._pids)),
            ]
            try:
                self._perf = subprocess.Popen(
                    command, bufsize=0, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE
                )
            except FileNotFoundError:
                warnings.warn("install perf to count fsyncs and context switches", stacklevel=2)
        # Waits until perf has attached.
        self._control("disable")
        return self

    def __exit__(self, *_):
        if self._perf:
            self._perf.kill()
            self._perf.wait()

    def _control(self, command):
        if self._perf:
            with contextlib.suppress(BrokenPipeError):
                self._perf.stdin.write(f"{command}\n".encode())
                self._perf.stdout.readline()

    def start(self):
        self._control("enable")
        self._started = time.monotonic()

    def stop(self):
        self._control("disable")
        self._seconds = time.monotonic() - self._started

    def per_message(self, messages_per_second):
        """Ends perf, and returns the fields for the report."""
        if not self._perf or not messages_per_second:
            return {}
        self._perf.send_signal(signal.SIGINT)
        output = self._perf.communicate(timeout=EXIT_TIMEOUT_SECONDS)[1].decode()
        rows = (line.split(";") for line in output.splitlines())
        counts = {row[2]: int(row[0]) for row in rows if len(row) > 2 and row[0].isdigit()}
        if counts.keys() != EVENTS.keys():
            warnings.warn(f"perf could not count fsyncs and context switches:\n{output}", stacklevel=2)
            return {}
        fields = dict.fromkeys(EVENTS.values(), 0)
        for event, field in EVENTS.items():
            fields[field] += counts[event] / self._seconds / messages_per_second
        return fields
