"""Copies the code that the console shows for an empty queue or subscription, and runs it against the broker."""

import os

import pytest

from console.helpers import ApiClient, ConsoleTab, until

# The longest name, with every kind of character that a name may contain.
NAME = "0rders.v2_EU-" + "x" * 115
SUFFIXES = {"curl": ".sh", "Python": ".py", "JavaScript": ".mjs"}


@pytest.fixture(scope="module")
def api(open_sandbox):
    with open_sandbox() as sandbox:
        yield ApiClient(sandbox.node(HTTP__PLAIN_FROM="127.0.0.1").start(), "alice", register=True)


@pytest.fixture
def tab(browser, api, pytestconfig):
    tab = ConsoleTab(browser, api.node, pytestconfig.option, axe=None, seen_errors=[])
    yield tab
    tab.context.close()
    tab.assert_no_errors()


def read_snippets(tab, api, address):
    """Opens a queue or subscription, and returns its snippet for each language."""
    tab.use_session(api, address, address.rpartition("/")[2])

    snippets = {}
    for language in SUFFIXES:
        tab.press(language)
        tab.main.get_by_role("button", name=language, pressed=True).wait_for()
        snippets[language] = tab.main.locator("pre.snippet").inner_text()

    assert api.token not in tab.page.content()
    return snippets


def start(sandbox, installation, language, code, variables):
    """Runs a snippet with only the variables that the page asks for. Its log is named after the language."""
    program = installation.directory / f"snippet{SUFFIXES[language]}"
    program.write_text(code)

    command = ["bash", "-euo", "pipefail", program] if language == "curl" else installation.command(program)
    return sandbox.spawn(language, command, {"PATH": os.environ["PATH"], "HOME": str(sandbox.directory)} | variables)


def expect_acknowledged(sandbox, api, language, process, source, text):
    """Checks that a snippet prints a message and acknowledges it, and then exits cleanly."""
    until(f"{language} prints the message", lambda: text in sandbox.log(language) or process.poll() is not None)

    # The libraries keep consuming until they are stopped.
    if language != "curl":
        api.wait_for_stats(source, ready=0, leased=0)
        process.terminate()

    assert process.wait(60) == 0 and text in sandbox.log(language), sandbox.log(language)
    api.wait_for_stats(source, ready=0, leased=0, retrying=0, dead=0)


def key_variables(api, scopes):
    key = api("POST", "api-keys", {"name": os.urandom(4).hex(), "scopes": scopes})
    return {"TERTULIA_TOKEN": key["secret"]}


@pytest.mark.parametrize("scheme", [pytest.param("https", marks=pytest.mark.gate), "http"])
def test_queue_snippets_send_receive_and_acknowledge(sandbox, installation, api, tab, scheme):
    queue = f"queues/{NAME}"
    api("PUT", queue, {"ordering": "group"})
    variables = key_variables(api, ["send", "receive"])
    if scheme == "https":
        variables["TERTULIA_CA"] = str(api.node.ca_file)
    tab.origin = f"{scheme}://localhost:{api.node.port}"

    for language, code in read_snippets(tab, api, queue).items():
        assert tab.origin in code
        process = start(sandbox, installation, language, code, variables)
        expect_acknowledged(sandbox, api, language, process, queue, "world")


def test_subscription_snippets_receive_and_acknowledge(sandbox, installation, api, tab):
    subscription = f"topics/news.eu/subscriptions/{NAME}"
    api("PUT", "topics/news.eu", {})
    api("PUT", subscription, {"filter": {"routing_key": "sports.*"}})
    variables = key_variables(api, ["subscribe", "receive"]) | {"TERTULIA_CA": str(api.node.ca_file)}

    for language, code in read_snippets(tab, api, subscription).items():
        api.send("topics/news.eu", ["a late goal"], routing_key="sports.football")
        process = start(sandbox, installation, language, code, variables)
        expect_acknowledged(sandbox, api, language, process, subscription, "a late goal")


def test_snippets_do_only_what_the_user_may_do(api, tab):
    bob = ApiClient(api.node, "bob", register=True)
    api("PUT", "queues/inbox", {})
    api("PUT", "queues/inbox/grants/bob", {"permissions": ["send", "browse"]})

    for code in read_snippets(tab, bob, "queues/inbox").values():
        assert "hello" in code and "leases" not in code and "consume" not in code
