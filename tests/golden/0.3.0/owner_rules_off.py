#!/usr/bin/env python3
"""Shows how owner_rules_off.backup and owner_rules_off.json were made. It was run once, with the binary of 0.3.0.

They are the backup and the definitions of a cluster that only logged violations of the owner rules. The backup has no
messages, because they would expire. test_owners.py reads both.
"""

import sys
from pathlib import Path

DIRECTORY = Path(__file__).resolve().parent
sys.path.insert(0, str(DIRECTORY.parents[1]))
from harness import Sandbox  # noqa: E402
from harness.golden import api, run  # noqa: E402


def break_the_rules(admin, shop, mallory):
    # These names conflict with the reservation, and their owner may no longer create any.
    for path, permissions in {"queues/shop.pay": ["send", "receive", "manage"], "topics/shop.pay": ["subscribe"]}.items():
        mallory("PUT", path, {})
        mallory("PUT", f"{path}/grants/shop", {"permissions": permissions})
    mallory("PUT", "queues/inbox", {})
    mallory("PUT", "queues/inbox/grants/shop", {"permissions": ["send"]})
    admin("PUT", "reservations/shop.*", {"owner": "shop"})
    admin("PATCH", "users/mallory", {"can_create": False})
    mallory("PATCH", "queues/inbox", {"dead_letter_queue": "shop.pay"})

    # A link without `manage`.
    shop("PUT", "topics/shop.events", {})
    shop("PUT", "topics/shop.events/subscriptions/inbox", {"deliver_to": "inbox"})

    # Work that uses the conflicting names.
    shop("PUT", "topics/shop.events/subscriptions/pay", {"deliver_to": "shop.pay"})
    shop("PUT", "topics/shop.pay/subscriptions/audit", {})
    shop("PUT", "queues/shop.pay/schedules/yearly", {"cron": "@yearly", "message": {"body": "tick"}})
    webhook = {"url": "https://example.invalid/", "secret": "whsec_" + "A" * 32, "creator": "shop"}
    subscription = {"topic": "shop.pay", "name": "pushed", "owner": "shop", "webhook": webhook}
    admin("POST", "definitions/imports", {"definitions": {"subscriptions": [subscription]}})


with Sandbox(Path(sys.argv[1]), range(6_100, 7_000)) as sandbox:
    node = sandbox.node().start()
    for name in "admin", "shop", "mallory":
        node.register(name)
    token = node.tokens["admin"]

    run(node, token, "cluster", "owner-rules", "--enforce=false")
    break_the_rules(*(api(node, it) for it in node.tokens.values()))

    run(node, token, "backup", "create", DIRECTORY / "owner_rules_off.backup")
    (DIRECTORY / "owner_rules_off.json").write_text(run(node, token, "definitions", "export", "--with-credentials"))
