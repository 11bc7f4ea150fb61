"""Queues, messages, dead letters and topics."""

import base64
import json
import re
import time

from playwright.sync_api import expect

from .helpers import INVALID, XSS_PAYLOAD, until

ORDER = '{"order":9007199254740993,"items":["two coffees","one tea"],"paid":true,"note":{}}'


def test_create_a_queue(ui, api):
    ui.go("queues", "Queues")
    ui.open_dialog("New queue", {"Name": "orders"})
    ui.dialog.get_by_text("Settings", exact=True).click()
    ui.fill({"Lease duration (seconds)": 99_999})
    ui.submit_expecting_error("Create", INVALID)
    ui.audit("queue-new")
    ui.fill({"Lease duration (seconds)": 45})
    ui.submit("Create", "Created orders.")
    ui.expect_title("orders")
    ui.audit("queue-empty")
    for tab, text in (("Messages", "No messages"), ("Consumers", "No leased messages"),
                      ("Dead letters", "No dead letters"), ("Access", "Not shared")):
        ui.tab(tab)
        ui.expect_text(text)
        ui.audit(f"queue-{tab.split()[0].lower()}-empty")

    ui.tab("Settings")
    ui.expect_text("45\u00a0s")
    ui.open_dialog("Edit settings", {"Max failures": 3})
    api("PATCH", "queues/orders", {"delay_seconds": 0, "max_in_flight": 500})
    ui.submit_expecting_error("Save", "This resource changed while you were editing it.")
    ui.close_dialog("Cancel")
    ui.expect_text("500")
    ui.open_dialog("Edit settings", {"Max failures": 3, "Max message size (bytes)": 2000})
    ui.submit("Save", "Saved.")
    config = api("GET", "queues/orders")["config"]
    assert (config["max_failures"], config["lease_seconds"], config["max_in_flight"]) == (3, 45, 500), f"{config}"
    ui.audit("queue-settings")

    ui.go("queues", "Queues")
    ui.open_dialog("New queue", {"Name": "orders"})
    ui.dialog.get_by_text("Settings", exact=True).click()
    ui.fill({"Lease duration (seconds)": 46})
    ui.submit_expecting_error("Create", "already exists with different settings")
    ui.page.keyboard.press("Escape")
    expect(ui.button("New queue")).to_be_focused()
    ui.go("queues/nowhere", "nowhere")
    ui.expect_error("Queue not found.")


def test_send_messages(ui, api):
    ui.go("queues/orders/messages", "orders")
    ui.open_dialog("Send message", {"Body": "x" * 3000})
    ui.submit_expecting_error("Send", "The request or message is too large.")
    ui.dialog.get_by_label("Format").select_option("json")
    ui.submit_expecting_error("Send", "not valid JSON")
    ui.dialog.get_by_text("More options").click()
    ui.fill({"Body": ORDER, "Attributes": "no pair"})
    ui.submit_expecting_error("Send", "one name=value")
    ui.fill({"Attributes": f"shop=north\nnote={XSS_PAYLOAD}"})
    # A background refresh must not affect the dialog, its input or the focus.
    api.send("queues/orders", [XSS_PAYLOAD], content_type="text/html")
    with ui.page.expect_response(re.compile("/v1/queues/orders$")):
        pass
    expect(ui.dialog.get_by_label("Attributes")).to_be_focused()
    ui.audit("send")
    ui.submit("Send", "Message sent.")
    ui.open_dialog("Send message", {"Body": base64.b64encode(bytes(range(70))).decode()})
    ui.dialog.get_by_label("Format").select_option("base64")
    ui.submit("Send", "Message sent.")
    ui.open_dialog("Send message", {"Body": "later"})
    ui.dialog.get_by_text("More options").click()
    ui.fill({"Delay (seconds)": 3600})
    ui.submit("Send", "Message sent.")
    api.wait_for_stats("queues/orders", ready=3, delayed=1)
    ui.press("Refresh")
    ui.expect_list(rows=4)
    ui.audit("queue-messages")


def test_inspect_messages(ui, api):
    explanation = api("GET", "queues/orders/messages?state=ready")["items"][0]["explanation"]
    ui.open_dialog(ORDER)
    ui.expect_text('"order": 9007199254740993', f"note={XSS_PAYLOAD}", "no active consumers", explanation)
    ui.audit("message-json")
    ui.close_dialog()
    ui.open_dialog(XSS_PAYLOAD)
    expect(ui.dialog.locator("pre")).to_have_text(XSS_PAYLOAD)
    ui.audit("message-xss")
    ui.close_dialog()
    ui.open_dialog(ui.main.get_by_role("button", name="application/octet-stream"))
    ui.expect_text("00 01 02 03")
    with ui.page.expect_download() as saved:
        ui.press("Download")
    assert saved.value.path().read_bytes() == bytes(range(70)), "the download differs from the body"
    ui.audit("message-bytes")
    ui.open_dialog("Delete")
    ui.submit("Delete", "1 message deleted.")
    ui.press("Delayed")
    ui.expect_list(rows=1)
    ui.open_dialog("later")
    ui.expect_text("The message is delayed")
    ui.open_dialog("Reschedule")
    ui.submit("Reschedule", "Message rescheduled")
    api.wait_for_stats("queues/orders", ready=3, delayed=0, leased=0)
    ui.press("All")
    ui.expect_list(rows=3)


def test_consumers(ui, api):
    first, _ = api.lease("queues/orders", 2)
    api.wait_for_stats("queues/orders", leased=2)
    ui.tab("Consumers")
    ui.expect_list("alice (2)")
    ui.audit("queue-consumers")
    ui.open_dialog(f"Force release: {first['id']}")
    api("POST", f"queues/orders/leases/{first['receipt']}/releases", {})
    ui.submit_expecting_error("Force release", "The message is no longer leased.")
    ui.audit("force-release")
    ui.close_dialog("Cancel")
    ui.press("Refresh")
    ui.expect_list(rows=1)
    ui.open_dialog(ui.main.locator("button.preview"))
    ui.expect_text("Leased by alice")
    ui.open_dialog("Force release", {"Reason": "it hung"})
    ui.check("Dead-letter the message")
    ui.submit("Force release", "Message released.")
    api.wait_for_stats("queues/orders", ready=2, leased=0, dead=1)


def run_transfer(ui, name, message):
    """Confirms the open redrive or move dialog and waits for the transfer to finish."""
    until(name, lambda: ui.press(name) or ui.wait_for_result(ui.button("Done")))
    ui.expect_text(message)
    ui.close_dialog("Done")


def test_move_and_delete(ui, api):
    api("PUT", "queues/spare", {})
    api.send("queues/spare", [f"spare {n}" for n in range(120)])
    api.wait_for_stats("queues/spare", ready=120)
    ui.go("queues/spare/messages", "spare")
    ui.press("Next")
    ui.expect_text("spare 50")
    ui.press("Previous")
    ui.select_message("spare 7")
    ui.select_message("spare 8")
    ui.open_dialog("Move 2 selected", {"Destination queue": "nowhere"})
    ui.submit_expecting_error("Move", INVALID)
    ui.fill({"Destination queue": "orders"})
    run_transfer(ui, "Move", "2 messages moved.")
    api.wait_for_stats("queues/orders", ready=4)
    expect(ui.button("spare 7")).to_have_count(0)
    ui.select_message("spare 9")
    ui.open_dialog("Delete 1 selected")
    ui.submit("Delete", "1 message deleted.")
    api("PUT", "queues/bin", {})
    ui.open_dialog("Move all", {"Destination queue": "bin"})
    run_transfer(ui, "Move", "117 messages moved.")
    api.wait_for_stats("queues/bin", ready=117)

    ui.go("queues/bin/settings", "bin")
    ui.open_dialog("Delete queue")
    ui.submit_expecting_error("Delete", "still contains messages")
    ui.audit("queue-delete")
    ui.close_dialog("Cancel")
    ui.open_dialog("Purge")
    ui.close_dialog("Cancel")
    api.wait_for_stats("queues/bin", ready=117)
    ui.open_dialog("Purge")
    ui.submit("Purge", "messages deleted.")
    api.wait_for_stats("queues/bin", ready=0)
    api.send("queues/bin", ["the last"])
    ui.open_dialog("Delete queue")
    ui.check("Stop accepting messages")
    ui.submit("Delete", "bin will be deleted once it is empty.")
    ui.expect_title("Queues")
    ui.go("queues/bin", "bin")
    ui.expect_text("no longer accepts messages")
    ui.open_dialog("Send message")
    ui.submit_expecting_error("Send", "is being deleted")
    ui.close_dialog("Cancel")
    ui.go("queues/spare/settings", "spare")
    ui.open_dialog("Delete queue")
    ui.check("Permanently delete the messages")
    ui.submit("Delete", "Deleted spare.")
    until("the queue is gone", lambda: api.status("queues/spare") == 404)


def test_pause_and_resume(ui, api):
    """Finds a paused queue on the overview and resumes it without reloading the page."""
    ui.go("queues/orders", "orders")
    ui.submit("Pause", "Paused orders.")
    ui.go("", "Overview")
    ui.main.get_by_role("link", name="Open: “orders” is paused").click()
    ui.expect_text("Delivery is paused")
    ui.audit("queue-summary")
    ui.submit("Resume", "Resumed orders.")
    assert not api("GET", "queues/orders")["config"]["paused"], "the queue is still paused"


def test_dead_letter_queue(ui, api):
    api("PUT", "queues/failed", {})
    api("PUT", "queues/invoices", {"dead_letter_queue": "failed", "max_failures": 1})
    api.send("queues/invoices", [json.dumps({"invoice": 4100 + n, "customer": f"c-{n * 37}"}) for n in range(70)])
    api.fail("queues/invoices", 60, "tax service: connection refused", "failed")
    api.fail("queues/invoices", 7, "no such customer")
    api.fail("queues/invoices", 3, XSS_PAYLOAD)
    api.wait_for_stats("queues/failed", ready=70)
    ui.go("dead", "Dead letters")
    expect(ui.row("failed")).to_contain_text("70")
    ui.audit("dead")
    ui.go("", "Overview")
    ui.expect_text("“failed” has 70 dead letters")
    ui.audit("overview")
    ui.main.get_by_role("link", name="Review: “failed”").click()
    ui.expect_list("70 dead letters · 3 reasons")
    expect(ui.main.get_by_role("heading", level=2)).to_have_text(
        ["tax service: connection refused", "no such customer", XSS_PAYLOAD])
    ui.audit("queue-dead")

    body = ui.rows().nth(2).locator("button.preview").inner_text()
    ui.rows().nth(2).get_by_role("checkbox").check()
    ui.open_dialog("Redrive 1 selected")
    run_transfer(ui, "Redrive", "1 message redriven.")
    assert api.lease("queues/invoices", 1, auto_ack=True)[0]["body"] == body, "the wrong message was redriven"
    ui.open_dialog("Redrive 7 messages: no such customer")
    run_transfer(ui, "Redrive", "7 messages redriven.")
    api.lease("queues/invoices", 7, auto_ack=True)
    ui.expect_list("62 dead letters · 2 reasons")

    ui.open_dialog("Redrive all", {"Rate limit (messages per second)": 1})
    started = time.monotonic()
    ui.press("Redrive")
    ui.expect_text(re.compile(r"([2-9]|\d\d) of 62"))
    ui.screenshot("redrive-1280")
    ui.press("Stop")
    ui.expect_text("remaining.")
    redriven = int(re.search(r"(\d+) messages redriven", ui.dialog.inner_text())[1])
    seconds = time.monotonic() - started
    assert redriven <= 1 + seconds, f"{redriven} messages were redriven in {seconds:.1f} s"
    ui.audit("redrive-stopped")
    ui.close_dialog("Done")
    api.wait_for_stats("queues/invoices", ready=redriven)
    ui.open_dialog("Redrive all")
    run_transfer(ui, "Redrive", f"{62 - redriven} messages redriven.")
    api.wait_for_stats("queues/invoices", ready=62)
    ui.expect_list("No dead letters")
    # The focused button was removed, so focus moves to the main content.
    expect(ui.main).to_be_focused()


def test_dead_letters_in_the_source_queue(ui, api):
    """More dead letters than the page loads, and dead letters whose source queue was deleted."""
    api("PUT", "queues/mail", {})
    api.send("queues/mail", [f"mail {n}" for n in range(1010)])
    for count in (1000, 10):
        api.fail("queues/mail", count, "mailbox is full")
    api.wait_for_stats("queues/mail", dead=1010)
    ui.go("queues/mail/dead", "mail")
    ui.expect_list("Showing only the oldest 1,000 dead letters")
    ui.press("Show more: mailbox is full")
    expect(ui.rows()).to_have_count(55)
    ui.open_dialog("mail 0")
    ui.expect_text("Marked as poison by a consumer. The message stays")
    ui.press("Redrive")
    ui.expect_text("Redrive this dead letter?")
    run_transfer(ui, "Redrive", "1 message redriven.")
    ui.open_dialog("Redrive all")
    run_transfer(ui, "Redrive", "1,009 messages redriven.")
    api.wait_for_stats("queues/mail", ready=1010, dead=0)

    api("PUT", "queues/gone", {"dead_letter_queue": "failed"})
    api.send("queues/gone", ["an orphan"])
    api.fail("queues/gone", 1, "source deleted")
    api.wait_for_stats("queues/failed", ready=1)
    api("DELETE", "queues/gone?messages=discard")
    ui.go("queues/failed/dead", "failed")
    ui.open_dialog("Redrive all")
    run_transfer(ui, "Redrive", "Skipped: 1.")


def test_topics(ui, api):
    ui.go("topics", "Topics")
    ui.open_dialog("New topic", {"Name": "news"})
    ui.submit("Create", "Created news.")
    ui.expect_text("No subscriptions")
    ui.audit("topic-empty")
    ui.open_dialog("Publish message", {"Body": "unmatched"})
    ui.submit("Publish", "No subscription matched")
    ui.open_dialog("New subscription", {"Name": "sports", "Routing key pattern": "sports.#"})
    ui.audit("subscription-new")
    ui.submit("Create", "Created sports.")
    ui.open_dialog("New subscription",
                   {"Name": "north", "Required attributes": "shop=north", "Target queue": "nowhere"})
    ui.submit_expecting_error("Create", "Queue not found.")
    ui.fill({"Target queue": "orders"})
    ui.submit("Create", "Created north.")
    ui.open_dialog("Publish message", {"Body": "goal", "Routing key": "sports.football"})
    ui.submit("Publish", "Published to 1 subscription.")
    expect(ui.row("sports.#").get_by_role("cell").nth(3)).to_have_text("1")
    ui.audit("topic")

    ui.tab("Test filters")
    ui.fill({"Routing key": "sports.tennis", "Attributes": "shop=north", "Routing key pattern": "*.tennis"})
    ui.press("Run test")
    ui.expect_text("The new filter matches", "2 subscriptions would receive this message")
    ui.audit("topic-filter-test")
    ui.fill({"Routing key": "weather", "Attributes": ""})
    ui.press("Run test")
    ui.expect_text("does not match", "No subscription visible to you")
    ui.fill({"Routing key pattern": "a..b"})
    ui.submit_expecting_error("Run test", INVALID)
    ui.tab("Settings")
    ui.open_dialog("Edit settings", {"Retention (seconds)": 86_400})
    ui.submit("Save", "Saved.")
    assert api("GET", "topics/news")["config"]["retention_seconds"] == 86_400, "the retention did not change"
    ui.audit("topic-settings")
    ui.go("topics", "Topics")
    ui.expect_text("news")
    ui.audit("topics")


def test_subscriptions(ui, api):
    sports = "topics/news/subscriptions/sports"
    api.fail(sports, 1, "offside")
    api.wait_for_stats(sports, dead=1)
    ui.go("dead", "Dead letters")
    ui.click_link("news/sports")
    ui.expect_list("offside")
    ui.open_dialog("Redrive all")
    run_transfer(ui, "Redrive", "1 message redriven.")
    api.wait_for_stats(sports, ready=1)
    ui.tab("Summary")
    ui.expect_text("sports.#")
    ui.audit("subscription")
    ui.tab("Messages")
    ui.open_dialog("goal")
    ui.expect_text("sports.football")
    ui.close_dialog()
    ui.tab("Settings")
    ui.open_dialog("Edit settings", {"Dead-letter queue": "failed"})
    ui.submit("Save", "Saved.")
    api.fail(sports, 1, "a foul")
    api.wait_for_stats("queues/failed", ready=2)
    ui.tab("Dead letters")
    ui.expect_list("View dead-letter queue failed")
    ui.click_link("View dead-letter queue failed")
    ui.expect_list("a foul")
    expect(ui.main.locator("a[href='#/topics/news/subscriptions/sports']")).to_be_visible()
    ui.open_dialog("Redrive 1 message: a foul")
    run_transfer(ui, "Redrive", "1 message redriven.")
    api.wait_for_stats(sports, ready=1)
    ui.go("topics/news/subscriptions/sports/settings", "sports")
    ui.open_dialog("Purge")
    ui.submit("Purge", "deleted.")
    api.wait_for_stats(sports, ready=0)
    ui.open_dialog("Delete subscription")
    ui.submit("Delete", "Deleted sports.")
    ui.expect_title("news")
    ui.go("topics/news/subscriptions/sports", "sports")
    ui.expect_error("Subscription not found.")

    api("PUT", "topics/old", {})
    api("PUT", "topics/old/subscriptions/all", {})
    api.send("topics/old", ["kept"])
    ui.go("topics/old/settings", "old")
    ui.open_dialog("Delete topic")
    ui.submit_expecting_error("Delete", "still contains messages")
    ui.check("Discard any remaining messages")
    ui.submit("Delete", "Deleted old.")
    ui.expect_title("Topics")
    ui.go("topics/old", "old")
    ui.expect_error("Topic not found.")


def test_long_names_and_bodies(ui, api):
    name = "w" * 128
    api("PUT", f"queues/{name}", {})
    api.send(f"queues/{name}", ["x" * 200_000, ""])
    api.wait_for_stats(f"queues/{name}", ready=2)
    ui.go("queues", "Queues")
    ui.expect_text(name)
    ui.audit("queues")
    ui.click_link(name)
    ui.tab("Messages")
    ui.expect_list("(empty)", rows=2)
    ui.audit("long-name")
    ui.open_dialog("x" * 200)
    ui.expect_text("The preview is truncated.")
    ui.close_dialog()
    api.send(f"queues/{name}", ["[" * 40_000 + "]" * 40_000, "invoice\u202efdp.exe"])
    ui.expect_list("invoice\\u202efdp.exe")
    ui.open_dialog("[" * 200)
    ui.expect_text("The preview is truncated.")
    ui.close_dialog()
