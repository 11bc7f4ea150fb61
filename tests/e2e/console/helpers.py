"""The API client and the page object that the console tests share."""

import functools
import os
import re
from urllib.parse import urlsplit

from playwright.sync_api import Error, expect

from harness import PASSWORD, ROOT, wait_until

FILES = ROOT / "src/api/console"
WAIT_SECONDS = 90
POLICY = ("default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; "
          "base-uri 'none'; form-action 'none'; frame-ancestors 'none'")
WIDE, NARROW = {"width": 1280, "height": 860}, {"width": 390, "height": 844}
HOSTILE = '<img src=x onerror="window.hacked=1">'
LATER = re.compile("Too few nodes answer|too much to do|Another change of the cluster|the node answers")

until = functools.partial(wait_until, timeout=WAIT_SECONDS, interval=0.1)


def joined(group):
    """The files of a constant of console.rs, joined as it does."""
    listed = re.search(rf"const {group}:.*?}}", FILES.with_suffix(".rs").read_text(), re.S)[0]
    text = "".join((FILES / name).read_text() for name in re.findall(r'"(.*?)"', listed))
    return re.sub(r"^import (?!.*\./vendor/).*\n", "", text, flags=re.M)


class Api:
    """A user outside the browser, who prepares a test and checks what a click has done."""

    def __init__(self, node, name, register=False):
        self.node, self.name = node, name
        # A busy node may respond with 429 or 503.
        options = {"timeout": 60, "retry_interval": 0.1}
        if register:
            node.register(name, **options)
        else:
            node.tokens[name] = node.log_in(name, **options)
        self.token, self.client = node.tokens[name], node.client(name, **options)

    def status(self, path, token=None):
        return self.client.request("GET", f"/v1/{path}", headers={"authorization": f"Bearer {token or self.token}"}).status

    def __call__(self, method, path, body=None):
        # A retry must not send a message twice.
        key = os.urandom(8).hex() if method == "POST" and path.endswith("/messages") else None
        return self.client.expect(range(200, 300), method, f"/v1/{path}", body, {"idempotency-key": key}) or None

    def send(self, to, bodies, **fields):
        for at in range(0, len(bodies), 100):
            self("POST", f"{to}/messages", {"messages": [{"body": body} | fields for body in bodies[at:at + 100]]})

    def lease(self, source, count, **wish):
        """Exactly so many messages."""
        found = []

        def enough():
            more = {"max_messages": min(100, count - len(found)), "wait_seconds": 5, "lease_seconds": 3600}
            found.extend(self("POST", f"{source}/leases", more | wish)["messages"])
            return len(found) == count
        until(f"{count} messages of {source}", enough)
        return found

    def kill(self, source, count, reason, outcome="poison"):
        release = [{"receipt": it["receipt"], "outcome": outcome, "reason": reason} for it in self.lease(source, count)]
        self("POST", f"{source}/settlements", {"release": release})

    def holds(self, source, **counts):
        """Waits until a queue or subscription has these counts."""
        until(f"{source} has {counts}", lambda: counts.items() <= self("GET", source)["stats"].items())


class Ui:
    """A tab with the console. Errors of the page, of its policy and requests to other hosts are faults."""

    def __init__(self, browser, node, options, axe, seen_errors, locale="en-GB", keep_open=False):
        self.origin, self.options, self.axe, self.faults = node.url, options, axe, []
        self.seen_errors, self.keep_open = seen_errors, keep_open
        self.context = browser.new_context(ignore_https_errors=True, viewport=WIDE, locale=locale)
        expect.set_options(timeout=WAIT_SECONDS * 1000)
        self.context.set_default_timeout(WAIT_SECONDS * 1000)
        if options.console_from_disk:
            self.context.route(re.compile(r"^https://[^/]+/(console/.*)?$"), self.from_disk)
        self.page = page = self.context.new_page()
        self.main, self.dialog = page.locator("main"), page.locator("dialog[open]").last
        page.on("pageerror", lambda error: self.faults.append(f"the page threw: {error}"))
        page.on("console", self.logged)
        page.on("request", self.requested)

    @staticmethod
    def from_disk(route):
        name = urlsplit(route.request.url).path.removeprefix("/console").lstrip("/") or "index.html"
        parts = {"all.js": ("MODULES", "text/javascript"), "all.css": ("STYLES", "text/css")}.get(name)
        file = {"body": joined(parts[0]), "content_type": parts[1]} if parts else {"path": FILES / name}
        if name == "all.js":
            # Only the node can fill in the settings table.
            served = re.search(r"(?m)^const SETTING_TABLES = .*", route.fetch().text())[0]
            file["body"] = re.sub(r"(?m)^const SETTING_TABLES = .*", lambda _: served, file["body"])
        route.fulfill(**file, headers={"content-security-policy": POLICY})

    def logged(self, line):
        # The browser logs each error response of the API; the tests check those themselves.
        api_error = line.text.startswith("Failed to load resource") and "/v1/" in line.location["url"]
        # And it asks for the icon at each change of the address, also of a node that is dead or starting.
        icon = re.search("net::ERR_|status of 503", line.text) and line.location["url"].endswith("/icon.svg")
        if line.type == "error" and not api_error and not icon:
            self.faults.append(f"{line.text} ({line.location['url']})")

    def requested(self, request):
        if not request.url.removeprefix("blob:").startswith(self.origin):
            self.faults.append(f"the page asked another host: {request.url}")

    def check(self):
        assert not self.faults, "; ".join(self.faults)

    def dump(self):
        """The browser errors and the end of the page's text, for a failure report."""
        try:
            return f"{self.faults}\n{self.page.locator('body').inner_text(timeout=5000)[-3000:]}"
        except Error as error:
            return f"{self.faults}\n{error}"

    def go(self, address, title=None):
        self.page.goto(f"{self.origin}/#/{address}")
        if title:
            self.at(title)

    def at(self, title):
        expect(self.page.get_by_role("heading", level=1)).to_have_text(title)

    def sign_in(self, name, password=PASSWORD):
        self.fill({"User name": name, "Password": password})
        self.press("Sign in")

    def enter(self, api, address="", title="Overview"):
        """Begins with a session that exists."""
        self.go("")
        self.page.evaluate("token => sessionStorage.setItem('tertulia.token', token)", api.token)
        self.go(address)
        self.page.reload()
        self.at(title)

    def scope(self):
        """What a user can reach: the dialog on top, or else the page."""
        return self.dialog if self.dialog.count() else self.page

    def button(self, name):
        return self.scope().get_by_role("button", name=name, exact=True)

    def press(self, name):
        self.button(name).click()

    def follow(self, name):
        self.main.get_by_role("link", name=name, exact=True).first.click()

    def tab(self, name):
        link = self.page.locator("nav.tabs").get_by_role("link", name=name)
        link.click()
        expect(link).to_have_attribute("aria-current", "page")

    def fill(self, fields):
        for label, value in fields.items():
            self.scope().get_by_label(label, exact=True).fill(str(value))

    def tick(self, label):
        self.scope().get_by_label(label).check()

    def open(self, name, fields=None):
        """Presses a button that opens a dialog, and fills that in."""
        before = self.page.locator("dialog[open]").count()
        (self.button(name) if isinstance(name, str) else name).click()
        expect(self.page.locator("dialog[open]")).to_have_count(before + 1)
        self.fill(fields or {})

    def leave(self, name="Close"):
        before = self.page.locator("dialog[open]").count()
        self.press(name)
        expect(self.page.locator("dialog[open]")).to_have_count(before - 1)

    def does(self, name, said):
        """Presses a button, after which no dialog is open and the page says what was done."""
        done = self.page.locator(".notice").filter(has_text=said)

        def is_done():
            self.dismiss()
            self.press(name)
            return self.ends_with(done)
        until(name, is_done)
        expect(self.page.locator("dialog[open]")).to_have_count(0)

    def ends_with(self, wanted):
        """Waits for `wanted`. False if a busy cluster says "later" instead: a user would try again."""
        alert = self.page.locator("dialog[open] [role=alert], .notice [role=alert]")
        expect(wanted.or_(alert).first).to_be_visible()
        errors = alert.all_inner_texts()
        assert all(LATER.search(text) for text in errors), f"refused: {errors}"
        return not errors

    def lists(self, text=None, rows=None):
        """Messages are listed once, perhaps by a copy that lags: if they are not as expected, a user refreshes."""
        def is_listed():
            try:
                if text:
                    expect(self.main).to_contain_text(text, timeout=5000)
                if rows is not None:
                    expect(self.rows()).to_have_count(rows, timeout=5000)
                return True
            except AssertionError:
                return self.press("Refresh")
        until(f"a list with {text or rows}", is_listed)

    def dismiss(self):
        self.page.evaluate("document.querySelector('.notice button')?.click()")

    def refused(self, name, said):
        self.press(name)
        self.sees_error(said)

    def sees_error(self, said):
        alert = self.scope().get_by_role("alert").filter(has_text=said).first
        expect(alert).to_be_visible()
        self.seen_errors.append(alert.inner_text())

    def sees(self, *texts):
        for text in texts:
            expect(self.dialog if self.dialog.count() else self.main).to_contain_text(text)

    def offers_not(self, *names):
        for name in names:
            expect(self.button(name).or_(self.main.get_by_role("link", name=name, exact=True))).to_have_count(0)

    def row(self, text):
        return self.main.get_by_role("row").filter(has_text=text)

    def choose(self, body):
        self.rows().filter(has=self.page.get_by_role("button", name=body, exact=True)).get_by_role("checkbox").check()

    def rows(self):
        return self.main.locator("tbody tr")

    def audit(self, name):
        """axe finds nothing in light at 1280 pixels and in dark at 390, and the page does not scroll sideways."""
        page = self.page
        expect(page.locator(".loading")).to_have_count(0)
        if not page.evaluate("'axe' in window"):
            page.evaluate(self.axe)
        for size, scheme in ((NARROW, "dark"), (WIDE, "light")):
            page.set_viewport_size(size)
            page.emulate_media(color_scheme=scheme)
            self.dismiss()
            found = page.evaluate(AUDIT)
            self.picture(f"{name}-{size['width']}")
            assert not found, f"{name}, {scheme}, {size['width']} pixels: {found}"
        assert not page.evaluate("window.hacked || document.querySelector('img[src=x]')"), f"{name}: markup was run"
        self.check()

    def picture(self, name):
        if self.options.screenshots:
            self.page.screenshot(path=self.options.screenshots / f"{name}.png", full_page=not self.dialog.count())


# axe reads the page in many steps, and a refresh between them would show it a mixture.
# So what a first run finds counts only if a second run finds something too.
AUDIT = """async () => {
  const run = async () => (await axe.run({ resultTypes: ["violations"], preload: false })).violations
    .map(({ id, nodes }) => `${id}: ${nodes[0].html.slice(0, 200)} ${nodes[0].failureSummary}`);
  const found = (await run()).length ? await run() : [];
  for (const box of [document.documentElement, ...document.querySelectorAll("dialog, .card")]) {
    if (box.scrollWidth > box.clientWidth + 1) found.push(`too wide: ${box.tagName} ${box.innerText.slice(0, 60)}`);
  }
  return found;
}"""
