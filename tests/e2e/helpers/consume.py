"""Runs `tertulia consume`. The `workers` fixture is in conftest.py."""

import itertools
import os

from harness import wait_until
from sdk.proxy import Proxy

TIMEOUT_SECONDS = 120
# Long enough for a busy machine to extend it in time.
SHORT_LEASE_SECONDS = 9
# Records the pid of a grandchild, and succeeds once the file `finish` exists.
WAITING = "sh -c 'echo $$ >>started; until [ -e finish ]; do sleep 0.1; done'; echo done >>finished"
# The test runner itself may have been started in the background or under nohup.
DEFAULT_SIGNALS = ["env", "--default-signal=HUP,QUIT"]


def eventually(description, condition):
    __tracebackhide__ = True
    return wait_until(description, condition, TIMEOUT_SECONDS)


class Workers:
    """Starts workers whose commands write to files in the sandbox."""

    def __init__(self, sandbox, cluster):
        self.sandbox, self.nodes, self.token = sandbox, cluster.nodes, cluster.tokens["alice"]
        self.admin = self.nodes[-1].client("alice", retry_interval=0.2, timeout=TIMEOUT_SECONDS)
        self.urls, self._numbers = [node.url for node in self.nodes], itertools.count()

    def proxy(self):
        """Routes later workers through a proxy."""
        proxy = Proxy(self.sandbox, self.nodes, self.sandbox.allocate_ports())
        self.urls = proxy.urls
        return proxy

    def start(self, source, script, *flags, shell=("sh", "-c"), **options):
        return self.cli("consume", source, *flags, "--", *shell, script, **options)

    def cli(self, *args, wrapper=DEFAULT_SIGNALS, output=None):
        self.name = f"worker-{next(self._numbers)}"
        env = {
            "PATH": os.environ["PATH"],
            "TERTULIA_ENDPOINT": ",".join(self.urls),
            "TERTULIA_TOKEN": self.token,
            "TERTULIA_CA": str(self.nodes[0].ca_file),
            "TERTULIA_PASSWORD": "hunter22",
            "TERTULIA_MESSAGE_GROUP_ID": "old",
        }
        return self.sandbox.spawn(self.name, [*wrapper, self.sandbox.binary, *args], env, output)

    def log(self):
        """Returns the output of the worker that was started last."""
        return self.sandbox.log(self.name)

    def lines(self, name, count=0):
        """Waits until a file has at least `count` lines, and returns all of them."""
        path = self.sandbox.directory / name
        path.touch()
        eventually(f"{name} has {count} lines", lambda: path.read_text().count("\n") >= count)
        return path.read_text().splitlines()

    def finish(self):
        (self.sandbox.directory / "finish").touch()

    def send(self, queue, *messages):
        batch = [message | {"dedup_id": str(index)} for index, message in enumerate(messages)]
        eventually(
            "the messages are stored",
            lambda: self.admin.expect(201, "POST", f"{queue.path}/messages", {"messages": batch})["failed_count"] == 0,
        )


def stop(worker):
    worker.terminate()
    assert worker.wait(TIMEOUT_SECONDS) == 0
