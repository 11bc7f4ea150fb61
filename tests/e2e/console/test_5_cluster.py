"""Cluster changes, node failures and a long list of queues. Load times are printed, not checked."""

import re
import signal
import statistics
import time

import pytest
from playwright.sync_api import expect

from harness import PASSWORD, ROOT, run_concurrently

from .helpers import FILES, WIDE, Api, until

WORKERS = 16
# The problems of the API for which the console has no sentence of its own, and why it does not meet them.
NEVER_MET = {
    "not-found": "paths are checked against the OpenAPI document",
    "method-not-allowed": "methods are checked against the OpenAPI document",
    "unsupported-media-type": "every body is JSON",
    "body-timeout": "the page gives up after 30 s, the node after 60",
    "lease-lost": "the console takes no lease",
    "receipt-invalid": "the console takes no lease",
    "in-flight-limit": "the console takes no lease",
    "idempotency-mismatch": "the console sends no idempotency key",
    "unroutable": "a publish does not ask for a subscription",
    "not-ready": "only /readyz says it",
    "not-a-member": "only /readyz says it",
}


def order(ui, name, node):
    """Opens the dialog of an order, and waits for the node to tell what it would do."""
    def has_preview():
        ui.open(f"{name}: 127.0.0.1:{node.port}")
        told = ui.dialog.get_by_text("What this will do")
        # For a moment after a start or a death, the node may not be sure who answers.
        is_possible = ui.ends_with(told.or_(ui.dialog.get_by_text("This is not possible now."))) and told.count()
        return is_possible or ui.leave("Cancel")
    until(name, has_preview)


def settles(api, members):
    def is_settled():
        layout = api("GET", "cluster/layout")
        return "change" not in layout and len(layout["members"]) == members
    until(f"the cluster has {members} members", is_settled)


def check_concurrent_changes(ui, api, frozen):
    """A change waits for a frozen node, and a rest has to wait for that change."""
    members = api("GET", "cluster")["members"]
    node = next(it["node"] for it in members if it["address"].endswith(f":{frozen.port}"))
    frozen.process.send_signal(signal.SIGSTOP)
    try:
        api("POST", "cluster/layout/changes", {"kind": "weights", "node": node, "weight": 3})
        ui.sees("A change is under way", "parts are copied", "does not answer")
        ui.audit("cluster-change")
        ui.open(f"Rest: 127.0.0.1:{frozen.port}")
        ui.sees_error("Another change of the cluster has to end first.")
        ui.leave("Cancel")
    finally:
        frozen.process.send_signal(signal.SIGCONT)


def test_add_a_node(ui, api, cluster):
    ui.go("cluster", "Cluster")
    ui.sees("Background work", "rack-3")
    ui.audit("cluster")
    settles(api, 3)
    fourth = cluster.spawn_extra_node(CLUSTER__ZONE="rack-1")
    order(ui, "Join", fourth)
    ui.audit("cluster-join")
    ui.does("Join", "The c")
    settles(api, 4)
    order(ui, "Set weight", fourth)
    ui.dialog.get_by_label("Weight").select_option("2")
    ui.does("Set weight", "The c")
    settles(api, 4)
    assert sorted(it["weight"] for it in api("GET", "cluster/layout")["members"]) == [1, 1, 1, 2], "no weight is 2"
    check_concurrent_changes(ui, api, fourth)
    settles(api, 4)
    expect(ui.main.get_by_text("A change is under way")).to_have_count(0)


def test_remove_a_node_with_data_loss(ui, api, cluster):
    """The fourth node is lost with the only copy of a queue: it is removed only if the loss is accepted."""
    fourth, names = cluster.nodes[3], (f"queues/single-{n}" for n in range(1000))
    node = next(it["node"] for it in api("GET", "cluster")["members"] if it["address"].endswith(f":{fourth.port}"))

    def is_there():
        api("PUT", queue := next(names), {"replicas": 1})
        api.send(queue, ["the only copy"])
        if api("GET", queue)["stats"]["replicas"][0]["node"] == node:
            return queue
        return api("DELETE", f"{queue}?messages=discard")
    single = until("a queue is on the fourth node", is_there)
    fourth.kill()
    ui.open(f"Rest: 127.0.0.1:{fourth.port}")
    ui.sees("This is not possible now.")
    ui.leave("Cancel")
    ui.open(f"Remove: 127.0.0.1:{fourth.port}")
    ui.sees("Messages may be lost for good.")
    ui.audit("cluster-loss")
    ui.refused("Remove", "Messages may be lost for good.")
    ui.tick("Give up the messages")
    ui.does("Remove", "The c")
    settles(api, 3)
    api("DELETE", f"{single}?messages=discard")


def test_a_node_dies_and_returns(ui, open_tab, api, cluster):
    """The page of the dead node says that it is not live, and comes back by itself; the others name the node."""
    node, third = cluster.nodes[2], open_tab(2)
    third.enter(api)
    expect(third.page.locator(".connection")).to_have_text("Live")
    ui.go("", "Overview")
    node.kill()
    third.sees("This page is not live")
    third.audit("not-live")
    ui.sees(f"Node 127.0.0.1:{node.port} does not answer")
    ui.audit("overview-node-down")
    third.go("queues", "Queues")
    third.sees_error("The node does not answer.")
    ui.go("queues/orders", "orders")
    ui.open("Send message", {"Body": "with two of three"})
    ui.does("Send", "The message is stored.")
    node.spawn()
    expect(third.page.locator(".connection")).to_have_text("Live")
    third.sees("orders")
    ui.go("cluster", "Cluster")
    expect(ui.row(f":{node.port}").first).to_contain_text("Alive")


def test_replace_a_node(ui, api, cluster):
    lost = cluster.nodes[2]
    lost.kill()
    ui.go("cluster", "Cluster")
    expect(ui.row(f":{lost.port}").first).to_contain_text("Down")
    order(ui, "Rest", lost)
    ui.does("Rest", "The c")
    ui.sees("Resting")
    settles(api, 3)
    newcomer = cluster.spawn_extra_node(CLUSTER__ZONE="rack-2")
    expect(ui.row(f":{newcomer.port}").first).to_contain_text("No member")
    ui.audit("cluster-node-down")
    order(ui, "Replace", lost)
    choice = ui.dialog.get_by_role("option", name=f":{newcomer.port}").get_attribute("value")
    ui.dialog.get_by_label("New node").select_option(choice)
    ui.does("Replace", "The change has begun.")
    settles(api, 3)
    expect(ui.row(f":{lost.port}")).to_have_count(0)


def test_sign_out(ui, api):
    token = ui.page.evaluate("sessionStorage.getItem('tertulia.token')")
    ui.press("Sign out")
    ui.at("Sign in")
    assert ui.page.evaluate("sessionStorage.length") == 0, "the tab keeps the token"
    until("the session is refused", lambda: api.status("users/me", token) == 401)
    ui.keep_open = False


FIRST_VIEW = """window.firstView = new Promise((seen) => new MutationObserver((_, observer) => {
  if (!document.querySelector("tbody tr")) return;
  observer.disconnect();
  requestAnimationFrame(() => seen(performance.now()));
}).observe(document, { childList: true, subtree: true }));"""


def print_load_times(ui, token, loads):
    """Prints the time from the start of a load to the frame with the table's rows."""
    # A tab that is not watched: reporting each request to this script takes the browser longer than the request.
    context = ui.context.browser.new_context(ignore_https_errors=True, viewport=WIDE)
    context.add_init_script(f"if (location.host) sessionStorage.setItem('tertulia.token', '{token}'); {FIRST_VIEW}")
    page = context.new_page()
    session = context.new_cdp_session(page)
    # The cases take turns, so that a busy moment of the machine does not fall on one of them.
    cases = {(address, cache): [] for address in ("overview", "queues") for cache in ("empty", "filled")}
    for (address, cache), times in list(cases.items()) * loads:
        page.goto("about:blank")
        if cache == "empty":
            session.send("Network.clearBrowserCache")
        # The browser is still busy with the page that it has left.
        page.wait_for_timeout(300)
        page.goto(f"{ui.origin}/#/{address}", wait_until="commit")
        times.append(page.wait_for_function("window.firstView").json_value())
    for (address, cache), times in cases.items():
        print(f"  first view of {address}, cache {cache}: median {statistics.median(times):.0f} ms "
              f"({min(times):.0f} to {max(times):.0f})")
    context.close()


@pytest.mark.timeout(900)
def test_many_queues(tab, api, pytestconfig):
    count = pytestconfig.option.console_queues
    owner, began = Api(api.node, "many", register=True), time.monotonic()

    def for_each(method, path, body):
        def work(worker):
            client = api.node.client(owner.name, keep_alive=True, timeout=60)
            for n in range(worker, count, WORKERS):
                until(f"{method} {path}", lambda: client.request(method, f"/v1/queues/tenant-{n:05}{path}", body).status < 300)
        run_concurrently(WORKERS, work)
    for_each("PUT", "", {})
    print(f"  {count:,} queues are made in {time.monotonic() - began:.0f} s")
    last = f"tenant-{count - 1:05}"
    owner.send(f"queues/{last}", ["deep"] * 7)
    tab.enter(owner, "queues", "Queues")
    tab.sees(f"1–50 of {count:,}")
    tab.press("Next")
    tab.sees("tenant-00050", f"51–100 of {count:,}")
    tab.press("Ready")
    expect(tab.rows().first).to_contain_text(last)
    tab.audit("queues-many")
    tab.fill({"Search queues": "t-0004"})
    expect(tab.rows()).to_have_count(10)
    tab.fill({"Search queues": "no such <name>"})
    tab.sees("Nothing found")
    tab.page.goto("about:blank")
    # The first view is measured where it takes longest: with messages in every queue.
    for_each("POST", "/messages", {"messages": [{"body": "shallow"}]})
    owner.send("queues/tenant-00059", ["deepest, and not among the oldest"] * 8)
    tab.go("", "Overview")
    expect(tab.rows().first).to_contain_text("tenant-00059")
    tab.page.goto("about:blank")
    print_load_times(tab, owner.token, pytestconfig.option.console_loads)


def test_drain_a_node(tab, api, cluster):
    last = cluster.nodes[-1]
    tab.enter(api, "cluster", "Cluster")
    order(tab, "Drain", last)
    tab.does("Drain", "The change has begun.")
    settles(api, 2)
    expect(tab.button(f"Drain: 127.0.0.1:{last.port}")).to_have_count(0)
    tab.audit("cluster-drained")


def test_no_majority(tab, api, cluster):
    """Of the two nodes that are left, one dies."""
    tab.enter(api, "queues/orders/messages", "orders")
    tab.open("Send message", {"Body": "with one of two"})
    cluster.nodes[1].kill()
    tab.refused("Send", "Too few nodes answer.")
    tab.audit("no-majority")


def test_restart_with_full_disks_and_closed_registration(tab, api, cluster):
    """Both nodes start again, first one alone. Their disks are full, and registration is closed."""
    first, second = cluster.nodes[:2]
    tab.enter(api)
    for node in (first, second):
        node.kill()
        node.settings |= {"AUTH__REGISTRATION": "closed", "STORE__RESERVE_BYTES": 1 << 50}
    first.spawn()
    until("the node listens", lambda: first.status("/livez") == 200)
    tab.go("topics", "Topics")
    tab.sees_error("The node is starting.")
    second.spawn()
    until("the nodes are ready", lambda: first.status("/readyz") == second.status("/readyz") == 200)
    tab.go("", "Overview")
    tab.sees(*(f"127.0.0.1:{node.port} is full" for node in (first, second)))
    tab.go("topics", "Topics")
    tab.open("New topic", {"Name": "more"})
    tab.refused("Create", "the disks of too many nodes are full")
    tab.audit("disk-full")
    tab.leave("Cancel")
    tab.press("Sign out")
    tab.press("Create an account")
    tab.at("Create an account")
    tab.fill({"User name": "stranger", "Password": PASSWORD})
    tab.refused("Create an account", "Only administrators create users here.")


def test_every_error_message_was_displayed(seen_errors):
    """Each problem of the API has a sentence that a test has seen, or a reason why the console never meets it."""
    sentences = dict(re.findall(r'"problem\.([\w-]+)": \[\s*"(.*?)"', (FILES / "texts-common.js").read_text()))
    codes = set(re.findall(r'^    [A-Z_]+ = "([\w-]+)"', (ROOT / "src/api/codes.rs").read_text(), re.M))
    unsaid = codes - sentences.keys()
    assert unsaid == NEVER_MET.keys(), f"a sentence or a reason is missing or stale: {unsaid ^ NEVER_MET.keys()}"
    unmet = [code for code, sentence in sentences.items() if not any(sentence in seen for seen in seen_errors)]
    assert not unmet, f"no test has displayed these errors: {unmet}"
    assert sentences
