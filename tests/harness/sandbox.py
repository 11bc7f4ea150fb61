"""The directory, ports and processes of one test or benchmark."""

import contextlib
import os
import signal
import socket
import subprocess
import tempfile
from pathlib import Path

from .cluster import Cluster
from .node import Node

# Below the range that the Rust tests reserve (from 21200) and the kernel's ephemeral ports (from 32768).
PORTS = range(10_000, 21_000)
PORTS_PER_SANDBOX = 100
# The spacing that `tertulia dev` and the guides use.
PORTS_PER_NODE = 10


class Sandbox:
    """A context manager. On exit it kills its processes, deletes its directory and releases its ports.

    It reserves the first hundred consecutive ports in `ports` that are free. For more than nine nodes, lower
    `ports_per_node`: a node itself needs two.
    """

    def __init__(self, binary, ports=PORTS, ports_per_node=PORTS_PER_NODE):
        self.binary, self.ports, self.cleanup = Path(binary).resolve(), ports, contextlib.ExitStack()
        self._node_count = 0
        self._ports_per_node = ports_per_node

    def __enter__(self):
        self.first_port, lock = _reserve_port_range(self.ports)
        self._next_port = self.first_port
        self.cleanup.enter_context(lock)
        self.directory = Path(self.cleanup.enter_context(tempfile.TemporaryDirectory(prefix="tertulia-test-")))
        return self

    def __exit__(self, *_):
        self.cleanup.close()

    def allocate_ports(self, nodes=1):
        """Allocates consecutive ports for each of `nodes` nodes, and returns the first port."""
        port = self._next_port
        self._next_port += nodes * self._ports_per_node
        assert self._next_port < self.first_port + PORTS_PER_SANDBOX, "the sandbox has no ports left"
        return port

    def node(self, port=None, **settings):
        """Creates a `Node` without starting it."""
        self._node_count += 1
        return Node(self, f"node-{self._node_count}", port or self.allocate_ports(), settings)

    def cluster(self, size=3, **settings):
        """Creates a `Cluster` without starting it."""
        return Cluster(self, size, settings)

    def spawn(self, name, command, env=None, output=None, cwd=None):
        """Starts a process in a new session. Its output goes to the log `name`, unless `output` is given."""
        if env is not None and "TEST_PORTABLE_OS" in os.environ:
            env = env | {"TEST_PORTABLE_OS": os.environ["TEST_PORTABLE_OS"]}
        with open(self.directory / f"{name}.log", "ab") as log:
            process = subprocess.Popen(
                command,
                env=env,
                cwd=cwd or self.directory,
                stdin=subprocess.DEVNULL,
                stdout=output or log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        # Skip a process that has been reaped, because its pid may have been reused.
        self.cleanup.callback(lambda: process.returncode is None and _kill_session(process))
        return process

    def run(self, name, command, timeout, env=(), cwd=None):
        """Runs a command to completion, with `env` added to the environment, and kills any leftover processes.

        Returns the exit code and the number of leftover processes.
        """
        process = self.spawn(name, command, os.environ | {"TMPDIR": str(self.directory)} | dict(env), cwd=cwd)
        process.wait(timeout)
        return process.returncode, _kill_session(process)

    def check(self, name, command, timeout, **options):
        """Runs a command, as `run` does, and checks that it succeeds. Returns its output."""
        __tracebackhide__ = True
        code, _ = self.run(name, command, timeout, **options)
        assert code == 0, f"{name} exited with {code}:\n{self.log(name)[-8000:]}"
        return self.log(name)

    @staticmethod
    def kill(process):
        """Kills a process that `spawn` has started, and all others in its session."""
        _kill_session(process)

    def log(self, name):
        return (self.directory / f"{name}.log").read_text(errors="replace")

    def logs(self):
        """Returns the output so far of every process, keyed by name."""
        return {path.stem: self.log(path.stem) for path in sorted(self.directory.glob("*.log"))}

    def panics(self):
        return [line for log in self.logs().values() for line in log.splitlines() if "panicked" in line]


def exit_on_sigterm():
    """Treats SIGTERM like Ctrl-C, so that open sandboxes are cleaned up."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)


def _reserve_port_range(ports):
    """Returns the first port of a free range, and a socket bound to its last port that acts as a cross-process lock."""
    for first in ports[::PORTS_PER_SANDBOX]:
        last = first + PORTS_PER_SANDBOX - 1
        with contextlib.suppress(OSError), contextlib.ExitStack() as on_error:
            lock = on_error.enter_context(socket.socket())
            lock.bind(("127.0.0.1", last))
            for port in range(first, last):
                socket.create_server(("127.0.0.1", port)).close()
            on_error.pop_all()
            return first, lock
    raise RuntimeError(f"no {PORTS_PER_SANDBOX} consecutive ports are free in {ports}")


def _kill_session(leader):
    """Kills every process in the session of `leader`. Returns the number of processes killed."""
    killed = 0
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError):
            state, _, _, session = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[:4]
            if int(session) == leader.pid and state != b"Z":
                os.kill(int(pid), signal.SIGKILL)
                killed += 1
    leader.wait()
    return killed
