"""The sign-in page, registration of the first user, and keyboard navigation."""

import re

from playwright.sync_api import expect

from harness import PASSWORD

from .helpers import AUDIT, INVALID, POLICY, bundle


def test_content_security_policy(ui):
    assert ui.page.goto(f"{ui.origin}/").headers.get("content-security-policy") == POLICY


def test_no_module_shadows_a_global(ui):
    # The modules are served as one file, so a top-level name in one would shadow a global in all the others.
    names = re.findall(r"^(?:export )?(?:const|let|class|(?:async )?function) (\w+)", bundle("MODULES"), re.M)
    assert names
    assert ui.page.evaluate("names => names.filter((name) => Object.hasOwn(window, name))", names) == []


def test_register_the_first_user(ui):
    ui.go("", "Sign in")
    ui.audit("sign-in")
    # Verify that axe detects a known violation, so that a clean audit is meaningful.
    ui.page.evaluate("document.body.append(document.createElement('button'))")
    assert "button-name" in str(ui.page.evaluate(AUDIT)), "axe did not detect a button without a name"
    ui.page.evaluate("document.body.lastChild.remove()")
    ui.sign_in("alice")
    ui.expect_error("Incorrect username or password.")
    ui.press("Create an account")
    ui.expect_title("Create an account")
    ui.fill({"Username": "alice", "Password": "short"})
    ui.submit_expecting_error("Create an account", INVALID)
    ui.audit("register")
    ui.fill({"Password": PASSWORD})
    ui.page.keyboard.press("Enter")
    ui.expect_title("Overview")
    expect(ui.page.locator(".connection")).to_have_text("Live")
    ui.expect_text("No issues found")
    ui.audit("overview-empty")
    for address, title, text in (("queues", "Queues", "No queues yet"), ("topics", "Topics", "No topics yet"),
                                 ("dead", "Dead letters", "No dead letters"),
                                 ("access/keys", "Users and API keys", "No API keys"),
                                 ("elsewhere", "Page not found", "This page does not exist")):
        ui.go(address, title)
        ui.expect_text(text)
        ui.audit(f"{address.split('/')[-1]}-empty")


def test_keyboard_navigation(ui):
    """Opens and closes a dialog using only the keyboard."""
    ui.go("queues")
    ui.page.reload()
    ui.expect_title("Queues")
    for key, focused in (("Tab", "Skip to content"), ("Enter", None), ("Tab", "New queue")):
        ui.page.keyboard.press(key)
        expect(ui.button(focused) if focused else ui.main).to_be_focused()
    ui.page.keyboard.press("Enter")
    expect(ui.dialog.get_by_label("Name", exact=True)).to_be_focused()
    ui.page.keyboard.press("Escape")
    expect(ui.page.get_by_role("button", name="New queue")).to_be_focused()
