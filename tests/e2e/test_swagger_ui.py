"""Clicks through Swagger UI as a new user would.

Every request is sent as the page fills it in: only the receipt is pasted. The page must work offline, so a request
to another host is a failure.
"""

import json
import re
import time
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import expect

from harness import basic_auth

STEP_MS = 90_000


class Ui:
    """The page, and what a user does on it."""

    def __init__(self, browser, url):
        self.url, self.host = url, urlsplit(url).netloc
        self.faults = []
        size = {"width": 1280, "height": 900}
        self.context = context = browser.new_context(ignore_https_errors=True, viewport=size)
        context.route(lambda _: True, self.gate)
        self.page = page = context.new_page()
        page.set_default_timeout(STEP_MS)
        expect.set_options(timeout=STEP_MS)
        page.on("pageerror", lambda error: self.faults.append(f"the page threw: {error}"))
        page.on("websocket", lambda socket: self.faults.append(f"a socket to {socket.url}"))
        # What the content policy forbids never becomes a request: the browser only complains.
        page.on("console", lambda line: line.type == "error" and self.faults.append(line.text))
        # A newcomer comes by the console's first page.
        page.goto(f"https://{self.host}/")
        page.get_by_role("link", name="Try the API").click()
        page.wait_for_url(url)
        self.loaded()

    def gate(self, route):
        url = urlsplit(route.request.url)
        if (url.scheme, url.netloc) == ("https", self.host):
            route.continue_()
        else:
            self.faults.append(f"the page asked another host: {route.request.url}")
            route.abort()

    def loaded(self):
        expect(self.page.locator(".opblock").first).to_be_visible()
        self.check()

    def check(self):
        assert not self.faults, "; ".join(self.faults)

    def block(self, operation):
        return self.page.locator(f".opblock[id$='-{operation}']")

    def open(self, operation):
        """Opens an operation: what it takes can be filled in at once."""
        block = self.block(operation)
        block.locator(".opblock-summary-control").click()
        assert not block.get_by_role("button", name="Try it out").is_visible(), f"{operation} is not editable at once"
        expect(block.locator("button.execute")).to_be_visible()
        return block

    def close(self, operation):
        block = self.block(operation)
        block.locator(".opblock-summary-control").click()
        expect(block.locator(".opblock-body")).to_have_count(0)

    def example(self, operation):
        """The body that the page filled in."""
        return json.loads(self.block(operation).locator("textarea.body-param__text").input_value())

    def run(self, operation, status, authorization=None, keep_open=False, **fields):
        """Opens an operation, executes it as it stands but for `fields`, and reads the answer."""
        block = self.open(operation)
        for name, value in fields.items():
            block.locator(f"tr[data-param-name='{name}'] input").fill(value)
        with self.page.expect_request(lambda r: "/v1/" in r.url, timeout=STEP_MS) as sent:
            block.locator("button.execute").click()
        method, path = sent.value.method, urlsplit(sent.value.url).path
        answer = block.locator("table.live-responses-table tbody > tr.response")
        expect(answer.locator(".response-col_status")).not_to_be_empty()
        shown = " ".join(answer.locator(".response-col_status").inner_text().split())
        text = answer.locator(".response-col_description .highlight-code code").first
        body = text.inner_text() if text.count() else ""
        if len(path) > 60:
            path = path[:40] + "…"
        print(f"  {operation:<18} {method:<6} {path:<44} {shown}")
        assert shown == str(status), f"{operation}: wanted {status}, the page shows {shown}: {body}"
        header = sent.value.all_headers().get("authorization")
        assert header == authorization, f"{operation}: wanted {authorization}, sent {header}"
        self.check()
        if not keep_open:
            self.close(operation)
        return json.loads(body) if body else None

    def dialog(self):
        self.page.locator(".auth-wrapper > button.authorize").click()
        expect(self.page.locator(".modal-ux")).to_be_visible()

    def leave_dialog(self):
        self.page.locator(".modal-ux .close-modal").click()
        expect(self.page.locator(".modal-ux")).to_have_count(0)

    def scheme(self, name):
        named = self.page.locator(f"h4 code:text-is('{name}')")
        return self.page.locator(".modal-ux .auth-container").filter(has=named)

    def authorize(self, name, **fields):
        scheme = self.scheme(name)
        for field, value in fields.items():
            scheme.locator(f"#auth-{name}-{field}").fill(value)
        scheme.locator("button.authorize[type=submit]").click()
        self.is_authorized(name, True)
        print(f"  Authorize          {name}")

    def log_out(self, name):
        self.scheme(name).get_by_role("button", name="Remove authorization").click()
        self.is_authorized(name, False)
        print(f"  Logout             {name}")

    def is_authorized(self, name, yes):
        out = self.scheme(name).get_by_role("button", name="Remove authorization")
        expect(out).to_have_count(1 if yes else 0)


def check_documentation(ui, screenshots):
    """While a request is tried its fields are in sight, its examples have names, and its errors are folded."""
    ui.page.locator(".information-container").get_by_role("link", name="ack_message").click()
    expect(ui.block("ack_message").locator("button.execute")).to_be_visible()
    expect(ui.block("ack_message")).to_be_in_viewport()
    assert len(ui.page.context.pages) == 1, "a step of the introduction has opened another tab"
    ui.close("ack_message")
    expect(ui.open("stream_messages").get_by_text("Execute shows nothing here")).to_be_visible()
    ui.close("stream_messages")
    block = ui.open("send_messages")
    expect(block.get_by_role("cell", name="messages[].delay_seconds", exact=True)).to_be_visible()
    examples = block.locator(".opblock-section-request-body select.examples-select-element")
    for name, field in (("delay", "delay_seconds"), ("key", "dedup_id"), ("group", "group"), ("plain", "body")):
        examples.select_option(name)
        expect(block.locator("textarea.body-param__text")).to_have_value(re.compile(f'"{field}"'))
    error = block.locator("details li").first
    expect(error).to_be_hidden()
    if screenshots:
        block.screenshot(path=screenshots / "swagger-ui-send.png")
    block.locator("details summary").click()
    expect(error).to_be_visible()
    ui.close("send_messages")


@pytest.fixture
def ui(browser, node):
    ui = Ui(browser, node.announced_url("/docs/"))
    yield ui
    ui.context.close()


@pytest.mark.timeout(600)
def test_first_message_through_swagger_ui(ui, pytestconfig):
    screenshots = pytestconfig.option.screenshots
    title = ui.page.locator(".info .title").inner_text()
    assert title.startswith("Tertulia"), f"the title is {title}"

    began = time.monotonic()
    ui.run("register_user", 201, keep_open=True)
    registration = ui.example("register_user")
    name, password = registration["username"], registration["password"]
    assert name == "alice", f"the example registers {name}"

    ui.dialog()
    ui.is_authorized("basic", False)
    ui.is_authorized("bearer", False)
    ui.authorize("basic", username=name, password=password)
    ui.leave_dialog()
    basic = basic_auth(name, password)

    ui.run("put_queue", 201, basic, keep_open=True)
    ui.run("send_messages", 201, basic, keep_open=True)
    received = ui.run("receive_messages", 200, basic, keep_open=True)["messages"]
    assert len(received) == 1, f"received {len(received)} messages"
    print(f"  the first message is received after {time.monotonic() - began:.1f} s")
    ui.run("ack_message", 204, basic, receipt=received[0]["receipt"])
    ui.close("send_messages")
    check_documentation(ui, screenshots)

    token = ui.run("create_session", 201)["token"]
    ui.dialog()
    ui.log_out("basic")
    ui.authorize("bearer", value=token)
    ui.leave_dialog()
    bearer = f"Bearer {token}"
    me = ui.run("get_current_user", 200, bearer)
    assert me["username"] == name, f"logged in as {me['username']}"

    if screenshots:
        ui.page.screenshot(path=screenshots / "swagger-ui.png", full_page=True)
    ui.page.reload()
    ui.loaded()
    print("  reload")
    ui.dialog()
    ui.is_authorized("basic", False)
    ui.is_authorized("bearer", False)
    ui.leave_dialog()
    assert ui.page.evaluate("localStorage.length") == 0, "the page keeps something in the browser"
