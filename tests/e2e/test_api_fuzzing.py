"""Sends requests that Schemathesis generates from both OpenAPI documents, and applies all of its checks.

A run generates the same requests on every machine. `--fuzz-examples` and `--fuzz-seed` change them, and
`--fuzz-seconds` keeps generating new ones for that long. Only the event streams are excluded, because they never end.
A background thread sends to every queue and topic, so that receives return messages.
"""

import base64
import collections
import contextlib
import json
import re
import sys
import threading
import urllib.parse
from concurrent.futures import ThreadPoolExecutor

import pytest

from contract import operations
from harness import NETWORK_ERRORS, PASSWORD, Client, basic_auth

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
        r"`(delay|backoff_min)_seconds` \(\d+\) must not exceed",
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


def produce(node, stop):
    """Keeps creating the objects that the examples name, and sending to queues and topics."""
    client = Client(node.port, node.ca_file, basic_auth(ADMIN, PASSWORD), keep_alive=True)
    message = {"body": "hello", "routing_key": "sports.football", "attributes": {"kind": "greeting"}}
    while not stop.wait(0.3):
        # The generated requests delete and reconfigure these objects, so any of these requests may fail.
        with contextlib.suppress(*NETWORK_ERRORS):
            for name in ("queues/orders", "topics/news", "topics/news/subscriptions/sports"):
                client.request("PUT", f"/v1/{name}", {})
            for kind, known in (("queues", "orders"), ("topics", "news")):
                page = client.request("GET", f"/v1/{kind}?limit=10").json or {}
                for name in [known, *(item["name"] for item in page.get("items", []))]:
                    client.request("POST", f"/v1/{kind}/{name}/messages", {"messages": [message]})


@pytest.fixture(scope="module")
def node(open_sandbox):
    with open_sandbox() as sandbox, ThreadPoolExecutor(1) as pool:
        password_file = sandbox.directory / "password"
        password_file.write_text(PASSWORD + "\n")
        node = sandbox.node(AUTH__REGISTRATION="open", AUTH__ADMIN_USERNAME=ADMIN,
                            AUTH__ADMIN_PASSWORD_FILE=password_file).start()
        stop = threading.Event()
        producer = pool.submit(produce, node, stop)
        try:
            yield node
        finally:
            stop.set()
        producer.result()


def run_schemathesis(sandbox, node, document, options):
    """Runs Schemathesis and returns the events of its report. Its exit code ignores the exceptions listed here."""
    report = sandbox.directory / "report"
    command = [
        sys.executable, "-m", "schemathesis.cli", "run", f"{node.url}/{document}",
        "--tls-verify", node.ca_file, "--auth", f"{ADMIN}:{PASSWORD}",
        "--continue-on-failure", "--seed", str(options.fuzz_seed),
        "--max-examples", str(options.fuzz_examples), "--request-timeout", "45",
        "--report", "ndjson", "--report-ndjson-path", report,
    ]
    if options.fuzz_seconds:
        command += ["--max-time", str(options.fuzz_seconds)]
    for stream in STREAMS:
        command += ["--exclude-operation-id", stream]
    sandbox.run("schemathesis", command, timeout=None)
    assert report.exists(), "Schemathesis wrote no report"
    with report.open(encoding="utf-8") as lines:
        events = [json.loads(line) for line in lines]
    assert any("EngineFinished" in event for event in events), "Schemathesis did not finish"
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


class Findings:
    """What the events tell: which operations were called, how they answered, what is wrong."""

    def __init__(self, document):
        self.operations = [it for it in operations(document) if it.id not in STREAMS]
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


@pytest.mark.parametrize("document", ["openapi.json", "mom/openapi.json"])
def test_responses_match_the_document(sandbox, node, document, pytestconfig):
    findings = Findings(node.client().expect(200, "GET", f"/{document}"))
    for event in run_schemathesis(sandbox, node, document, pytestconfig.option):
        if "ScenarioFinished" in event:
            scenario = event["ScenarioFinished"]
            findings.scenario(scenario["phase"], scenario["recorder"])
        if is_cut_off(event.get("NonFatalError")):
            findings.excused["a large body without credentials is not waited for"] += 1
        elif "NonFatalError" in event or "FatalError" in event:
            findings.found[json.dumps(event)[:200]] = json.dumps(event)[:2000]
    print(f"{len(findings.called)} of {len(findings.operations)} operations, {len(findings.succeeded)} with success, "
          f"{findings.checks} checks of {findings.phases.total()} requests ({dict(findings.phases)})")
    print("no success:", *sorted(findings.called - findings.succeeded))
    for reason, count in findings.excused.most_common():
        print(f"{count:6} excused: {reason}")
    assert not findings.found, "\n".join(f"{what}\n      {text}" for what, text in findings.found.items())
    assert findings.called == {it.id for it in findings.operations}
    assert node.sandbox.panics() == []
