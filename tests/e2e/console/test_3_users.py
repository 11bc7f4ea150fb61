"""Users, permissions, API keys and sessions."""

import http.server
import threading

from playwright.sync_api import expect

from harness import PASSWORD

from .helpers import Api, until


def test_users(ui, api):
    ui.go("people", "People and keys")
    ui.open("New user", {"User name": "alice", "Password": PASSWORD})
    ui.refused("Create", "This name is taken.")
    ui.fill({"User name": "bob"})
    ui.does("Create", "bob can sign in now.")
    ui.at("bob")
    ui.open("Change quotas", {"Queues and topics": 1, "Messages": 5000})
    ui.does("Save", "Saved.")
    ui.sees("0 of 5,000")
    ui.audit("user")

    carol = Api(api.node, "carol", register=True)
    carol("PUT", "queues/carols", {})
    ui.go("people/users", "People and keys")
    ui.sees("carol")
    ui.audit("users")
    ui.fill({"Name begins with": "ca"})
    expect(ui.rows()).to_have_count(1)
    ui.follow("carol")
    ui.open("Change password", {"New password": "another long phrase"})
    ui.does("Save", "Saved.")
    until("the session has ended", lambda: carol.status("users/me") == 401)
    ui.open("Change role")
    ui.tick("Administrator")
    ui.tick("Disabled")
    ui.does("Save", "Saved.")
    ui.sees("Administrator", "Disabled")
    ui.open("Delete user")
    ui.refused("Delete", "still owns")
    ui.audit("user-delete")
    ui.tick("Give them to")
    ui.fill({"New owner": "bob"})
    api("PATCH", "users/bob", {"quotas": {"queues": 2}})
    ui.does("Delete", "carol is deleted.")
    until("bob has the queue", lambda: api("GET", "queues/carols")["owner"] == "bob")
    ui.at("People and keys")
    ui.go("people/users/carol", "carol")
    ui.sees_error("There is no such user.")
    ui.go("people/users/me", "alice")


def test_grants(ui, api):
    ui.go("queues/orders/access", "orders")
    ui.open("Grant rights", {"User name": "nobody"})
    ui.refused("Save", "Select at least one right.")
    ui.tick("Put messages")
    ui.refused("Save", "There is no such user.")
    ui.audit("grant")
    ui.fill({"User name": "bob"})
    ui.does("Save", "Saved.")
    ui.open("Change: bob")
    ui.tick("Look at messages")
    ui.does("Save", "Saved.")
    expect(ui.row("bob")).to_contain_text("Browse")
    rights = api("GET", "queues/orders/grants")["items"][0]["rights"]
    assert sorted(rights) == ["browse", "send"], f"bob may {rights}"
    ui.audit("queue-access")
    ui.go("topics/news/access", "news")
    ui.open("Grant rights", {"User name": "*"})
    ui.tick("Make subscriptions")
    ui.does("Save", "Saved.")
    ui.sees("Every user")


def test_user_with_limited_rights(ui, open_tab, api):
    """Bob is offered only what he may do, and is told when that changes."""
    bob = open_tab()
    bob.go("queues/orders/messages", "Sign in")
    bob.sign_in("bob")
    bob.at("orders")
    expect(bob.rows().first).to_be_visible()
    expect(bob.main.get_by_role("checkbox")).to_have_count(0)
    bob.offers_not("Pause", "Move all", "Access")
    bob.tab("Settings")
    bob.offers_not("Change settings", "Purge", "Delete queue")
    bob.go("topics/news", "news")
    expect(bob.button("New subscription")).to_be_visible()
    bob.offers_not("Publish message", "Access", "north")
    bob.go("cluster", "Cluster")
    expect(bob.rows()).to_have_count(3)
    expect(bob.main.get_by_role("button")).to_have_count(0)
    bob.go("people", "People and keys")
    bob.sees("of 5,000")
    bob.offers_not("Users", "Change role", "Change quotas")
    bob.go("people/users/alice", "alice")
    bob.sees_error("You lack the right")
    bob.go("queues", "Queues")
    expect(bob.rows()).to_have_count(2)
    api("PATCH", "users/bob", {"quotas": {"queues": 1}})
    until("the quota counts", lambda: api("GET", "users/bob")["usage"]["queues"] == 1)
    bob.open("New queue", {"Name": "one-more"})
    bob.refused("Create", "A limit is reached.")
    bob.leave("Cancel")

    bob.follow("orders")
    bob.open("Send message", {"Body": "too late"})
    ui.go("queues/orders/access", "orders")
    ui.open("Revoke: bob")
    ui.does("Revoke", "The rights are revoked.")
    bob.refused("Send", "You lack the right")
    bob.leave("Cancel")
    bob.sees_error("You lack the right")

    bob.go("people/account", "People and keys")
    bob.open("Change password", {"Current password": "not the password", "New password": "a new long phrase"})
    bob.refused("Save", "password")
    bob.fill({"Current password": PASSWORD})
    bob.does("Save", "Saved.")
    api("PATCH", "users/bob", {"disabled": True})
    bob.at("Sign in")
    bob.sees_error("Your session has ended.")


def test_api_keys_and_sessions(ui, api):
    ui.go("people/keys", "People and keys")
    ui.open("New key", {"Name": "till 1", "Valid for (days)": 30})
    ui.refused("Create", "Select either some rights")
    ui.tick("Put messages into a queue")
    ui.audit("key-new")
    ui.press("Create")
    secret = ui.page.locator(".secret").inner_text()
    ui.context.grant_permissions(["clipboard-read", "clipboard-write"])
    ui.page.bring_to_front()
    ui.press("Copy")
    ui.sees("Copied.")
    ui.audit("key-secret")
    ui.leave("Done")
    assert api.status("queues/orders", secret) == 200, "the key does not work"
    assert api.status("queues/orders/messages", secret) == 403, "the key may do more than was ticked"
    ui.sees("till 1")
    ui.audit("keys")
    ui.open("Revoke: till 1")
    ui.does("Revoke", "The key is revoked.")
    until("the key is refused", lambda: api.status("queues/orders", secret) == 401)

    other = api("POST", "sessions", {"username": "alice", "password": PASSWORD})
    ui.tab("Sessions")
    ui.sees("This session")
    ui.audit("sessions")
    ui.open(f"End session: {other['session_id']}")
    ui.does("End session", "The session has ended.")
    until("the session is refused", lambda: api.status("users/me", other["token"]) == 401)


class Foreign(http.server.BaseHTTPRequestHandler):
    """Another site on the same host, which would even get the console's cookies, if it had any."""

    def do_GET(self):
        self.send_response(200)
        self.send_header("content-type", "text/html")
        self.end_headers()
        self.wfile.write(b"<!doctype html><title>Another site</title>")

    def log_message(self, *_):
        pass


ATTEMPTS = """async (origin) => {
  const read = await fetch(`${origin}/v1/users/me`, { credentials: "include" }).then((it) => it.ok, () => false);
  const body = JSON.stringify({ messages: [{ body: "forged" }] });
  await fetch(`${origin}/v1/queues/orders/messages`, { method: "POST", mode: "no-cors", credentials: "include", body })
    .catch(() => {});
  const frame = Object.assign(document.createElement("iframe"), { src: `${origin}/` });
  await new Promise((loaded) => ((frame.onload = loaded), document.body.append(frame)));
  return { read, stored: sessionStorage.length };
}"""


def test_another_site_cannot_use_the_session(ui, api):
    assert ui.context.cookies() == [], "the console has set a cookie"
    assert "tts_" not in ui.page.evaluate("JSON.stringify(localStorage)"), "the token outlives the tab"
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Foreign)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    page = ui.context.new_page()
    page.goto(f"http://localhost:{server.server_port}/")
    found = page.evaluate(ATTEMPTS, ui.origin)
    assert found == {"read": False, "stored": 0}, f"a foreign page got {found}"
    assert page.frames[1].locator("#console").count() == 0, "a foreign page can frame the console"
    bodies = [it.get("body") for it in api("GET", "queues/orders/messages?include=body")["items"]]
    assert bodies and "forged" not in bodies, f"the queue has {bodies}"
    page.close()
    server.shutdown()
    server.server_close()
