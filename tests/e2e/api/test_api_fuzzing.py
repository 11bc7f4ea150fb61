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

from harness import NETWORK_ERRORS, PASSWORD, Client, basic_auth
from helpers.contract import operations

ADMIN = "zoe"
STREAM_OPERATIONS = ["stream_messages", "stream_subscription_messages", "stream_events"]

# A request that matches its schema may still be rejected, because OpenAPI 3.0 cannot express the rule or because the
# outcome depends on the broker's state. Maps each such reason to the patterns of its error messages.
EXPECTED_REJECTIONS = {
    "cursors, receipts and etags must come from an earlier response": [
        r"cursor: cursor was not issued for this (list|search)",
        r"the receipt is not valid for this queue or subscription",
        r"`If-Match` does not match the current etag",
    ],
    "alternative or mutually exclusive fields": [
        r"either body or body_base64",
        r"either delay_seconds or deliver_at",
        r"either start or start_at",
        r"header\.Idempotency-Key: an Idempotency-Key cannot be combined with auto_ack",
        r"max_per_group cannot exceed 1 with auto_ack",
        r"wait_seconds: must be 0 or absent with settlements",
        r"El parámetro \w+ viene dos veces",
        r"Falta el parámetro \w+",
    ],
    "cron expressions and time zones have no pattern": [
        r"cron: (use five fields|the [a-z ]+ field is invalid)",
        r"time_zone: unknown time zone",
    ],
    "fields that are required only to create a schedule": [r"is required to create a schedule"],
    "exported messages and definitions have no schema": [
        r"messages\[\d+\]\.(order|sender|content|kept|deliveries|moved_id|\w+_at_ms)\b",
        r"definitions\.(users|reservations|pattern_grants|api_keys|queues|topics|subscriptions|schedules)\b",
    ],
    "patterns and formats that would break a generated client": [
        r"path\.(pattern|username|grantee): ",
        r"body_base64: must be standard base64",
        r"query\.deliver_at: must be an RFC 3339 timestamp",
    ],
    "constraints on the keys of a map": [
        r"is not a valid (attribute )?key; use 1 to 256",
        r"query\.attribute(_type)?: repeats a key",
    ],
    "limits on tags, which include those that the queue or topic already has": [
        r"a tag must have a key of 1 to 128 characters",
        r"a queue or topic can have at most 50 tags",
    ],
    "policies are strings with a syntax of their own": [
        r"policy: must (be a JSON object|have a `Statement`|have at most \d+ bytes)",
        r"`redrivePermission` must be",
        r"must not contain the characters U\+FFFE",
    ],
    "a pattern that has no syntax common to all code generators": [r"must (not contain|contain no) control characters"],
    "a limit on the total length of several lists": [
        r"ack: the request must contain 1 to 1000 receipts in total, but it has \d+"
    ],
    "queues and topics have different permissions": [r"permission `\w+` does not apply to (a )?(queue|topic)"],
    "validity depends on another field, another object or the current time": [
        r"attribute_types?: attribute .* (is not in attributes|must have the type|has the type)",
        r"expires_at: API key expiry is in the past",
        r"start_at: (the topic keeps no messages|`start_at` is in the future)",
        r"to: target queue .* (does not exist|has a different owner|is the source queue)",
        r"exceeds the queue's or topic's retention of",
        r"the delay exceeds ten years",
        r"password must differ from the username",
        r"idle_seconds: (must be 0 \(never\) or at least|`idle_seconds` cannot be combined with `deliver_to`)",
        r"current_password: (password is incorrect|changing your own password requires)",
        r"query\.new_owner: (allowed only|required) with `owned=transfer`",
        r"query\.new_owner: the new owner .*is the user being deleted",
        r"path\.schedule: the schedule( is suspended|'s sender is disabled)",
        r"dead_letter_queue: .*dead-letter queue .*does not exist",
        r"dead_letter_queue: the chain of dead-letter queues",
        r"node: the (new )?node (is|was not found in the cluster|belongs to another cluster)",
        r"new_node: (required|allowed only) when kind is `replace`",
        r"weight: (required|allowed only) when kind is `set_weight`",
        r"`(filter_policy|filter_policy_scope|envelope)` requires `deliver_to`",
        r"`max_in_flight_per_group` requires fair ordering",
        r"cannot be changed after the \w+ is created",
        r"`(delay|backoff_min|keep)_seconds` \(\d+\) must not exceed",
        r"attributes and content type total \d+ bytes, which exceeds the limit",
        r"attributes and content type total \d+ bytes, but the limit is",
        r"the message would expire before it is due",
        r"no subscription (of the topic )?matches the message",
        r"has the same dedup_id",
        r"was already used for a different message",
        r"deduplication is disabled on this queue or topic",
        r"No (existe|tiene) ",
        r"Ya existe ",
        r"Ninguna cola está vinculada",
        # Each queue and topic has its own message size limit.
        r"El mensaje o la petición es demasiado grande",
        r"La contraseña ",
    ],
    # Requests and responses share the settings schemas, which allow unknown fields so that responses can gain new ones.
    "unknown or null fields in the settings of a queue, topic, subscription or schedule": [
        r"unknown field; ",
        r"must not be null; omit the field",
    ],
}


def produce(node, stop):
    """Repeatedly creates the objects that the examples refer to, and sends messages to queues and topics."""
    client = Client(node.port, node.ca_file, basic_auth(ADMIN, PASSWORD), keep_alive=True)
    message = {"body": "hello", "routing_key": "sports.football", "attributes": {"kind": "test"}}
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
        node = sandbox.node(
            AUTH__REGISTRATION="open", AUTH__ADMIN_USERNAME=ADMIN, AUTH__ADMIN_PASSWORD_FILE=password_file
        ).start()
        stop = threading.Event()
        producer = pool.submit(produce, node, stop)
        try:
            yield node
        finally:
            stop.set()
        producer.result()


def run_schemathesis(sandbox, node, document, options):
    """Runs Schemathesis and returns its report's events. The exit code is ignored, because some failures are expected."""
    report = sandbox.directory / "report"
    command = [
        sys.executable,
        "-m",
        "schemathesis.cli",
        "run",
        f"{node.url}/{document}",
        "--tls-verify",
        node.ca_file,
        "--auth",
        f"{ADMIN}:{PASSWORD}",
        "--continue-on-failure",
        "--seed",
        str(options.fuzz_seed),
        "--max-examples",
        str(options.fuzz_examples),
        "--request-timeout",
        "45",
        # The stateful phase would shrink every failed check, including the many that `ignore_reason` accepts.
        "--no-shrink",
        "--report",
        "ndjson",
        "--report-ndjson-path",
        report,
    ]
    if options.fuzz_seconds:
        command += ["--max-time", str(options.fuzz_seconds)]
    for stream in STREAM_OPERATIONS:
        command += ["--exclude-operation-id", stream]
    sandbox.run("schemathesis", command, timeout=None)
    assert report.exists(), "Schemathesis wrote no report"
    with report.open(encoding="utf-8") as lines:
        events = [json.loads(line) for line in lines]
    assert any("EngineFinished" in event for event in events), "Schemathesis did not finish"
    return events


def decode_body(message):
    """Returns the body of a recorded request or response."""
    content = (message or {}).get("body") or (message or {}).get("content") or {}
    return base64.b64decode(content.get("$base64", "")).decode(errors="replace")


def ignore_reason(check, message, request_body, status, response_body):
    """Returns the reason to ignore a failed check, or None if the failure is real."""
    if check == "negative_data_rejection" and request_body == "null":
        return "generated clients send null when the body is omitted"
    if check == "negative_data_rejection" and re.search(r'": ?null', request_body):
        return "null means that a field is omitted, but nullable schemas would make generated clients harder to use"
    if check == "negative_data_rejection" and re.search(
        r'"action":"\w+","index":\d+,.*"status":"invalid"', response_body
    ):
        return "a settlement reports an invalid item in its result, and applies the others"
    if check == "use_after_free" and re.search(r"`DELETE /v1/\w+/\S+/(sessions|api-keys|messages)[`?]", message):
        return "deleting a collection empties it, and it can still be listed"
    if status == 405 and "use `GET /v1/users/me`" in response_body:
        return "a literal path takes precedence over a template, as in OpenAPI"
    if check == "ensure_resource_availability" and '"code":"work-not-found"' in response_body:
        return "the new user exists, but not the work that the request names"
    if check == "ignored_auth" and status == 429:
        return "failed authentication attempts are rate limited"
    if check == "positive_data_acceptance" and status in (400, 412, 413, 422):
        for reason, patterns in EXPECTED_REJECTIONS.items():
            if any(re.search(pattern, response_body) for pattern in patterns):
                return reason
    return None


def is_valid_raw_send(request, message):
    """Returns whether a raw send is reported only for its body, or for lacking credentials that it has."""
    # Schemathesis lists several violations as "- body: ...", and writes a single one as "in body - ...".
    violations = re.findall(r"(?m)(?:^ +- |Invalid component: in )(.*)$", message)
    allowed = ("body",)
    if "authorization" in map(str.lower, request["headers"]):
        allowed += ("header: violates `required` (was Authorization)",)

    is_raw = urllib.parse.urlsplit(request["uri"]).path.endswith("/raw-messages")
    return is_raw and violations and all(violation.startswith(allowed) for violation in violations)


class Findings:
    """Summarizes a report: the operations that were called, those that succeeded, and the checks that failed."""

    def __init__(self, document):
        self.operations = [it for it in operations(document) if it.id not in STREAM_OPERATIONS]
        self.called, self.succeeded = set(), set()
        self.phases, self.checks = collections.Counter(), 0
        self.ignored, self.failures = collections.Counter(), {}
        # The paths of the sessions that do not belong to ADMIN, who makes all requests.
        self.foreign_sessions = set()

    def match_operation(self, request):
        """Returns the operation that matches the request's method and path, or None."""
        path = urllib.parse.urlsplit(request["uri"]).path
        matches = [o for o in self.operations if o.method == request["method"] and o.pattern.match(path)]
        return min(matches, key=lambda o: o.path.count("{"), default=None)

    def add_scenario(self, phase, recorder):
        writes = 0
        for case, exchange in recorder.get("interactions", {}).items():
            self.phases[phase] += 1
            operation = self.match_operation(exchange["request"])
            if operation:
                self.called.add(operation.id)
                if 200 <= (exchange.get("response") or {}).get("status_code", 0) < 300:
                    self.succeeded.add(operation.id)
                    writes += operation.method != "GET"
                    if operation.id == "create_session":
                        self.add_session(exchange)
            for check in recorder.get("checks", {}).get(case, []):
                self.checks += 1
                # Schemathesis knows only that a DELETE of the same path removes a resource. An API key has a second
                # path and can be revoked with all others, and a message can be received or purged.
                if check["status"] == "failure" and check["name"] == "ensure_resource_availability" and writes > 1:
                    self.ignored["another request of the scenario may have removed the resource"] += 1
                elif check["status"] == "failure":
                    self.add_failure(check, exchange, operation)

    def add_session(self, exchange):
        session = json.loads(decode_body(exchange["response"]))
        if session["username"] != ADMIN:
            self.foreign_sessions.add(f"/v1/sessions/{session['session_id']}")

    def add_failure(self, check, exchange, operation):
        request, response = exchange["request"], exchange.get("response") or {}
        status, response_body = response.get("status_code"), decode_body(response)
        failure = check["failure_info"]["failure"]
        reason = ignore_reason(check["name"], failure["message"], decode_body(request), status, response_body)
        if status == 404 and urllib.parse.urlsplit(request["uri"]).path in self.foreign_sessions:
            reason = "a session belongs to the user in the body of its login, and only that user finds it"
        if check["name"] == "negative_data_rejection" and is_valid_raw_send(request, failure["message"]):
            reason = "a raw body can be anything, but generated clients need a schema for JSON"
        if reason:
            self.ignored[reason] += 1
            return
        text = [
            f"{failure['title']}: {failure['message']}",
            f"{request['method']} {request['uri']} -> {status}",
            decode_body(request),
            response_body,
        ]
        detail = re.search(r'"(?:detail|message)": ?"([^"]*)', response_body)
        key = (operation.id if operation else request["method"], check["name"], status, detail and detail[1])
        self.failures.setdefault(key, "\n      ".join(part[:800] for part in text))


def is_early_close(error):
    """Returns whether the node closed the connection while Schemathesis was still writing a large body.

    Schemathesis repeats a successful request without credentials. The node then responds with 401 and closes the
    connection without reading the body.
    """
    is_closed = error and error["value"]["type"] in ("SSLError", "ConnectionError")
    return (
        is_closed
        and error["phase"] == "coverage"
        and error["label"].endswith(("/settlements", "/leases", "/filter-tests"))
    )


# The separate group lets a long campaign fuzz both documents at the same time.
@pytest.mark.parametrize(
    "document", ["openapi.json", pytest.param("mom/openapi.json", marks=pytest.mark.xdist_group("legacy_api"))]
)
def test_responses_match_the_document(sandbox, node, document, pytestconfig):
    findings = Findings(node.client().expect(200, "GET", f"/{document}"))
    for event in run_schemathesis(sandbox, node, document, pytestconfig.option):
        if "ScenarioFinished" in event:
            scenario = event["ScenarioFinished"]
            findings.add_scenario(scenario["phase"], scenario["recorder"])
        if is_early_close(event.get("NonFatalError")):
            findings.ignored["the node does not read a large body from an unauthenticated client"] += 1
        elif "NonFatalError" in event or "FatalError" in event:
            findings.failures[json.dumps(event)[:200]] = json.dumps(event)[:2000]
    print(
        f"{len(findings.called)} of {len(findings.operations)} operations, {len(findings.succeeded)} succeeded, "
        f"{findings.checks} checks of {findings.phases.total()} requests ({dict(findings.phases)})"
    )
    print("never succeeded:", *sorted(findings.called - findings.succeeded))
    for reason, count in findings.ignored.most_common():
        print(f"{count:6} ignored: {reason}")
    assert not findings.failures, "\n".join(f"{key}\n      {text}" for key, text in findings.failures.items())
    assert findings.called == {it.id for it in findings.operations}
    assert node.sandbox.panics() == []
