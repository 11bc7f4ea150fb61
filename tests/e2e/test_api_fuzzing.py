#!/usr/bin/env python3
"""Lets Schemathesis make up requests from both documents, sends them to a real node and holds every
answer against the document, with all of its checks.

    tests/schemathesis.py path/to/tertulia [--examples 40] [--seed 1] [--seconds 600]

A run makes up so many examples for each operation, the same ones on every machine. With `--seconds`
it goes on making up others until that time is over, for each document: to look for what is unknown.
Needs the package `schemathesis` (PyPI). Only the event streams are left out: they end when their
listener does. While it runs, somebody else sends to every queue and topic, so that receivers find
something. Port: PROBLEMS_PORT, or 17450.
"""

import argparse
import base64
import collections
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import time
import urllib.parse

import problems
from problems import PHRASE, PORT, Client, Node, Operation, basic

ADMIN = "zoe"
STREAMS = ["stream_messages", "stream_subscription_messages", "stream_events"]

# Why a request that fits its schemas may be refused all the same: what schemas of this version
# cannot say, or what depends on what there is. By what the answer says.
BEYOND_SCHEMAS = {
    "a cursor, a receipt and an etag are what an answer gave": [
        r"query\.cursor: the cursor is not one that this list gave",
        r"the receipt is none of this (queue|subscription)",
        r"its etag is another by now",
    ],
    "one of two, or not both": [
        r"either body or body_base64",
        r"either delay_seconds or deliver_at",
        r"header\.Idempotency-Key: not with auto_ack",
        r"El parámetro \w+ viene dos veces",
        r"Falta el parámetro \w+",
    ],
    "the keys of a map": [r"is no key: 1 to 128 of"],
    "a pattern that generators do not agree on": [r"no control characters"],
    "over several lists": [r"ack: 1 to 1000 receipts in all"],
    "rights of a queue, or of a topic": [r"there is no right to \w+ on a (queue|topic)"],
    "another field, another object or the time decides": [
        r"expires_at: a key ends in the future",
        r"to: it must name another queue of the same owner",
        r"(more|later) than the retention of",
        r"the password is not the name",
        r"current_password: (this is not the current password|changing the own password needs)",
        r"query\.new_owner: (only with owned=transfer|it is required to transfer|the new owner is)",
        r"dead_letter: (it must name a queue |dead letters would come back)",
        r"node: (the (new )?node (is|was|answers|does not answer)|no such node is in the cluster)",
        r"new_node: (`replace` needs the node|only `replace` has one)",
        r"weight: (`weights` needs it|only `weights` and `join` have one)",
        r"is fixed once the \w+ exists",
        r"a (delay|first pause) of \d+ s exceeds|the shortest pause is longer than the longest",
        r"may have \d+ bytes together",
        r"no subscription of the topic matches",
        r"each dedup_id at most once",
        r"this key is known with another message",
        r"nothing is remembered here: dedup_seconds is 0",
        r"No (existe|tiene) ",
        r"Ya existe ",
        r"Ninguna cola está vinculada",
        # Of a queue or topic that takes only smaller ones: each has a limit of its own.
        r"El mensaje o la petición es demasiado grande",
        r"La contraseña ",
    ],
    # Settings are sent and answered by one type, and what is answered may grow.
    "a field that a queue, topic or subscription does not have": [r"there is no such field", r"null is not taken here"],
}


def work_beside(node, stop):
    """Makes what the examples name, and sends to queues and topics, again and again."""
    problems.RUN_SECONDS_MAX = float("inf")
    client = Client()
    client.use(node)
    auth = basic(ADMIN, PHRASE.format(ADMIN))
    auth["content-type"] = "application/json"
    message = {"body": "hello", "routing_key": "sports.football", "attributes": {"kind": "greeting"}}
    body = json.dumps({"messages": [message]}).encode()
    while not stop.wait(0.3):
        for name in ("queues/orders", "topics/news", "topics/news/subscriptions/sports"):
            client.send("PUT", f"/v1/{name}", b"{}", auth)
        for kind, known in (("queues", "orders"), ("topics", "news")):
            page = client.send("GET", f"/v1/{kind}?limit=10", headers=auth).json or {}
            for name in [known, *(item["name"] for item in page.get("items", []))]:
                client.send("POST", f"/v1/{kind}/{name}/messages", body, auth)


def run(node, document, options, folder):
    """Runs the program; what it did, as it wrote it down."""
    report = os.path.join(folder, "report")
    command = [
        sys.executable, "-m", "schemathesis.cli", "run", f"https://localhost:{PORT}/{document}",
        "--tls-verify", node.ca, "--auth", f"{ADMIN}:{PHRASE.format(ADMIN)}",
        "--continue-on-failure", "--seed", str(options.seed),
        "--max-examples", str(options.examples), "--request-timeout", "45",
        "--report", "ndjson", "--report-ndjson-path", report,
    ]
    if options.seconds:
        command += ["--max-time", str(options.seconds)]
    for stream in STREAMS:
        command += ["--exclude-operation-id", stream]
    with open(os.path.join(folder, "log"), "w+", encoding="utf-8") as log:
        subprocess.run(command, cwd=folder, stdout=log, stderr=subprocess.STDOUT, check=False)
        log.seek(0)
        if not os.path.exists(report):
            raise SystemExit(f"schemathesis: no report\n{log.read()}")
    with open(report, encoding="utf-8") as lines:
        events = [json.loads(line) for line in lines]
    if not any("EngineFinished" in event for event in events):
        raise SystemExit("schemathesis: it did not come to its end")
    return events


def body(part):
    """The body of a request or an answer."""
    content = (part or {}).get("body") or (part or {}).get("content") or {}
    return base64.b64decode(content.get("$base64", "")).decode(errors="replace")


def excuse(check, request, status, answer):
    """Why a failed check is none, if it is none."""
    if check == "negative_data_rejection" and request == "null":
        return "generated clients say null for a body that they leave out"
    if check == "negative_data_rejection" and re.search(r'": ?null', request):
        return "null is a field that is not given; saying so in the schemas would spoil generated clients"
    if check == "ignored_auth" and status == 429:
        return "wrong credentials have a limit"
    if check == "positive_data_acceptance" and status in (400, 412, 413, 422):
        for reason, texts in BEYOND_SCHEMAS.items():
            if any(re.search(text, answer) for text in texts):
                return reason
    return None


class Judge:
    """What the events tell: which operations were called, how they answered, what is wrong."""

    def __init__(self, document):
        self.operations = [
            Operation(document, method, path, row)
            for path, rows in document["paths"].items()
            for method, row in rows.items()
            if row["operationId"] not in STREAMS
        ]
        self.called, self.succeeded = set(), set()
        self.phases, self.checks = collections.Counter(), 0
        self.excused, self.found = collections.Counter(), {}

    def operation(self, request):
        """The operation that a request was for, if its method is one of the document's."""
        path = urllib.parse.urlsplit(request["uri"]).path
        fitting = [o for o in self.operations if o.method == request["method"] and o.pattern.match(path)]
        return min(fitting, key=lambda o: o.path.count("{"), default=None)

    def scenario(self, phase, recorder):
        for case, exchange in recorder.get("interactions", {}).items():
            self.phases[phase] += 1
            operation = self.operation(exchange["request"])
            if operation:
                self.called.add(operation.id)
                if 200 <= (exchange.get("response") or {}).get("status_code", 0) < 300:
                    self.succeeded.add(operation.id)
            for check in recorder.get("checks", {}).get(case, []):
                self.checks += 1
                if check["status"] == "failure":
                    self.failure(check, exchange, operation)

    def failure(self, check, exchange, operation):
        request, response = exchange["request"], exchange.get("response") or {}
        status, answer = response.get("status_code"), body(response)
        reason = excuse(check["name"], body(request), status, answer)
        if reason:
            self.excused[reason] += 1
            return
        failure = check["failure_info"]["failure"]
        text = [f"{failure['title']}: {failure['message']}",
                f"{request['method']} {request['uri']} -> {status}", body(request), answer]
        detail = re.search(r'"(?:detail|message)": ?"([^"]*)', answer)
        what = (operation.id if operation else request["method"], check["name"], status,
                detail and detail[1])
        self.found.setdefault(what, "\n      ".join(part[:800] for part in text))


def is_cut_off(error):
    """Whether a node closed while a settlement of many receipts was written. A request that succeeded is sent
    again without credentials; the node answers 401 at once, and closes."""
    is_closed = error and error["value"]["type"] in ("SSLError", "ConnectionError")
    return is_closed and error["phase"] == "coverage" and error["label"].endswith("/settlements")


def walk(node, path, options, folder):
    """One document; whether all is well."""
    client = Client()
    client.use(node)
    judge, began = Judge(client.send("GET", f"/{path}").json), time.monotonic()
    for event in run(node, path, options, folder):
        if "ScenarioFinished" in event:
            scenario = event["ScenarioFinished"]
            judge.scenario(scenario["phase"], scenario["recorder"])
        if is_cut_off(event.get("NonFatalError")):
            judge.excused["a large body without credentials is not waited for"] += 1
        elif "NonFatalError" in event or "FatalError" in event:
            judge.found[json.dumps(event)[:200]] = json.dumps(event)[:2000]
    for index, (what, text) in enumerate(judge.found.items(), 1):
        print(f"{index:4}. {what}\n      {text}")
    missed = sorted(o.id for o in judge.operations if o.id not in judge.called)
    for name in missed:
        print(f"   not called: {name}")
    print("   no success:", *sorted(judge.called - judge.succeeded))
    for reason, count in judge.excused.most_common():
        print(f"{count:6} refused: {reason}")
    print(f"schemathesis {path}: {len(judge.called)} of {len(judge.operations)} operations, "
          f"{len(judge.succeeded)} with success, {judge.checks} checks of "
          f"{judge.phases.total()} requests ({dict(judge.phases)}), "
          f"{len(judge.found)} failures, "
          f"{time.monotonic() - began:.0f} s")
    return not judge.found and not missed


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("binary")
    parser.add_argument("--examples", type=int, default=40)
    parser.add_argument("--seconds", type=int)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    work = tempfile.mkdtemp()
    secret = os.path.join(work, "password")
    with open(secret, "w", encoding="utf-8") as file:
        file.write(PHRASE.format(ADMIN) + "\n")
    settings = {"AUTH__REGISTRATION": "open", "AUTH__ADMIN_USERNAME": ADMIN,
                "AUTH__ADMIN_PASSWORD_FILE": secret}
    node = Node(os.path.realpath(options.binary), os.path.join(work, "node"), settings)
    stop, fine = threading.Event(), []
    sender = threading.Thread(target=work_beside, args=(node, stop))
    try:
        sender.start()
        for path in ("openapi.json", "mom/openapi.json"):
            folder = os.path.join(work, path.replace("/", "-"))
            os.mkdir(folder)
            fine.append(walk(node, path, options, folder))
        stop.set()
        sender.join()
        with open(os.path.join(node.folder, "out"), encoding="utf-8", errors="replace") as out:
            panics = [line for line in out if "panicked" in line]
        print("".join(panics[:3]), end="")
        fine.append(not panics)
    finally:
        stop.set()
        node.kill()
        shutil.rmtree(work, ignore_errors=True)
    sys.exit(0 if all(fine) else 1)


if __name__ == "__main__":
    main()
