"""Scenes of tests/console.py: refusals that take a stale page, a damaged request or a sick node."""

import re
import signal

from console_kit import COUNTS, FILES, PHRASE, REFUSALS, ROOT, Api, until, want

# The problems of the API for which the console has no sentence of its own, and why it does not meet them.
NEVER_MET = {
    "not-found": "paths are checked against the OpenAPI document",
    "method-not-allowed": "methods are checked against the OpenAPI document",
    "unsupported-media-type": "every body is JSON",
    "body-timeout": "the page gives up after 30 s, the node after 60",
    "lease-lost": "the console takes no lease",
    "receipt-invalid": "the console takes no lease",
    "in-flight-limit": "the console takes no lease",
    "idempotency-mismatch": "the console sends no idempotency key",
    "unroutable": "a publish does not ask for a subscription",
    "not-ready": "only /readyz says it",
    "not-a-member": "only /readyz says it",
}


def check_all_were_met():
    """Each problem of the API has a sentence that a scene has seen, or a reason why the console never meets it."""
    sentences = dict(re.findall(r'"problem\.([\w-]+)": \[\s*"(.*?)"', (FILES / "texts-common.js").read_text()))
    codes = set(re.findall(r'^    [A-Z_]+ = "([\w-]+)"', (ROOT / "src/api/codes.rs").read_text(), re.M))
    unsaid = codes - sentences.keys()
    want(unsaid == NEVER_MET.keys(), f"a sentence or a reason is missing or stale: {unsaid ^ NEVER_MET.keys()}")
    unmet = [code for code, sentence in sentences.items() if not any(sentence in seen for seen in REFUSALS)]
    want(not unmet, f"no scene has met these refusals: {unmet}")
    COUNTS["kinds of refusal"] = len(sentences)


def stale_messages(ui, api):
    """A message has changed, or is gone, since the page listed it."""
    api("PUT", "queues/stale", {})
    api.send("queues/stale", ["soon"])
    ui.go("queues/stale/messages", "stale")
    ui.lists(rows=1)
    listed = api("GET", "queues/stale/messages?include=body")["items"][0]
    message = f"queues/stale/messages/{listed['id']}"
    # The page gets the message as it was before it became due: a real delay would race with the clicks.
    ui.page.route(f"**/v1/{message}", lambda route: route.fulfill(json=listed | {"state": "delayed"}), times=1)
    ui.open("soon")
    ui.open("Reschedule", {"Due in (seconds)": 60})
    ui.refused("Reschedule", "The message is not delayed any more.")
    ui.leave("Cancel")
    ui.leave()
    api.lease("queues/stale", 1, auto_ack=True)
    until("the message is gone", lambda: api.status(message) == 404)
    ui.open("soon")
    ui.refusal("This message is not here any more.")
    ui.audit("message-gone")
    ui.leave()


def stale_subscription(ui, api):
    """A subscription is made anew, to deliver into a queue. Such a one has no messages to show or to purge."""
    feed = "topics/news/subscriptions/feed"
    api("PUT", feed, {})
    ui.go(f"{feed}/settings", "feed")
    ui.open("Purge")
    api("DELETE", feed)
    until("the name is free", lambda: api.answer("PUT", feed, {"deliver_to": "stale"})[0] < 300)
    ui.refused("Purge", "This subscription delivers into a queue.")
    ui.leave("Cancel")
    ui.sees("Delete subscription")
    ui.offers_not("Purge", "Messages", "Consumers", "Dead letters")
    ui.tab("Summary")
    ui.audit("subscription-linked")
    api("DELETE", feed)


def stale_credentials(ui, api):
    key = api("POST", "api-keys", {"name": "stale"})
    session = api("POST", "sessions", {"username": "alice", "password": PHRASE})["session_id"]
    for tab, button, name, path, said in (
            ("keys", "Revoke", "stale", f"api-keys/{key['api_key_id']}", "This key is gone already."),
            ("sessions", "End session", session, f"sessions/{session}", "This session has ended already.")):
        ui.go(f"people/{tab}", "People and keys")
        ui.open(f"{button}: {name}")
        api("DELETE", path)
        ui.refused(button, said)
        ui.leave("Cancel")


def stale_role(ui, api):
    erin = Api(api.node, "erin", register=True)
    api("PATCH", "users/erin", {"roles": ["admin"]})
    api("PUT", "queues/stale/grants/erin", {"rights": ["manage"]})
    ui.enter(erin, "queues/stale/settings", "stale")
    ui.open("Delete queue")
    api("PATCH", "users/erin", {"roles": []})
    ui.refused("Delete", "Only the owner may do this.")
    ui.page.reload()
    ui.sees("Purge")
    ui.offers_not("Delete queue")


def bad_proxy(ui, api):
    """A proxy cuts a request short, or answers by itself. It also stands in for a node with a bug, and a newer one."""
    def problem(status, **fields):
        return lambda route: route.fulfill(status=status, json=fields)
    ui.enter(api, "queues/stale", "stale")
    ui.open("Send message", {"Body": "kept while it fails"})
    for answer, said in (
            (lambda route: route.continue_(post_data='{"messages": ['), "The broker cannot read the request."),
            (lambda route: route.fulfill(status=502, body="<h1>Bad Gateway</h1>"), "The node does not answer."),
            (problem(500, code="internal", detail="internal error"), "Something is broken in the node."),
            (problem(409, code="of-a-later-version", detail="its own words"), "its own words")):
        ui.page.route("**/v1/queues/stale/messages", answer, times=1)
        ui.refused("Send", said)
    ui.does("Send", "The message is stored.")
    bodies = [it["body"] for it in api.lease("queues/stale", 1, auto_ack=True)]
    want(bodies == ["kept while it fails"], f"the queue had {bodies}")


def two_orders(ui, api, frozen):
    """A change waits for a frozen node, and a rest has to wait for that change."""
    members = api("GET", "cluster")["members"]
    node = next(it["node"] for it in members if it["address"].endswith(f":{frozen.port}"))
    frozen.process.send_signal(signal.SIGSTOP)
    try:
        api("POST", "cluster/layout/changes", {"kind": "weights", "node": node, "weight": 3})
        ui.sees("A change is under way", "parts are copied", "does not answer")
        ui.audit("cluster-change")
        ui.open(f"Rest: 127.0.0.1:{frozen.port}")
        ui.refusal("Another change of the cluster has to end first.")
        ui.leave("Cancel")
    finally:
        frozen.process.send_signal(signal.SIGCONT)


def restarts(ui, api, cluster):
    """Both nodes start again, first one alone. Their disks are full, and they let no stranger register."""
    first, second = cluster.nodes[:2]
    ui.enter(api)
    for node in (first, second):
        node.kill()
        node.env |= {"TERTULIA_AUTH__REGISTRATION": "closed", "TERTULIA_STORE__RESERVE_BYTES": str(1 << 50)}
    first.start()
    until("the node listens", lambda: first.answers("/livez"))
    ui.go("topics", "Topics")
    ui.refusal("The node is starting.")
    second.start()
    until("the nodes are ready", lambda: first.is_ready() and second.is_ready())
    ui.go("", "Overview")
    ui.sees(*(f"127.0.0.1:{node.port} is full" for node in (first, second)))
    COUNTS["concerns"] += 1
    ui.go("topics", "Topics")
    ui.open("New topic", {"Name": "more"})
    ui.refused("Create", "the disks of too many nodes are full")
    ui.audit("disk-full")
    ui.leave("Cancel")
    ui.press("Sign out")
    ui.press("Create an account")
    ui.at("Create an account")
    ui.fill({"User name": "stranger", "Password": PHRASE})
    ui.refused("Create an account", "Only administrators create users here.")
