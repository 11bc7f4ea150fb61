"""Errors caused by a stale page, a broken proxy or a quota; health warnings; and the Spanish translation."""

import json

from playwright.sync_api import expect

from harness import PASSWORD

from .helpers import Api, until


def test_stale_messages(ui, api):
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
    ui.sees_error("This message is not here any more.")
    ui.audit("message-gone")
    ui.leave()


def test_stale_subscription(ui, api):
    """A subscription is recreated to deliver into a queue, so it has no messages to show or to purge."""
    feed = "topics/news/subscriptions/feed"
    api("PUT", feed, {})
    ui.go(f"{feed}/settings", "feed")
    ui.open("Purge")
    api("DELETE", feed)
    until("the name is free", lambda: api.client.request("PUT", f"/v1/{feed}", {"deliver_to": "stale"}).status < 300)
    ui.refused("Purge", "This subscription delivers into a queue.")
    ui.leave("Cancel")
    ui.sees("Delete subscription")
    ui.offers_not("Purge", "Messages", "Consumers", "Dead letters")
    ui.tab("Summary")
    ui.audit("subscription-linked")
    api("DELETE", feed)


def test_stale_credentials(ui, api):
    key = api("POST", "api-keys", {"name": "stale"})
    session = api("POST", "sessions", {"username": "alice", "password": PASSWORD})["session_id"]
    for tab, button, name, path, said in (
            ("keys", "Revoke", "stale", f"api-keys/{key['api_key_id']}", "This key is gone already."),
            ("sessions", "End session", session, f"sessions/{session}", "This session has ended already.")):
        ui.go(f"people/{tab}", "People and keys")
        ui.open(f"{button}: {name}")
        api("DELETE", path)
        ui.refused(button, said)
        ui.leave("Cancel")


def test_stale_role(tab, api):
    erin = Api(api.node, "erin", register=True)
    api("PATCH", "users/erin", {"roles": ["admin"]})
    api("PUT", "queues/stale/grants/erin", {"rights": ["manage"]})
    tab.enter(erin, "queues/stale/settings", "stale")
    tab.open("Delete queue")
    api("PATCH", "users/erin", {"roles": []})
    tab.refused("Delete", "Only the owner may do this.")
    tab.page.reload()
    tab.sees("Purge")
    tab.offers_not("Delete queue")


def test_broken_proxy(tab, api):
    """A proxy cuts a request short, or answers by itself. It also stands in for a node with a bug, and a newer one."""
    def problem(status, **fields):
        return lambda route: route.fulfill(status=status, json=fields)
    tab.enter(api, "queues/stale", "stale")
    tab.open("Send message", {"Body": "kept while it fails"})
    for handler, said in (
            (lambda route: route.continue_(post_data='{"messages": ['), "The broker cannot read the request."),
            (lambda route: route.fulfill(status=502, body="<h1>Bad Gateway</h1>"), "The node does not answer."),
            (problem(500, code="internal", detail="internal error"), "Something is broken in the node."),
            (problem(409, code="of-a-later-version", detail="its own words"), "its own words")):
        tab.page.route("**/v1/queues/stale/messages", handler, times=1)
        tab.refused("Send", said)
    tab.does("Send", "The message is stored.")
    bodies = [it["body"] for it in api.lease("queues/stale", 1, auto_ack=True)]
    assert bodies == ["kept while it fails"], f"the queue had {bodies}"


def test_spanish(open_tab, api):
    """A Spanish browser gets Spanish, whose longer words fit too. The switches outlive a reload."""
    ui = open_tab(1, locale="es-ES")
    ui.go("", "Iniciar sesión")
    ui.enter(api, title="Resumen")
    ui.sees("Con más mensajes en espera")
    ui.audit("es-overview")
    for address, title, text in (
            ("queues", "Colas", "orders"), ("queues/orders/messages", "orders", "Mirar no cambia nada"),
            ("queues/failed/dead", "failed", "Reenviar todos"), ("cluster", "Clúster", "Tareas de fondo")):
        ui.go(address, title)
        ui.sees(text)
        ui.audit(f"es-{address.split('/')[-1]}")
    ui.go("queues/nowhere", "nowhere")
    ui.sees_error("Esa cola no existe.")
    ui.page.get_by_label("Colores").select_option("dark")
    ui.page.get_by_label("Idioma").select_option("en")
    ui.page.reload()
    ui.sees_error("There is no such queue.")
    expect(ui.page.locator("html")).to_have_attribute("lang", "en")
    expect(ui.page.locator("html")).to_have_css("color-scheme", "dark")


def test_health_warnings(tab, api):
    """Wrong clocks, damage and old messages take long to make. Here the page is only told of them."""
    cluster = api("GET", "cluster")
    faults = ({"disk": "full", "damaged": True}, {"disk": "low", "clock_ahead_seconds": 90_000},
              {"state": "suspect", "streams_to_copy": 12, "clock_ahead_seconds": -600})
    cluster["members"] = [member | fault for member, fault in zip(cluster["members"], faults)]
    page = api("GET", "backlogs")
    waiting = page["items"][0] | {"ready": 9, "dead": 0, "dead_letters": 0, "oldest_age_seconds": 4000, "leased": 0,
                                  "paused": False, "receivers_waiting": 0, "out_per_second": 0}
    page["items"] = [waiting | {"name": "idle"}, waiting | {"name": "slow", "leased": 1}]
    events = f"event: cluster\ndata: {json.dumps(cluster)}\n\n"
    tab.page.route("**/v1/events", lambda route: route.fulfill(body=events, content_type="text/event-stream"))
    tab.page.route("**/v1/backlogs?sort=oldest_age*", lambda route: route.fulfill(json=page))
    tab.enter(api)
    texts = ("is full", "damaged data", "nearly full", "1\u00a0d\u00a01\u00a0h ahead", "10\u00a0min behind",
             "answers only at times", "12 queues and topics to copy",
             "Nobody receives from “idle”", "“slow” falls behind")
    tab.sees(*texts)
    expect(tab.main.locator(".concerns li").first).to_have_class("bad")
    tab.audit("overview-unhealthy")


def test_rate_limit(tab, api):
    """A page needs several requests at once, which this user's quota does not allow."""
    hasty = Api(api.node, "hasty", register=True)
    tab.enter(hasty)
    api("PATCH", "users/hasty", {"quotas": {"requests_per_second": 1}})
    tab.sees_error("Too many attempts.")
