"""Scenes of tests/console.py: queues, messages, dead letters and topics."""

import base64
import json
import re
import time

from console_kit import COUNTS, HOSTILE, expect, until, want

ORDER = '{"order":9007199254740993,"items":["two coffees","one tea"],"paid":true,"note":{}}'


def make_a_queue(ui, api):
    ui.go("queues", "Queues")
    ui.open("New queue", {"Name": "orders"})
    ui.dialog.get_by_text("Settings", exact=True).click()
    ui.fill({"Lease (seconds)": 99_999})
    ui.refused("Create", "A value is not allowed.")
    ui.audit("queue-new")
    ui.fill({"Lease (seconds)": 45})
    ui.does("Create", "orders is ready")
    ui.at("orders")
    ui.audit("queue-empty")
    for tab, text in (("Messages", "No messages"), ("Consumers", "Nobody holds"), ("Dead letters", "No dead letters"),
                      ("Access", "Not shared")):
        ui.tab(tab)
        ui.sees(text)
        ui.audit(f"queue-{tab.split()[0].lower()}-empty")

    ui.tab("Settings")
    ui.sees("45\u00a0s")
    ui.open("Change settings", {"Failures until dead": 3})
    api("PATCH", "queues/orders", {"delay_seconds": 0, "max_in_flight": 500})
    ui.refused("Save", "Somebody has changed this meanwhile.")
    ui.leave("Cancel")
    ui.sees("500")
    ui.open("Change settings", {"Failures until dead": 3, "Largest message (bytes)": 2000})
    ui.does("Save", "Saved.")
    config = api("GET", "queues/orders")["config"]
    want((config["max_failures"], config["lease_seconds"], config["max_in_flight"]) == (3, 45, 500), f"{config}")
    ui.audit("queue-settings")

    ui.go("queues", "Queues")
    ui.open("New queue", {"Name": "orders"})
    ui.dialog.get_by_text("Settings", exact=True).click()
    ui.fill({"Lease (seconds)": 46})
    ui.refused("Create", "It exists already")
    ui.page.keyboard.press("Escape")
    expect(ui.button("New queue")).to_be_focused()
    ui.go("queues/nowhere", "nowhere")
    ui.refusal("There is no such queue.")


def send(ui, api):
    ui.go("queues/orders/messages", "orders")
    ui.open("Send message", {"Body": "x" * 3000})
    ui.refused("Send", "This is too large.")
    ui.dialog.get_by_label("Format").select_option("json")
    ui.refused("Send", "not valid JSON")
    ui.dialog.get_by_text("More options").click()
    ui.fill({"Body": ORDER, "Attributes": "no pair"})
    ui.refused("Send", "one name=value")
    ui.fill({"Attributes": f"shop=north\nnote={HOSTILE}"})
    # A refresh leaves the dialog, what is typed and the focus alone.
    api.send("queues/orders", [HOSTILE], content_type="text/html")
    with ui.page.expect_response(re.compile("/v1/queues/orders$")):
        pass
    expect(ui.dialog.get_by_label("Attributes")).to_be_focused()
    ui.audit("send")
    ui.does("Send", "The message is stored.")
    ui.open("Send message", {"Body": base64.b64encode(bytes(range(70))).decode()})
    ui.dialog.get_by_label("Format").select_option("base64")
    ui.does("Send", "The message is stored.")
    ui.open("Send message", {"Body": "later"})
    ui.dialog.get_by_text("More options").click()
    ui.fill({"Delay (seconds)": 3600})
    ui.does("Send", "The message is stored.")
    api.holds("queues/orders", ready=3, delayed=1)
    ui.press("Refresh")
    ui.lists(rows=4)
    ui.audit("queue-messages")


def look(ui, api):
    ui.open(ORDER)
    ui.sees('"order": 9007199254740993', f"note={HOSTILE}", "no consumer is asking", "waits for a receive")
    ui.audit("message-json")
    ui.leave()
    ui.open(HOSTILE)
    expect(ui.dialog.locator("pre")).to_have_text(HOSTILE)
    ui.audit("message-hostile")
    COUNTS["hostile texts"] += 2
    ui.leave()
    ui.open(ui.main.get_by_role("button", name="application/octet-stream"))
    ui.sees("00 01 02 03")
    with ui.page.expect_download() as saved:
        ui.press("Download")
    want(saved.value.path().read_bytes() == bytes(range(70)), "the download differs from the body")
    ui.audit("message-bytes")
    ui.open("Delete")
    ui.does("Delete", "1 message is deleted.")
    ui.press("Delayed")
    ui.lists(rows=1)
    ui.open("later")
    ui.sees("It is delayed")
    ui.open("Reschedule")
    ui.does("Reschedule", "The message is due")
    api.holds("queues/orders", ready=3, delayed=0, leased=0)
    ui.press("All")
    ui.lists(rows=3)


def consumers(ui, api):
    first, _ = api.lease("queues/orders", 2)
    api.holds("queues/orders", leased=2)
    ui.tab("Consumers")
    ui.lists("alice (2)")
    ui.audit("queue-consumers")
    ui.open(f"End lease: {first['id']}")
    api("POST", f"queues/orders/leases/{first['receipt']}/releases", {})
    ui.refused("End lease", "The lease has ended already.")
    ui.audit("end-lease")
    ui.leave("Cancel")
    ui.press("Refresh")
    ui.lists(rows=1)
    ui.open(ui.main.locator("button.preview"))
    ui.sees("alice has it")
    ui.open("End lease", {"Reason": "it hung"})
    ui.tick("It becomes a dead letter")
    ui.does("End lease", "The lease has ended.")
    api.holds("queues/orders", ready=2, leased=0, dead=1)


def transfers(ui, name, said):
    """Confirms the open dialog of a redrive or move, and waits for its end."""
    until(name, lambda: ui.press(name) or ui.ends_with(ui.button("Done")))
    ui.sees(said)
    ui.leave("Done")
    COUNTS["actions"] += 1


def move_and_delete(ui, api):
    api("PUT", "queues/spare", {})
    api.send("queues/spare", [f"spare {n}" for n in range(120)])
    api.holds("queues/spare", ready=120)
    ui.go("queues/spare/messages", "spare")
    ui.press("Next")
    ui.sees("spare 50")
    ui.press("Previous")
    ui.choose("spare 7")
    ui.choose("spare 8")
    ui.open("Move 2 selected", {"To the queue": "nowhere"})
    ui.refused("Move", "another queue of the same owner")
    ui.fill({"To the queue": "orders"})
    transfers(ui, "Move", "2 messages are moved.")
    api.holds("queues/orders", ready=4)
    expect(ui.button("spare 7")).to_have_count(0)
    ui.choose("spare 9")
    ui.open("Delete 1 selected")
    ui.does("Delete", "1 message is deleted.")
    api("PUT", "queues/bin", {})
    ui.open("Move all", {"To the queue": "bin"})
    transfers(ui, "Move", "117 messages are moved.")
    api.holds("queues/bin", ready=117)

    ui.go("queues/bin/settings", "bin")
    ui.open("Delete queue")
    ui.refused("Delete", "It still has messages.")
    ui.audit("queue-delete")
    ui.leave("Cancel")
    ui.open("Purge")
    ui.leave("Cancel")
    api.holds("queues/bin", ready=117)
    ui.open("Purge")
    ui.does("Purge", "messages are deleted.")
    api.holds("queues/bin", ready=0)
    api.send("queues/bin", ["the last"])
    ui.open("Delete queue")
    ui.tick("Take no new ones")
    ui.does("Delete", "bin goes once it is empty.")
    ui.at("Queues")
    ui.go("queues/bin", "bin")
    ui.sees("takes no new messages")
    ui.open("Send message")
    ui.refused("Send", "is being deleted")
    ui.leave("Cancel")
    ui.go("queues/spare/settings", "spare")
    ui.open("Delete queue")
    ui.tick("Delete them too")
    ui.does("Delete", "spare is deleted.")
    until("the queue is gone", lambda: api.status("queues/spare") == 404)


def pause(ui, api):
    """From "something is stuck" to "it flows again", with no reload."""
    ui.go("queues/orders", "orders")
    ui.does("Pause", "orders is paused.")
    ui.go("", "Overview")
    ui.main.get_by_role("link", name="Open: “orders” is paused").click()
    ui.sees("Delivery is paused")
    ui.audit("queue-summary")
    ui.does("Resume", "orders delivers again.")
    want(not api("GET", "queues/orders")["config"]["paused"], "it is still paused")


def dead_letters(ui, api):
    api("PUT", "queues/failed", {})
    api("PUT", "queues/invoices", {"dead_letter": "failed", "max_failures": 1})
    api.send("queues/invoices", [json.dumps({"invoice": 4100 + n, "customer": f"c-{n * 37}"}) for n in range(70)])
    api.kill("queues/invoices", 60, "tax service: connection refused", "failed")
    api.kill("queues/invoices", 7, "no such customer")
    api.kill("queues/invoices", 3, HOSTILE)
    api.holds("queues/failed", ready=70)
    ui.go("dead", "Dead letters")
    expect(ui.row("failed")).to_contain_text("70")
    ui.audit("dead")
    ui.go("", "Overview")
    ui.sees("“failed” has 70 dead letters")
    ui.audit("overview")
    ui.main.get_by_role("link", name="Review: “failed”").click()
    ui.lists("70 dead letters · 3 reasons")
    expect(ui.main.get_by_role("heading", level=2)).to_have_text(
        ["tax service: connection refused", "no such customer", HOSTILE])
    COUNTS["hostile texts"] += 1
    ui.audit("queue-dead")

    body = ui.rows().nth(2).locator("button.preview").inner_text()
    ui.rows().nth(2).get_by_role("checkbox").check()
    ui.open("Redrive 1 selected")
    transfers(ui, "Redrive", "1 message is back.")
    want(api.lease("queues/invoices", 1, auto_ack=True)[0]["body"] == body, "another letter is back")
    ui.open("Redrive these 7: no such customer")
    transfers(ui, "Redrive", "7 messages are back.")
    api.lease("queues/invoices", 7, auto_ack=True)
    ui.lists("62 dead letters · 2 reasons")

    ui.open("Redrive all", {"Messages per second": 1})
    began = time.monotonic()
    ui.press("Redrive")
    ui.sees(re.compile(r"([2-9]|\d\d) of 62"))
    ui.picture("redrive-1280")
    ui.press("Stop")
    ui.sees("are left.")
    paced, seconds = int(re.search(r"(\d+) messages are back", ui.dialog.inner_text())[1]), time.monotonic() - began
    want(paced <= 1 + seconds, f"{paced} letters are back after {seconds:.1f} s")
    ui.audit("redrive-stopped")
    ui.leave("Done")
    api.holds("queues/invoices", ready=paced)
    ui.open("Redrive all")
    transfers(ui, "Redrive", f"{62 - paced} messages are back.")
    api.holds("queues/invoices", ready=62)
    ui.lists("No dead letters")
    # The button that had the focus is gone.
    expect(ui.main).to_be_focused()


def dead_in_place(ui, api):
    """More letters than are grouped, and letters without a way back."""
    api("PUT", "queues/mail", {})
    api.send("queues/mail", [f"mail {n}" for n in range(1010)])
    for count in (1000, 10):
        api.kill("queues/mail", count, "mailbox is full")
    api.holds("queues/mail", dead=1010)
    ui.go("queues/mail/dead", "mail")
    ui.lists("Only the oldest 1,000 are grouped")
    ui.press("Show more: mailbox is full")
    expect(ui.rows()).to_have_count(55)
    ui.open("mail 0")
    ui.sees("Called poison by a consumer. It stays")
    ui.press("Redrive")
    ui.sees("Redrive this dead letter?")
    transfers(ui, "Redrive", "1 message is back.")
    ui.open("Redrive all")
    transfers(ui, "Redrive", "1,009 messages are back.")
    api.holds("queues/mail", ready=1010, dead=0)

    api("PUT", "queues/gone", {"dead_letter": "failed"})
    api.send("queues/gone", ["an orphan"])
    api.kill("queues/gone", 1, "no way back")
    api.holds("queues/failed", ready=1)
    api("DELETE", "queues/gone?messages=discard")
    ui.go("queues/failed/dead", "failed")
    ui.open("Redrive all")
    transfers(ui, "Redrive", "Skipped: 1.")


def topics(ui, api):
    ui.go("topics", "Topics")
    ui.open("New topic", {"Name": "news"})
    ui.does("Create", "news is ready")
    ui.sees("No subscriptions")
    ui.audit("topic-empty")
    ui.open("Publish message", {"Body": "for nobody"})
    ui.does("Publish", "No subscription wants this message")
    ui.open("New subscription", {"Name": "sports", "Pattern of routing keys": "sports.#"})
    ui.audit("subscription-new")
    ui.does("Create", "sports is ready")
    ui.open("New subscription", {"Name": "north", "Required attributes": "shop=north", "Delivers to": "nowhere"})
    ui.refused("Create", "There is no such queue.")
    ui.fill({"Delivers to": "orders"})
    ui.does("Create", "north is ready")
    ui.open("Publish message", {"Body": "goal", "Routing key": "sports.football"})
    ui.does("Publish", "Published to 1 subscription.")
    expect(ui.row("sports.#").get_by_role("cell").nth(3)).to_have_text("1")
    ui.audit("topic")

    ui.tab("Try a filter")
    ui.fill({"Routing key": "sports.tennis", "Attributes": "shop=north", "Pattern of routing keys": "*.tennis"})
    ui.press("Try")
    ui.sees("The new filter matches", "2 subscriptions would get it")
    ui.audit("topic-trial")
    ui.fill({"Routing key": "weather", "Attributes": ""})
    ui.press("Try")
    ui.sees("does not match", "No subscription that you may see")
    COUNTS["actions"] += 2
    ui.fill({"Pattern of routing keys": "a..b"})
    ui.refused("Try", "A value is not allowed.")
    ui.tab("Settings")
    ui.open("Change settings", {"Retention (seconds)": 86_400})
    ui.does("Save", "Saved.")
    want(api("GET", "topics/news")["config"]["retention_seconds"] == 86_400, "the retention is as before")
    ui.audit("topic-settings")
    ui.go("topics", "Topics")
    ui.sees("news")
    ui.audit("topics")


def subscriptions(ui, api):
    sports = "topics/news/subscriptions/sports"
    api.kill(sports, 1, "offside")
    api.holds(sports, dead=1)
    ui.go("dead", "Dead letters")
    ui.follow("news/sports")
    ui.lists("offside")
    ui.open("Redrive all")
    transfers(ui, "Redrive", "1 message is back.")
    api.holds(sports, ready=1)
    ui.tab("Summary")
    ui.sees("sports.#")
    ui.audit("subscription")
    ui.tab("Messages")
    ui.open("goal")
    ui.sees("sports.football")
    ui.leave()
    ui.tab("Settings")
    ui.open("Change settings", {"Queue for dead letters": "failed"})
    ui.does("Save", "Saved.")
    api.kill(sports, 1, "a foul")
    api.holds("queues/failed", ready=2)
    ui.tab("Dead letters")
    ui.lists("They are collected in failed")
    ui.follow("They are collected in failed")
    ui.lists("a foul")
    expect(ui.main.locator("a[href='#/topics/news/subscriptions/sports']")).to_be_visible()
    ui.open("Redrive this one: a foul")
    transfers(ui, "Redrive", "1 message is back.")
    api.holds(sports, ready=1)
    ui.go("topics/news/subscriptions/sports/settings", "sports")
    ui.open("Purge")
    ui.does("Purge", "deleted.")
    api.holds(sports, ready=0)
    ui.open("Delete subscription")
    ui.does("Delete", "sports is deleted.")
    ui.at("news")
    ui.go("topics/news/subscriptions/sports", "sports")
    ui.refusal("There is no such subscription.")

    api("PUT", "topics/old", {})
    api("PUT", "topics/old/subscriptions/all", {})
    api.send("topics/old", ["kept"])
    ui.go("topics/old/settings", "old")
    ui.open("Delete topic")
    ui.refused("Delete", "It still has messages.")
    ui.tick("Also if it still has messages")
    ui.does("Delete", "old is deleted.")
    ui.at("Topics")
    ui.go("topics/old", "old")
    ui.refusal("There is no such topic.")


def long_names(ui, api):
    name = "w" * 128
    api("PUT", f"queues/{name}", {})
    api.send(f"queues/{name}", ["x" * 200_000, ""])
    api.holds(f"queues/{name}", ready=2)
    ui.go("queues", "Queues")
    ui.sees(name)
    ui.audit("queues")
    ui.follow(name)
    ui.tab("Messages")
    ui.lists("(empty)", rows=2)
    ui.audit("long-name")
    ui.open("x" * 200)
    ui.sees("Only the start is shown.")
    ui.leave()
    api.send(f"queues/{name}", ["[" * 40_000 + "]" * 40_000, "invoice\u202efdp.exe"])
    ui.lists("invoice\\u202efdp.exe")
    ui.open("[" * 200)
    ui.sees("Only the start is shown.")
    ui.leave()
    COUNTS["hostile texts"] += 2


SCENES = [
    make_a_queue, send, look, consumers, move_and_delete, pause, dead_letters, dead_in_place, topics, subscriptions,
    long_names,
]
