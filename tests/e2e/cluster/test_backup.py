"""`tertulia backup` and `tertulia definitions` on real processes.

The command connects through an `Interceptor`, which lets a test change the cluster between two of its requests.
"""

import base64
import collections
import json
import os
import stat
import threading
import types
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta

import pytest

from aws.helpers import boto_client
from harness import PASSWORD, Client, basic_auth, wait_for_value, wait_until
from harness.endpoint import Endpoint
from harness.golden import without
from harness.proxy import Interceptor
from harness.tokens import TokenIssuer
from helpers.commands import (
    DAY_SECONDS,
    PASSPHRASE,
    TIMEOUT_SECONDS,
    api,
    bodies,
    command,
    fail,
    listing,
    numbered,
    run,
    send,
)

# These sources do not change during the backup, so a restore must reproduce their listings.
STABLE = [
    "queues/orders",
    "queues/bulk",
    "queues/frail",
    "queues/copied",
    "queues/hooked",
    "topics/news/subscriptions/all",
    "topics/news/subscriptions/sports",
]
CONTENT_FIELDS = [
    "uuid",
    "body",
    "body_base64",
    "content_type",
    "attributes",
    "attribute_types",
    "sender",
    "sent_at",
    "group_id",
    "priority",
    "routing_key",
    "topic",
    "dedup_id",
]
# A replica that missed a delivery does not know these.
STATE_FIELDS = ["state", "receive_count", "failure_count", "last_error"]


def describe(call, source, fields=CONTENT_FIELDS):
    return [
        {field: it.get(field) for field in fields} | {"reason": it.get("dead_letter", {}).get("reason")}
        for it in listing(call, source)
    ]


def move_all(call, source, to):
    wait_until(
        f"{source} is empty",
        lambda: call("POST", f"queues/{source}/moves", {"to": to}) and not bodies(call, f"queues/{source}"),
    )


def create_definitions(alice, bob, endpoint):
    alice("PUT", "queues/orders", {"ordering": "group", "lease_seconds": 3600})
    alice("PATCH", "queues/orders/tags", {"set": {"team": "billing"}})
    alice("PUT", "queues/orders/grants/bob", {"permissions": ["send"]})
    alice("PUT", "users/alice/grants/bulk*/bob", {"permissions": ["browse"]})
    for name in ("bulk", "copied", "held", "late", "a-dead", "left", "right", "busy"):
        alice("PUT", f"queues/{name}", {"lease_seconds": 3600})
    alice("PUT", "queues/frail", {"max_failures": 2, "lease_seconds": 3600})
    alice("PUT", "queues/work", {"dead_letter_queue": "a-dead", "lease_seconds": 3600})
    alice("PUT", "topics/news", {"keep_seconds": DAY_SECONDS})
    subscriptions = {
        "all": {"lease_seconds": 3600},
        "sports": {"filter": {"routing_key": "sports.#"}, "start": "earliest"},
        "copy": {"deliver_to": "copied"},
        "hold": {"deliver_to": "held", "paused": True},
        "late": {"deliver_to": "late", "paused": True},
    }
    for name, config in subscriptions.items():
        alice("PUT", f"topics/news/subscriptions/{name}", config)
    alice("PUT", "topics/news/subscriptions/pushed", {"filter": {"routing_key": "unused"}})
    alice("PUT", "topics/news/subscriptions/pushed/push", {"url": endpoint.url("/pushed")})
    alice("PUT", "topics/news/schedules/yearly", {"cron": "0 0 29 2 *", "message": {"body": "tick"}})
    bob("PUT", "queues/hooked", {})
    bob("PUT", "queues/hooked/schedules/yearly", {"cron": "0 0 29 2 *", "message": {"body": "tick"}})
    return bob(
        "PUT",
        "queues/hooked/push",
        {"url": endpoint.url("/hooked"), "authorization": "Bearer gateway", "ack_on_202": True},
    )["secret"]


def create_messages(alice, bob):
    send(
        bob,
        "queues/orders",
        [it | {"group_id": f"g{number % 3}", "dedup_id": it["body"]} for number, it in enumerate(numbered("o", 30))],
    )
    send(
        alice,
        "queues/orders",
        [
            {"body_base64": base64.b64encode(os.urandom(700_000)).decode(), "content_type": "image/png", "priority": 7},
            {"body": "\x01é" * 2000, "attributes": {"n": "1.5"}, "attribute_types": {"n": "Number"}},
            {"body": "later", "delay_seconds": DAY_SECONDS, "ttl_seconds": 2 * DAY_SECONDS},
        ],
    )
    send(alice, "queues/bulk", numbered("b", 1_100))
    send(alice, "queues/frail", numbered("f", 1))
    fail(alice, "queues/frail", 2, outcome="failed", delay_seconds=0, reason="twice")
    send(alice, "queues/frail", numbered("x", 3))
    fail(alice, "queues/frail", 1, outcome="poison", reason="bad")
    fail(alice, "queues/frail", 1, outcome="failed", delay_seconds=DAY_SECONDS, reason="later")
    send(alice, "queues/work", numbered("w", 6))
    send(alice, "queues/right", numbered("m", 5))
    send(alice, "topics/news", numbered("s", 3, routing_key="sports.chess") + numbered("n", 3))
    alice("POST", "topics/news/subscriptions/all/leases", {"max_messages": 2, "auto_ack": True})
    fail(alice, "topics/news/subscriptions/all", 1, outcome="failed", delay_seconds=DAY_SECONDS, reason="busy")
    fail(alice, "topics/news/subscriptions/sports", 1, outcome="poison")
    wait_for_value("the linked queue", lambda: len(bodies(alice, "queues/copied")), 6)
    wait_for_value(
        "the link's backlog",
        lambda: sum(map(alice("GET", "topics/news/subscriptions/copy")["stats"].get, ["ready", "leased"])),
        0,
    )
    alice("POST", "queues/copied/leases", {"max_messages": 2, "auto_ack": True})
    # The messages no longer fit these limits.
    alice("PATCH", "queues/orders", {"max_message_bytes": 10, "max_bytes": 1000})
    alice("PATCH", "users/bob", {"quotas": {"queues": 1, "messages": 1}})


def evade_backup(nodes, moves):
    """Returns a hook that moves messages out of each source just before it is read. It adds to the set `moves`."""
    alice, passes, locks, prepared, read = api(nodes[1]), {}, {}, set(), set()

    def prepare(step):
        name, number = step
        if step == ("news", 0):
            alice("PATCH", "topics/news/subscriptions/late", {"paused": False})
            wait_for_value("the resumed link", lambda: len(bodies(alice, "queues/late")), 6)
        elif step == ("work", 0):
            fail(alice, "queues/work", 4, outcome="poison")
            # Until a majority has removed them, the backup may have them in both queues.
            wait_for_value("the dead letters", lambda: {len(bodies(api(it), "queues/work")) for it in nodes}, {2})
        elif step in (("right", 0), ("left", 1)):
            other = "left" if name == "right" else "right"
            wait_until(f"{other} has been read", lambda: (other, number) in read, TIMEOUT_SECONDS)
            move_all(alice, name, other)
            moves.add(step)
        prepared.add(step)

    def hook(path, body, forward):
        if path != "/v1/backup/exports":
            return forward()
        # The command repeats a request that times out, so counting requests would not identify the pass.
        step = (body["name"], passes.setdefault(body.get("moved_since_ms"), len(passes)))
        with locks.setdefault(step, threading.Lock()):
            if step not in prepared:
                prepare(step)
        response = forward()
        if response.status == 200 and "next_cursor" not in response.json:
            read.add(step)
        return response

    return hook


Saved = collections.namedtuple("Saved", "file definitions listings confirmed key webhook_secret endpoint")


@pytest.fixture(scope="module")
def saved(open_sandbox):
    """A backup of three nodes, taken under load through one that has just missed every message."""
    with open_sandbox() as sandbox:
        endpoint = Endpoint(sandbox)
        first, second, lagging = sandbox.cluster(**endpoint.settings).start().nodes
        for user in ("alice", "bob"):
            first.register(user, retry_interval=0.2)
        alice, bob = api(second), api(second, "bob")
        secret, key = create_definitions(alice, bob, endpoint), bob("POST", "api-keys", {"name": "worker"})
        lagging.kill()
        create_messages(alice, bob)
        listings = {source: describe(alice, source) for source in STABLE}
        confirmed, moves, stop = [], set(), threading.Event()

        def load():
            while not stop.wait(0.02):
                # Without a key, a retry after a 503 could store the message twice.
                body = f"busy{len(confirmed)}"
                send(alice, "queues/busy", [{"body": body, "dedup_id": body}])
                confirmed.append(body)

        file, url = (
            sandbox.directory / "cluster.backup",
            Interceptor(lagging, evade_backup([first, second, lagging], moves)).url,
        )
        with ThreadPoolExecutor() as pool:
            sender = pool.submit(load)
            try:
                lagging.start()
                before = list(confirmed)
                run(lagging, "backup", "create", file, url=url)
            finally:
                stop.set()
            sender.result()
        assert len(moves) == 2
        assert lagging.metrics()["tertulia_backup_last_success_timestamp_seconds"] > 0
        # The backup has this link as paused.
        alice("PATCH", "topics/news/subscriptions/late", {"paused": True})
        definitions = json.loads(run(second, "definitions", "export", "--with-credentials"))
        for node in (first, second, lagging):
            node.kill()
            assert not any(it in node.log() for it in (secret, key["secret"], PASSPHRASE, "$scrypt$"))
        yield Saved(file, definitions, listings, before, key, secret, endpoint)
        assert sandbox.panics() == []


def start_empty(sandbox, size, saved, admin="root"):
    settings = saved.endpoint.settings
    nodes = sandbox.cluster(size, **settings).start().nodes if size > 1 else [sandbox.node(**settings).start()]
    nodes[0].register(admin, retry_interval=0.2)
    return nodes


def check_messages(call, saved):
    for source, expected in saved.listings.items():
        assert describe(call, source) == expected, source
    assert bodies(call, "queues/left", "queues/right") == [f"m{number}" for number in range(5)]
    assert bodies(call, "queues/work", "queues/a-dead") == [f"w{number}" for number in range(6)]
    assert [it["state"] for it in listing(call, "queues/a-dead")] == ["dead"] * 4
    assert len(bodies(call, "queues/late")) == 6
    busy = bodies(call, "queues/busy")
    assert set(saved.confirmed) <= set(busy) and len(set(busy)) == len(busy)


@pytest.mark.parametrize("size", [1, 3, 5])
def test_restore_has_every_message(sandbox, saved, size):
    """Covers BackupsReadSourcesFirst."""
    nodes, calls = start_empty(sandbox, size, saved), len(saved.endpoint.connections)
    report = json.loads(run(nodes[0], "backup", "restore", saved.file, "--output", "json"))
    node = nodes[-1]
    node.tokens["alice"] = node.log_in("alice", retry_interval=0.2)
    alice = api(node)
    check_messages(alice, saved)

    assert "Attributes" in boto_client(node, saved.key, attempts=5).get_queue_attributes(
        QueueUrl=f"{node.url}/000000000000/hooked", AttributeNames=["QueueArn"]
    )
    worker = node.bearer(saved.key["secret"], retry_interval=0.2)
    worker.expect(201, "POST", "/v1/queues/hooked/messages", {"messages": [{"body": "pushed"}]})
    assert (
        alice("GET", "queues/hooked/push")["status"]
        == alice("GET", "queues/hooked/schedules/yearly")["status"]
        == "paused"
    )
    assert len(saved.endpoint.connections) == calls
    delivered = len(saved.endpoint.deliveries)
    for resume in report["resume_commands"]:
        run(node, *resume.split()[1:])
    assert saved.endpoint.wait_for("/hooked", delivered + 1)[-1].json["body"] == "pushed"
    assert saved.endpoint.received("/hooked")[-1].headers["authorization"] == "Bearer gateway"
    definitions = json.loads(run(node, "definitions", "export", "--with-credentials"))
    definitions["users"] = [it for it in definitions["users"] if it["name"] != "root"]
    assert without({"last_used_at_ms"}, definitions) == saved.definitions

    published = ["s0", "s1", "s2", "n0", "n1", "n2"]
    for name, start in {"replay": {"start_at": "2020-01-01T00:00:00Z"}, "earliest": {"start": "earliest"}}.items():
        alice("PUT", f"topics/news/subscriptions/{name}", start)
        assert [it["body"] for it in listing(alice, f"topics/news/subscriptions/{name}")] == published
    alice("PATCH", "topics/news/subscriptions/hold", {"paused": False})
    wait_for_value("the link's backlog", lambda: bodies(alice, "queues/held"), sorted(published))
    # The count in the response omits what an attempt that ended with a 503 has moved.
    wait_until(
        "the dead letters are redriven",
        lambda: alice("POST", "queues/a-dead/redrives", {}) and not bodies(alice, "queues/a-dead"),
    )
    assert len(bodies(alice, "queues/work")) == 6
    heads = alice("POST", "queues/orders/leases", {"max_messages": 10})["messages"]
    assert {it["body"] for it in heads if "group_id" in it} <= {"o0", "o1", "o2"}
    assert sandbox.panics() == []


def test_delivery_state_is_restored(sandbox, node, client, tmp_path):
    call, file = api(node), tmp_path / "backup"
    sources = ["queues/q", "topics/t/subscriptions/s"]
    call("PUT", "topics/t", {})
    call("PUT", "queues/expiring", {"dead_letter_expired": True})
    send(call, "queues/expiring", numbered("e", 1, ttl_seconds=1))
    for source in sources:
        call("PUT", source, {"max_failures": 2})
        send(call, source.partition("/subscriptions")[0], numbered("f", 1))
        fail(call, source, 2, outcome="failed", delay_seconds=0, reason="twice")
        send(call, source.partition("/subscriptions")[0], numbered("x", 4, ttl_seconds=2 * DAY_SECONDS))
        fail(call, source, 1, outcome="poison", reason="bad")
        fail(call, source, 1, outcome="failed", delay_seconds=DAY_SECONDS, reason="later")
        fail(call, source, 1, outcome="requeue")
    send(call, "queues/q", numbered("d", 1, delay_seconds=DAY_SECONDS))
    wait_for_value(
        "the expired message", lambda: [it["reason"] for it in describe(call, "queues/expiring")], ["expired"]
    )
    run(node, "backup", "create", file)

    target = sandbox.node().start()
    target.register("alice")
    run(target, "backup", "restore", file)
    for source in [*sources, "queues/expiring"]:
        expected = describe(call, source, ["uuid", *STATE_FIELDS])
        wait_for_value(source, lambda: describe(api(target), source, ["uuid", *STATE_FIELDS]), expected)
    due = [datetime.fromisoformat(listing(it, "queues/q")[-1]["ready_at"]) for it in (call, api(target))]
    assert abs(due[0] - due[1]) < timedelta(minutes=1)


def test_oidc_user_stays_bound_to_its_subject(sandbox):
    issuer = TokenIssuer(sandbox)
    source, target = (sandbox.node(**issuer.settings).start() for _ in range(2))
    for node in source, target:
        node.register("alice")
        node.wait_for_metric("tertulia_oidc_keys", 1)
    source.tokens["carol"] = issuer.sign("1", "carol")
    api(source, "carol")("PUT", "queues/q", {})
    send(api(source, "carol"), "queues/q", numbered("c", 1))
    run(source, "backup", "create", "backup")
    run(target, "backup", "restore", "backup")

    target.bearer(issuer.sign("2", "carol")).expect(401, "GET", "/v1/users/me")
    target.tokens["carol"] = issuer.sign("1", "renamed")
    carol = api(target, "carol")
    assert carol("GET", "users/me")["username"] == carol("GET", "queues/q")["owner"] == "oidc.carol"
    assert [(it["body"], it["sender"]) for it in listing(carol, "queues/q")] == [("c0", "oidc.carol")]


def test_running_move_task_loses_nothing_and_is_not_restored(sandbox, node, client):
    call, messages = api(node), numbered("m", 600)
    call("PUT", "queues/from", {})
    # The backup reads a queue before its dead-letter queue, so the task moves messages into a queue that has been read.
    call("PUT", "queues/to", {"dead_letter_queue": "from"})
    send(call, "queues/from", messages)
    call("POST", "queues/from/move-tasks", {"to": "to", "max_messages_per_second": 2})

    def hook(path, body, forward):
        if body.get("name") == "from" and not body.keys() & {"moved_since_ms", "cursor"}:
            moved = len(bodies(call, "queues/to"))
            wait_until("the task moves more than one batch", lambda: len(bodies(call, "queues/to")) > moved + 2)
        return forward()

    run(node, "backup", "create", "backup", url=Interceptor(node, hook).url)
    assert call("GET", "queues/from/move-tasks")["items"][0]["state"] == "running"

    target = sandbox.node().start()
    target.register("alice")
    run(target, "backup", "restore", "backup")
    # A message that was moved during the backup may be in both queues.
    assert set(bodies(api(target), "queues/from", "queues/to")) == {it["body"] for it in messages}
    assert api(target)("GET", "queues/from/move-tasks")["items"] == []


@pytest.mark.gate
def test_interrupted_restore_can_be_repeated(sandbox, saved):
    [node] = start_empty(sandbox, 1, saved, admin="alice")
    imports, is_stuck, is_killed = collections.Counter(), threading.Event(), threading.Event()

    def hook(path, body, forward):
        response = forward()
        if path == "/v1/backup/imports":
            imports[body["name"], body["first_index"]] += 1
            # Lose a response, and later stall until the command is killed.
            if body["name"] == "news" and imports["news", 0] == 1:
                return None
            if body["name"] == "orders":
                is_stuck.set()
                is_killed.wait(TIMEOUT_SECONDS)
        return response

    with command(node, "backup", "restore", saved.file, url=Interceptor(node, hook).url) as process:
        is_stuck.wait(TIMEOUT_SECONDS)
        process.kill()
    is_killed.set()
    assert api(node)("GET", "queues/orders")["config"]["paused"]
    node.kill()
    assert "a restore into this cluster is incomplete" in run(node.start(), "backup", "create", "half.backup", code=1)

    def delete_marker_twice(path, body, forward):
        if path.startswith("/v1/queues/tertulia-restore-"):
            forward()
        return forward()

    output = run(node, "backup", "restore", saved.file, url=Interceptor(node, delete_marker_twice).url)
    assert "user alice already exists" in output and "user bob" not in output
    check_messages(api(node), saved)
    assert "already has queues or topics" in run(node, "backup", "restore", saved.file, code=1)


def test_unusable_file_changes_nothing(sandbox, saved):
    [node] = start_empty(sandbox, 1, saved)
    data, file = saved.file.read_bytes(), sandbox.directory / "damaged"
    assert stat.S_IMODE(saved.file.stat().st_mode) == 0o600 and list(saved.file.parent.glob("*.partial")) == []
    assert b"billing" not in data and "is intact" in run(node, "backup", "verify", saved.file)
    before = run(node, "definitions", "export")
    assert "the passphrase is wrong" in run(
        node, "backup", "restore", saved.file, passphrase="another passphrase", code=1
    )
    flipped = data[:-30] + bytes([data[-30] ^ 1]) + data[-29:]
    for content, error in [(data[:-21], "truncated"), (flipped, "damaged"), (b"{}", "not a Tertulia backup")]:
        file.write_bytes(content)
        assert error in run(node, "backup", "restore", file, code=1)
    os.mkfifo(sandbox.directory / "pipe")
    assert "needs a regular file" in run(node, "backup", "restore", "pipe", code=1)
    assert "for a passphrase" in run(node, "backup", "restore", saved.file, passphrase="", code=1)
    assert run(node, "definitions", "export") == before


def test_body_limit_applies_to_users_but_not_to_a_restore(sandbox, saved):
    node = sandbox.node(HTTP__MAX_BODY_BYTES=1024).start()
    node.register("alice")
    run(node, "backup", "restore", saved.file)
    check_messages(api(node), saved)
    node.register("mallory").expect(413, "POST", "/v1/backup/imports", {"name": "x" * 1024})


@pytest.mark.gate
def test_import_is_parsed_only_for_an_administrator(sandbox):
    node = sandbox.node().start()
    admin = node.register("alice")
    user = node.register("mallory")

    for path in ["/v1/definitions/imports", "/v1/backup/imports"]:
        admin.expect(422, "POST", path, {"unknown": 1})
        user.expect(403, "POST", path, {"unknown": 1})


@pytest.mark.gate
def test_long_cron_expression_is_restored_but_not_imported(sandbox):
    admin = sandbox.node().start().register("alice")
    admin.expect(201, "PUT", "/v1/queues/q", {})
    cron = "0," * 200 + "0 * * * *"
    definitions = {"schedules": [{"name": "s", "queue": "q", "cron": cron, "message": {"body": "x"}}]}

    response = admin.request("POST", "/v1/definitions/imports", {"definitions": definitions})
    assert response.status == 422 and "at most 256 characters" in response.text

    admin.expect(204, "POST", "/v1/definitions/imports", {"definitions": definitions, "restore": True})
    assert cron in admin.request("GET", "/v1/queues/q/schedules/s").text


def test_backup_replaces_only_backups(node, client, tmp_path):
    call, file, link = api(node), tmp_path / "backup", tmp_path / "link"
    file.write_text("previous")
    link.symlink_to(file)
    (tmp_path / "null").symlink_to("/dev/null")
    for path, error in [
        (file, "not a Tertulia backup"),
        (tmp_path / "null", "not a regular file"),
        ("-", "standard output"),
    ]:
        assert error in run(node, "backup", "create", path, code=1)
    assert file.read_text() == "previous"
    file.write_text("")
    run(node, "backup", "create", link)
    previous = file.read_bytes()
    call("PUT", "queues/q", {})

    def hook(path, body, forward):
        return types.SimpleNamespace(status=400, body=b"") if body.get("name") == "q" else forward()

    assert "cannot read q" in run(node, "backup", "create", link, url=Interceptor(node, hook).url, code=1)
    scoped = call("POST", "api-keys", {"name": "scoped", "scopes": ["manage", "browse", "receive"]})["secret"]
    assert "forbidden" in run(node, "backup", "create", file, token=scoped, code=1)
    assert "too short" in run(node, "backup", "create", file, passphrase="short", code=1)
    assert link.is_symlink() and file.read_bytes() == previous != b"" and list(tmp_path.glob("*.partial")) == []


def test_users_cannot_prevent_a_backup(sandbox, node, client, tmp_path):
    node.register("bob")
    alice, bob, file = api(node), api(node, "bob"), tmp_path / "backup"
    for name in ("dead", "work", "taken", "tertulia-restore-0123456789abcdef"):
        bob("PUT", f"queues/{name}", {})
    bob("PUT", "queues/old", {"dead_letter_queue": "dead"})
    # This makes the backup read `work` after `other`, which it later gets as its dead-letter queue.
    bob("PUT", "queues/other", {"dead_letter_queue": "dead"})
    bob("PATCH", "queues/old", {"dead_letter_queue": "work"})
    send(bob, "queues/other", numbered("early", 1))
    fail(bob, "queues/other", 1, outcome="poison")
    wait_for_value("the dead letter", lambda: bodies(bob, "queues/other"), [])
    send(bob, "queues/other", numbered("plain", 1))
    send(bob, "queues/work", numbered("late", 1))
    reads = collections.Counter()

    def hook(path, body, forward):
        name = body.get("name")
        reads[name] += 1
        if (name, reads[name]) == ("work", 1):
            bob("PATCH", "queues/work", {"dead_letter_queue": "other"})
            fail(bob, "queues/work", 1, outcome="poison")
            wait_for_value("the dead letter", lambda: bodies(bob, "queues/work"), [])
        elif (name, reads[name]) == ("taken", 1):
            bob("DELETE", "queues/taken")
            alice("PUT", "queues/taken", {})
            send(alice, "queues/taken", numbered("private", 1))
        elif (name, reads[name]) == ("old", 3):
            bob("PATCH", "queues/old", {"dead_letter_queue": "dead"})
        elif path == "/v1/cluster":
            return types.SimpleNamespace(status=200, body=forward().body.replace(b'"corrupt":false', b'"corrupt":true'))
        return forward()

    output = run(node, "backup", "create", file, "--output", "json", url=Interceptor(node, hook).url)
    corrupt, rerouted, replaced = json.loads(output.splitlines()[-1])["warnings"]
    assert "reports corrupt data" in corrupt and f"warning: {corrupt}" in output
    assert rerouted.startswith("queue old of bob got another dead-letter queue")
    assert replaced.startswith("queue taken of bob was replaced")

    target = sandbox.node().start()
    target.register("alice")
    run(target, "backup", "restore", file)
    restored = [bodies(api(target), f"queues/{name}") for name in ("dead", "other", "taken")]
    assert restored == [["early0"], ["late0", "plain0"], []]


def test_import_rejects_what_the_api_rejects(node, client, tmp_path):
    call, file = api(node), tmp_path / "definitions.json"
    call("PUT", "queues/q", {})
    webhook = {"url": "https://example.invalid/", "secret": "whsec_" + "A" * 32}

    def import_(definitions, *flags, code=0):
        file.write_text(json.dumps({"version": 1} | definitions))
        return run(node, "definitions", "import", file, *flags, code=code)

    def queue(**fields):
        return {"queues": [{"name": "q"} | fields]}

    def schedule(message, **fields):
        return {
            "schedules": [
                {"queue": "q", "name": "s", "cron": "0 0 29 2 *", "message": {"body": "x"} | message} | fields
            ]
        }

    for definitions, error in [
        (queue(webhook=webhook | {"url": "nonsense"}), "webhook.url"),
        (queue(webhook=webhook | {"authorization": "a\nb"}), "webhook.authorization"),
        (queue(tags={"": ""}), "tags: "),
        (queue(grants={"alice": ["sned"]}), "grants.alice: "),
        (queue(settings={"lease_second": 1}), "is unknown"),
        (queue(settings={"lease_seconds": "1"}), "has an invalid value"),
        (schedule({"attributes": {str(number): "" for number in range(200)}}), "message.attributes"),
        (schedule({"content_type": "a\r\nb: c"}), "message.content_type"),
        (schedule({"dedup_id": "d"}), "message.dedup_id"),
        (schedule({}, topic="t"), "not both"),
        ({"users": [{"name": "carol", "password_hash": "plain"}]}, "not a usable scrypt hash"),
        (
            {"users": [{"name": "carol", "password_hash": f"$scrypt$ln=40,r=8,p=3${'A' * 22}${'A' * 43}"}]},
            "not a usable scrypt hash",
        ),
        ({"users": [{"name": "alice", "admin": False}]}, "cannot demote or disable"),
        (
            {"users": [{"name": "alice", "disabled": True}, {"name": "carol", "admin": True}]},
            "cannot demote or disable",
        ),
        ({"version": 2}, "upgrade"),
    ]:
        assert error in import_(definitions, "--dry-run", code=1)
    message = {
        "order": [1, 0],
        "sender": "alice",
        "sent_at_ms": 1,
        "content": {"body": "x", "content_type": "a\r\nb: c"},
    }
    request = {"kind": "queue", "name": "q", "restore_id": "r", "first_index": 0, "messages": [message]}
    response = node.client("alice").request("POST", "/v1/backup/imports", request)
    assert response.status == 422 and "messages[0].content.content_type" in response.text

    valid = queue(webhook=webhook) | schedule({"group_id": "g"})
    import_(valid)
    assert import_(valid).startswith("0 changed")
    exported = json.loads(run(node, "definitions", "export", "--with-credentials"))["queues"][0]["webhook"]
    assert exported == webhook | {"max_in_flight": 10, "timeout_seconds": 30, "creator": "alice"}

    for fields, changed, has_authorization in [
        ({"authorization": "Bearer gateway", "ack_on_202": True}, 1, True),
        ({}, 1, True),
        ({}, 0, True),
        ({"authorization": ""}, 1, None),
        ({"authorization": ""}, 0, None),
        ({"authorization": "Bearer gateway"}, 1, True),
        ({"url": "https://other.invalid/"}, 1, None),
    ]:
        output = import_(queue(webhook=webhook | fields))
        assert f"{changed} changed" in output and "gateway" not in output
        view = call("GET", "queues/q/push")
        assert (view.get("has_authorization"), view["config"].get("ack_on_202")) == (
            has_authorization,
            fields.get("ack_on_202"),
        )


@pytest.mark.gate
def test_definitions_are_validated_compared_and_merged(node, client, saved, tmp_path):
    call, file = api(node), tmp_path / "definitions.json"

    def import_(definitions, *flags, code=0):
        file.write_text(json.dumps({"version": 1} | definitions))
        return run(node, "definitions", "import", file, *flags, code=code)

    queues = [{"name": f"q{number:03}"} for number in range(210)]
    document = saved.definitions | {"queues": saved.definitions["queues"] + queues}
    assert "create subscription news/sports\n" in import_(document, "--dry-run")
    invalid = import_(
        document | {"topics": [{"name": "news", "owner": "mallory"}, {"name": "t", "settings": {"replicas": 0}}]},
        code=1,
    )
    assert "topic `news`: user `mallory` does not exist" in invalid and "topic `t`: replicas: must be" in invalid
    assert call("GET", "queues")["items"] == []

    import_(document)
    assert import_(document).startswith("0 changed")
    exported = run(node, "definitions", "export")
    assert len(json.loads(exported)["queues"]) == len(document["queues"])
    assert not any(it in exported for it in ("scrypt", "whsec_", "signing_secret", saved.endpoint.url()))

    change = {
        "users": [{"name": "bob", "disabled": True}, {"name": "carol"}],
        "queues": [{"name": "orders", "settings": {"lease_seconds": 5}, "grants": {"carol": ["browse"]}}],
    }
    assert import_(change).splitlines() == [
        "update user bob",
        "  disabled: false -> true",
        "create user carol",
        "update queue orders",
        '  grants.carol: null -> ["browse"]',
        "  settings.lease_seconds: 3600 -> 5",
        "3 changed, 0 unchanged",
    ]
    assert [it["username"] for it in call("GET", "queues/orders/grants")["items"]] == ["bob", "carol"]
    for user, password in [("bob", PASSWORD), ("carol", "!")]:
        assert Client(node.port, node.ca_file, basic_auth(user, password)).request("GET", "/v1/users/me").status == 401
    assert "cannot be changed" in import_({"queues": [{"name": "orders", "settings": {"ordering": "fair"}}]}, code=1)
