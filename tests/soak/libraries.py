"""Runs the programs in apps/, which use the Python and TypeScript packages as they are installed from their archives.

An application consumes from its sources, and exchanges lines of JSON with this process over a Unix socket. Each line that
it reads is a send, and the end of its input shuts it down. It reports these events:

- `returned`, with the `tag` of a send, and `duplicate` or an `error`
- `handled`, for each call of a handler
- `error`, for each call of `on_error`
- `response`, for each HTTP response with status 200. A library does not tell its caller when it asked for a message, or when
  the broker confirmed an acknowledgment, and the checks need both.
"""

import itertools
import json
import re
import shutil
import socket
import threading
from concurrent.futures import Future
from pathlib import Path

from harness import ROOT
from sdk.packages import Installation, Packages

from .flows import CONSUMERS

PROGRAMS = {"python": "app.py", "typescript": "app.mjs"}
OUTCOMES = {"Unavailable": "not_stored", "RateLimited": "not_stored", "OutcomeUnknown": "unknown"}
CONSUMER_URL = re.compile(r"/v1/(?:queues|topics)/(.+)/(?:leases|settlements)$")
TIMEOUT_SECONDS = 120


def install(sandbox):
    installation = Installation(Packages(sandbox, ROOT / "target/e2e/node_modules"), "application")
    shutil.copytree(Path(__file__).with_name("apps"), installation.directory, dirs_exist_ok=True)
    return installation


class Application:
    """The application in one language. `start_thread` runs a function in the background."""

    def __init__(self, name, installation, nodes, token, history, start_thread):
        self.name = name
        self.process = None
        self._sandbox = nodes[0].sandbox
        self._history = history
        self._start_thread = start_thread
        path = str(self._sandbox.directory / f"{name}.socket")
        self._listener = self._sandbox.cleanup.enter_context(socket.create_server(path, family=socket.AF_UNIX))
        self._listener.settimeout(TIMEOUT_SECONDS)
        self._command = [*installation.command(installation.directory / PROGRAMS[name]), path, *CONSUMERS[name]]
        self._env = {
            "HOME": str(self._sandbox.directory),
            "TERTULIA_TOKEN": token,
            "TERTULIA_CA": str(nodes[0].ca_file),
            "TERTULIA_ENDPOINT": ",".join(node.url for node in nodes),
        }
        self._tags = itertools.count()
        self._results = {}
        # The uuids of the messages that have been delivered and not acknowledged, by receipt.
        self._leases = {}
        self._writing = threading.Lock()
        self._connection = None
        self._reader = None
        self.deploy()

    def deploy(self):
        """Starts a new process, which reads the CA file, and then shuts down the previous one."""
        process = self._sandbox.spawn(self.name, self._command, self._env)
        connection = self._sandbox.cleanup.enter_context(self._listener.accept()[0])
        self._replace(process, connection, self._start_thread(self._read_events, connection))

    def stop(self):
        self._replace(None, None, None)

    def _replace(self, process, connection, reader):
        old_process = self.process
        old_reader = self._reader
        with self._writing:
            if self._connection:
                self._connection.shutdown(socket.SHUT_WR)
            self.process = process
            self._connection = connection
            self._reader = reader
        if old_process:
            code = old_process.wait(TIMEOUT_SECONDS)
            assert code == 0, f"{self.name} exited with {code}:\n{self._sandbox.log(self.name)[-2000:]}"
            old_reader.join()

    def send(self, flow, body, options):
        """Returns the outcome, and whether the broker reported a duplicate."""
        tag = next(self._tags)
        result = self._results[tag] = Future()
        command = {"tag": tag, "target": flow.target, "is_topic": flow.is_topic, "body": body, "options": options}
        with self._writing:
            self._connection.sendall(json.dumps(command).encode() + b"\n")
        event = result.result(TIMEOUT_SECONDS)
        if error := event.get("error"):
            self._add_error(error, is_expected=error["type"] in OUTCOMES)
            return OUTCOMES.get(error["type"], "unknown"), None
        return "confirmed", event["duplicate"]

    def _add_error(self, error, is_expected):
        self._history.add("error", client=self.name, text=f"{error['type']}: {error['text']}", is_expected=is_expected)

    def _read_events(self, connection):
        with connection.makefile(encoding="utf-8") as lines:
            for event in map(json.loads, lines):
                match event.pop("event"):
                    case "returned":
                        self._results.pop(event["tag"]).set_result(event)
                    case "handled":
                        self._history.add("handled", **event)
                    case "error":
                        self._add_error(event, is_expected=event["retryable"] or event["type"] == "LeaseLost")
                    case "response":
                        self._add_response(event)

    def _add_response(self, event):
        if not (match := CONSUMER_URL.search(event["url"])):
            return
        source = match[1].replace("/subscriptions/", "/")
        response = json.loads(event["text"])
        for result in response.get("settlements", response).get("results", []):
            if (
                result["action"] == "ack"
                and result["status"] == "done"
                and (uuid := self._leases.pop(result["receipt"], None))
            ):
                self._history.add("acked", source=source, uuid=uuid, at=event["at"])
        for message in response.get("messages", []):
            self._leases[message["receipt"]] = message["uuid"]
            self._history.add_delivery(source, message, event["started"], at=event["at"])
