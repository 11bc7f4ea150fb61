"""What version 0.3 has added, as used at format level 0.2. test_upgrade_from_0_2.py runs this.

A feature must either work and survive a rollback, or be rejected with an error that names `tertulia cluster upgrade`.
Each function in `FEATURES` is a generator with three steps. The first runs on the new version, the second on version 0.2
at least a minute later, and the third on the new version at level 0.3.
"""

import base64
import json
import time
from datetime import datetime

import pytest
from botocore.exceptions import ClientError

from harness import wait_for_value, wait_until
from harness.backlog import BATCH
from harness.golden import api, definitions, listing
from sqs.helpers import REGION, boto_client, create_key, queue_arn
from test_policies import DENY_ALL, RED, allow
from test_upgrade import TIMEOUT_SECONDS

HINT = "tertulia cluster upgrade"
DAY_SECONDS = 86_400
DEFAULT_QUEUES_QUOTA = 8
MINUTELY = {"cron": "* * * * *", "message": {"body": "tick"}}
FEATURES = []


def feature(function):
    FEATURES.append(function)
    return function


class User:
    """Sends requests through one node, whichever version it runs. Paths are relative to `/v1`."""

    def __init__(self, node, name):
        self.node = node
        self.call = api(node, node.tokens[name])

    def register(self, name):
        self.node.register(name, retry_interval=0.2)
        return User(self.node, name)

    def create(self, path, **settings):
        self.call("PUT", path, settings)
        return path

    def send(self, target, body, **fields):
        [result] = self.call("POST", f"{target}/messages", {"messages": [{"body": body} | fields]})["results"]
        assert result["status"] == "stored"
        return result

    def receive(self, source, headers=(), **options):
        [message] = self.call("POST", f"{source}/leases", {"wait_seconds": 30} | options, headers)["messages"]
        return message

    def messages(self, source):
        return self.call("GET", listing(source))["items"]

    def wait_for_states(self, source, states):
        """`states` maps the body of each message in the source to its state."""
        def read():
            return sorted((it["body"], it["state"]) for it in self.messages(source))
        wait_for_value(source, read, sorted(states.items()), timeout=TIMEOUT_SECONDS, interval=0.2)

    def wait_for_tick(self, source, since):
        """Waits for a tick of a minutely schedule after the Unix time `since`. No tick so far may be missing or repeated."""
        def ticks():
            return sorted(datetime.fromisoformat(it["scheduled_at"]).timestamp() for it in self.messages(source) if "scheduled_at" in it)
        wait_until(f"{source} gets a tick", lambda: max(ticks(), default=0) > since, TIMEOUT_SECONDS, 1)
        times = ticks()
        assert times == [times[0] + 60 * minute for minute in range(len(times))]


@feature
def settings_of_level_0_3(admin, endpoint):
    admin.register("guest")
    queue = admin.create("queues/gated")
    topic = admin.create("topics/gated")
    link = admin.create(f"{topic}/subscriptions/link", deliver_to="gated")
    pushed = admin.create("queues/gated-webhook")
    webhook = {"url": endpoint.url("/gated")}
    schedule = MINUTELY | {"name": "suspended", "queue": "gated", "suspended": True}
    requests = [
        ("PUT", "reservations/guest.*", {"owner": "guest"}),
        ("PUT", "cluster/owner-rules", {"enforced": True}),
        ("PATCH", "users/guest", {"can_create": False}),
        ("POST", "api-keys", {"name": "bound", "owner": "guest"}),
        ("POST", f"{queue}/messages", {"messages": [{"body": "x", "subject": "invoice"}]}),
        ("POST", f"{topic}/messages", {"messages": [{"body": "x", "subject": "invoice"}]}),
        ("POST", f"{queue}/raw-messages?subject=invoice", {}),
        ("PATCH", queue, {"policy": allow("gated", "gated")}),
        ("PATCH", queue, {"redrive_allow_policy": DENY_ALL}),
        ("PATCH", f"{topic}/tags", {"set": {"team": "billing"}}),
        ("PATCH", topic, {"display_name": "Gated"}),
        ("PUT", "topics/gated-content", {"content_dedup": True}),
        ("PUT", "topics/gated-scope", {"dedup_scope": "group"}),
        ("PATCH", link, {"filter_policy": RED}),
        ("PATCH", link, {"filter_policy_scope": "body"}),
        ("PATCH", link, {"envelope": True}),
        ("PUT", f"{pushed}/push", webhook | {"authorization": "Bearer secret"}),
        ("PUT", f"{pushed}/push", webhook | {"ack_on_202": True}),
        ("POST", "definitions/imports", {"definitions": {"schedules": [schedule]}}),
    ]
    before = definitions(admin.node, admin.node.tokens["alice"])
    for method, path, body in requests:
        assert HINT in admin.node.admin.expect(422, method, f"/v1/{path}", body)["detail"], (path, body)
    assert definitions(admin.node, admin.node.tokens["alice"]) == before
    yield
    assert admin.messages(queue) == []
    yield
    for request in requests:
        admin.call(*request)


@feature
def sns_and_sts(admin, _):
    key = create_key(admin.node)
    sns, sqs, sts = (boto_client(admin.node, key, service=it) for it in ("sns", "sqs", "sts"))
    assert sts.get_caller_identity()["Account"] == "000000000000"
    url = sqs.create_queue(QueueName="notified")["QueueUrl"]
    topic = f"arn:aws:sns:{REGION}:000000000000:notices"
    calls = [
        lambda: sns.create_topic(Name="notices"),
        lambda: sqs.set_queue_attributes(QueueUrl=url, Attributes={"Policy": allow("notices", "notified")}),
        lambda: sns.subscribe(TopicArn=topic, Protocol="sqs", Endpoint=queue_arn(url)),
        lambda: sns.publish(TopicArn=topic, Subject="invoice", Message="hello"),
    ]
    for call in calls:
        with pytest.raises(ClientError, match=HINT):
            call()
    yield
    admin.node.admin.expect(404, "GET", "/v1/topics/notices")
    yield
    for call in calls:
        call()
    [message] = sqs.receive_message(QueueUrl=url, WaitTimeSeconds=20)["Messages"]
    assert json.loads(message["Body"]).items() >= {"Subject": "invoice", "Message": "hello"}.items()


@feature
def dead_letters_on_receive(admin, _):
    """Version 0.2 does not know this setting of SQS queues. It must keep it, and pick up the message that it has held back."""
    sqs = boto_client(admin.node, create_key(admin.node))
    policy = {"deadLetterTargetArn": queue_arn(sqs.create_queue(QueueName="sqs-dead")["QueueUrl"]), "maxReceiveCount": 1}
    url = sqs.create_queue(QueueName="sqs", Attributes={"RedrivePolicy": json.dumps(policy)})["QueueUrl"]
    sqs.send_message(QueueUrl=url, MessageBody="abandoned")
    assert len(sqs.receive_message(QueueUrl=url, VisibilityTimeout=1, WaitTimeSeconds=20)["Messages"]) == 1
    yield
    admin.wait_for_states("queues/sqs-dead", {"abandoned": "dead"})
    sqs.set_queue_attributes(QueueUrl=url, Attributes={"VisibilityTimeout": "77"})
    yield
    assert admin.call("GET", "queues/sqs")["config"].items() >= {"dead_letter_on_receive": True, "lease_seconds": 77}.items()


@feature
def raw_bodies(admin, _):
    body = bytes(range(256))
    queue = admin.create("queues/raw")
    topic = admin.create("topics/raw")
    subscription = admin.create(f"{topic}/subscriptions/all")
    for target in queue, topic:
        admin.call("POST", f"{target}/raw-messages?group_id=g", body, {"content-type": "image/png"})
    yield
    for source in queue, subscription:
        message = admin.receive(source, auto_ack=True)
        assert (base64.b64decode(message["body_base64"]), message["content_type"], message["group_id"]) == (body, "image/png", "g")
    yield
    assert admin.messages(queue) == admin.messages(subscription) == []


@feature
def workers_and_search(admin, _):
    queue = admin.create("queues/jobs", lease_seconds=3_600)
    admin.send(queue, "needle")
    worker = {"x-worker-name": "mailer"}
    receipt = admin.receive(queue, worker)["receipt"]
    assert admin.call("POST", f"{queue}/heartbeats", {"receipts": [receipt]}, worker) == {"accepted_count": 1}
    assert [it["name"] for it in admin.call("GET", f"{queue}/workers")["items"]] == ["mailer"]
    assert len(admin.call("POST", f"{queue}/searches", {"text": "needle"})["items"]) == 1
    yield
    admin.wait_for_states(queue, {"needle": "leased"})
    admin.call("PATCH", f"{queue}/leases/{receipt}", {"lease_seconds": 3_600})
    yield
    admin.call("DELETE", f"{queue}/leases/{receipt}")
    assert admin.messages(queue) == []


@feature
def default_quotas(admin, _):
    user = admin.register("limited")
    for number in range(DEFAULT_QUEUES_QUOTA):
        user.create(f"queues/limited-{number}?owner=me")

    def check():
        assert admin.node.client("limited").expect(429, "PUT", "/v1/queues/limited", {})["code"] == "quota-exceeded"
    check()
    yield
    check()
    yield
    check()


@feature
def lockouts(admin, endpoint):
    """Below level 0.3, the work stops because its user is disabled."""
    thief = admin.register("thief")
    topic = thief.create("topics/stolen")
    loot = thief.create("queues/loot")
    work = [
        thief.create(f"{topic}/subscriptions/link", deliver_to="loot"),
        thief.create(thief.create(f"{topic}/subscriptions/pushed") + "/push", url=endpoint.url("/thief")),
        thief.create(f"{loot}/schedules/yearly", **MINUTELY | {"cron": "@yearly"}),
    ]
    source = thief.create("queues/stolen")
    thief.call("POST", f"{source}/messages", {"messages": [{"body": "x"}] * BATCH})
    thief.create("queues/moved-loot")
    thief.call("POST", f"{source}/move-tasks", {"to": "moved-loot", "max_messages_per_second": 1})
    tokens = admin.node.tokens["thief"], create_key(admin.node, "thief")["secret"]
    assert admin.call("POST", "users/thief/lockout")["background_work"] == "not_suspended"
    assert {it["resource"] for it in admin.call("GET", "users/thief/work")["items"]} >= set(work)
    admin.send(topic, "secret")

    def check():
        for token in tokens:
            admin.node.bearer(token, retry_interval=0.2).expect(401, "GET", "/v1/users/me")
        assert {admin.call("GET", path)["status"] for path in work} == {"suspended"}
        assert admin.call("GET", f"{source}/move-tasks")["items"][0]["state"] != "running"
        assert admin.messages(source) != []
        assert admin.messages(loot) == endpoint.received("/thief") == []
    check()
    yield
    check()
    yield
    check()
    assert admin.call("POST", "users/thief/lockout")["background_work"] == "suspended"


@feature
def transfer_of_subscriptions(admin, _):
    topic = admin.create("topics/inherited")
    leaver = admin.register("leaver")
    admin.call("PUT", f"{topic}/grants/leaver", {"permissions": ["subscribe"]})
    subscription = leaver.create(f"{topic}/subscriptions/all")
    admin.send(topic, "heirloom")
    admin.call("DELETE", "users/leaver?owned=transfer&new_owner=alice")
    yield
    assert admin.call("GET", subscription)["owner"] == "alice"
    admin.wait_for_states(subscription, {"heirloom": "ready"})
    yield
    assert admin.receive(subscription)["body"] == "heirloom"


@feature
def schedule_runs(admin, _):
    queue = admin.create("queues/reports")
    admin.call("POST", admin.create(f"{queue}/schedules/minutely", **MINUTELY) + "/runs")
    yield
    admin.wait_for_tick(queue, time.time() - 60)
    assert [it["body"] for it in admin.messages(queue) if "scheduled_at" not in it] == ["tick"]
    yield
    admin.wait_for_tick(queue, time.time() - 60)


@feature
def delays_beyond_the_retention(admin, _):
    queue = admin.create("queues/patient", retention_seconds=60)
    admin.send(queue, "delayed", delay_seconds=3_650 * DAY_SECONDS)
    admin.send(queue, "mortal", delay_seconds=DAY_SECONDS, ttl_seconds=DAY_SECONDS + 60)
    message_id = admin.send(queue, "rescheduled", delay_seconds=30)["id"]
    admin.call("PATCH", f"{queue}/messages/{message_id}", {"delay_seconds": DAY_SECONDS})
    admin.send(queue, "postponed")
    admin.call("POST", f"{queue}/leases/{admin.receive(queue)['receipt']}/releases", {"outcome": "requeue", "delay_seconds": DAY_SECONDS})
    states = dict.fromkeys(["delayed", "mortal", "rescheduled", "postponed"], "delayed")
    yield
    admin.wait_for_states(queue, states)
    yield
    admin.wait_for_states(queue, states)


@feature
def dead_letters_of_links(admin, _):
    queue = admin.create("queues/narrow", max_message_bytes=100, delay_seconds=DAY_SECONDS)
    topic = admin.create("topics/wide")
    link = admin.create(f"{topic}/subscriptions/link", deliver_to="narrow")
    oversized = "x" * 200
    for body in "small", oversized, "y" * 200:
        admin.send(topic, body)
    admin.wait_for_states(link, {oversized: "dead", "y" * 200: "dead"})
    [unwanted] = (it for it in admin.messages(link) if it["body"] != oversized)
    admin.call("DELETE", f"{link}/messages/{unwanted['id']}")
    yield
    admin.wait_for_states(queue, {"small": "delayed"})
    yield
    admin.wait_for_states(link, {oversized: "dead"})


@feature
def purges_in_steps(admin, _):
    queue = admin.create("queues/purged", ordering="group")
    for _ in range(25):
        admin.call("POST", f"{queue}/messages", {"messages": [{"body": "old", "group_id": str(it)} for it in range(BATCH)]})
    admin.call("DELETE", f"{queue}/messages")
    admin.wait_for_states(queue, {})
    admin.send(queue, "new", group_id="0")
    yield
    assert [it["body"] for it in admin.messages(queue)] == ["new"]
    yield
    assert admin.receive(queue, max_messages=BATCH)["body"] == "new"
