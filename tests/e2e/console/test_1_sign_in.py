"""The first page, the first user, and keyboard navigation."""

import re

from playwright.sync_api import expect

from harness import PASSWORD

from .helpers import AUDIT, POLICY, joined


def test_content_security_policy(ui):
    assert ui.page.goto(f"{ui.origin}/").headers.get("content-security-policy") == POLICY


def test_no_module_shadows_a_global(ui):
    # The modules are served as one file, so a top-level name in one would hide a global from all others.
    names = re.findall(r"^(?:export )?(?:const|let|class|(?:async )?function) (\w+)", joined("MODULES"), re.M)
    assert names
    assert ui.page.evaluate("names => names.filter((name) => Object.hasOwn(window, name))", names) == []


def test_register_the_first_user(ui):
    ui.go("", "Sign in")
    ui.audit("sign-in")
    # That axe finds nothing means something only if it can find something.
    ui.page.evaluate("document.body.append(document.createElement('button'))")
    assert "button-name" in str(ui.page.evaluate(AUDIT)), "axe does not see a button without a name"
    ui.page.evaluate("document.body.lastChild.remove()")
    ui.sign_in("alice")
    ui.sees_error("The user name or the password is wrong.")
    ui.press("Create an account")
    ui.at("Create an account")
    ui.fill({"User name": "alice", "Password": "short"})
    ui.refused("Create an account", "A value is not allowed.")
    ui.audit("register")
    ui.fill({"Password": PASSWORD})
    ui.page.keyboard.press("Enter")
    ui.at("Overview")
    expect(ui.page.locator(".connection")).to_have_text("Live")
    ui.sees("Nothing needs attention")
    ui.audit("overview-empty")
    for address, title, text in (("queues", "Queues", "No queues yet"), ("topics", "Topics", "No topics yet"),
                                 ("dead", "Dead letters", "No dead letters"),
                                 ("people/keys", "People and keys", "No API keys"),
                                 ("elsewhere", "No such page", "Nothing is at this address")):
        ui.go(address, title)
        ui.sees(text)
        ui.audit(f"{address.split('/')[-1]}-empty")


def test_keyboard_navigation(ui):
    """From the top of the page to a dialog and back, without the mouse."""
    ui.go("queues")
    ui.page.reload()
    ui.at("Queues")
    for key, focused in (("Tab", "Skip to the content"), ("Enter", None), ("Tab", "New queue")):
        ui.page.keyboard.press(key)
        expect(ui.button(focused) if focused else ui.main).to_be_focused()
    ui.page.keyboard.press("Enter")
    expect(ui.dialog.get_by_label("Name", exact=True)).to_be_focused()
    ui.page.keyboard.press("Escape")
    expect(ui.page.get_by_role("button", name="New queue")).to_be_focused()
