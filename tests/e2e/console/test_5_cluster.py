#!/usr/bin/env python3
"""Clicks through the console against three real nodes, one of which is killed.

    tests/console.py path/to/tertulia [--pictures DIR] [--from-disk] [--queues N]

Each page, action and refusal; axe on each view, light and dark; no error in the browser and no request to another
host. Times are printed, not judged. --from-disk takes the console's files from the sources instead of the binary.
Ports: CONSOLE_PORT, or 18420, and those up to 79 above.

Needs a Chromium (Debian: `chromium`), npm, and `playwright` from PyPI.
"""

import argparse
import concurrent.futures
import gzip
import json
import re
import signal
import statistics
import sys
import time
from pathlib import Path

import catalog
import console_people as people
import console_queues
import console_refusals as refusals
from console_kit import COUNTS, FILES, POLICY, ROOT, WIDE, Api, Cluster, Differs, Ui
from console_kit import expect, install_axe, joined, until, want
from playwright.sync_api import Error, sync_playwright
from swagger_ui import CHROMIUM, FLAGS

BYTES_MAX = 150_000
WORKERS = 16
# Loads of a page for each figure of the first view.
LOADS = 9
COUNTED = [
    "texts", "views", "runs of axe", "actions", "refusals", "kinds of refusal", "things not offered",
    "hostile texts", "attempts of a foreign page", "concerns",
]


def check_texts():
    """Each key has both languages with the same places, and is used. The type check finds keys that are missing."""
    string = r'''(?:"[^"]*"|'[^']*')'''
    text = rf"({string}(?:\s*\+\s*{string})*)"
    source = "".join(file.read_text() for file in FILES.glob("*.js") if not file.name.startswith("texts-"))
    tables = "".join(file.read_text() for file in FILES.glob("texts-*.js"))
    entries = re.findall(rf'^  "?([\w.-]+)"?: \[\s*{text},\s*{text},?\s*\],$', tables, re.M)
    keys = {key for key, _, _ in entries}
    want(len(keys) == len(re.findall(r"^  \S+: ", tables, re.M)), "a key is there twice, or lacks a language")
    # A key may also be put together, of a word of the console or of the API.
    api = (ROOT / "openapi/tertulia.json").read_text()
    words = set(re.findall(r'"([\w-]+)"', source)) | set(re.findall(r'[`"]([\w-]+)(?=[`"])', api))
    for key, english, spanish in entries:
        places = [set(re.findall(r"{(\w+)}", it)) for it in (english, spanish)]
        want(places[0] == places[1] and english.count("|") == spanish.count("|"), f"{key}: the languages differ")
        head, _, tail = key.partition(".")
        by_tail = tail in words and (f"`{head}.${{" in source or f'named("{head}"' in source)
        by_head = head in words and (f"}}.{tail}`" in source or (not tail and "t(kind)" in source))
        want(f'"{key}"' in source or by_tail or by_head, f"{key}: nothing uses this text")
    COUNTS["texts"] = len(keys)


def check_files():
    files = [file for file in FILES.rglob("*") if file.suffix in (".html", ".js", ".css", ".svg")]
    size = sum(len(gzip.compress(file.read_bytes())) for file in files)
    want(size < BYTES_MAX, f"the console has {size} bytes compressed")
    for file in files:
        name, lines = file.relative_to(FILES).as_posix(), file.read_text().splitlines()
        want(name.startswith("vendor/") or (len(lines) < 500 and max(map(len, lines)) <= 120), f"{name} is too long")
    print(f"  {len(files)} files, {sum(file.stat().st_size for file in files):,} bytes, {size:,} compressed")


def spanish(ui, api):
    """A Spanish browser gets Spanish, whose longer words fit too. The switches outlive a reload."""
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
    ui.refusal("Esa cola no existe.")
    ui.page.get_by_label("Colores").select_option("dark")
    ui.page.get_by_label("Idioma").select_option("en")
    ui.page.reload()
    ui.refusal("There is no such queue.")
    expect(ui.page.locator("html")).to_have_attribute("lang", "en")
    expect(ui.page.locator("html")).to_have_css("color-scheme", "dark")


def ailments(ui, api):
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
    ui.page.route("**/v1/events", lambda route: route.fulfill(body=events, content_type="text/event-stream"))
    ui.page.route("**/v1/backlogs?sort=oldest_age*", lambda route: route.fulfill(json=page))
    ui.enter(api)
    texts = ("is full", "damaged data", "nearly full", "1\u00a0d\u00a01\u00a0h ahead", "10\u00a0min behind",
             "answers only at times", "12 queues and topics to copy",
             "Nobody receives from “idle”", "“slow” falls behind")
    ui.sees(*texts)
    expect(ui.main.locator(".concerns li").first).to_have_class("bad")
    COUNTS["concerns"] += len(texts)
    ui.audit("overview-ailing")


def order(ui, name, node):
    """Opens the dialog of an order, and waits for the node to tell what it would do."""
    def is_told():
        ui.open(f"{name}: 127.0.0.1:{node.port}")
        told = ui.dialog.get_by_text("What this will do")
        # For a moment after a start or a death, the node may not be sure who answers.
        is_possible = ui.ends_with(told.or_(ui.dialog.get_by_text("This is not possible now."))) and told.count()
        return is_possible or ui.leave("Cancel")
    until(name, is_told)


def settles(api, members):
    def is_settled():
        layout = api("GET", "cluster/layout")
        return "change" not in layout and len(layout["members"]) == members
    until(f"the cluster has {members} members", is_settled)


def grow(ui, api, cluster):
    ui.go("cluster", "Cluster")
    ui.sees("Background work", "rack-3")
    ui.audit("cluster")
    settles(api, 3)
    fourth = cluster.add()
    order(ui, "Join", fourth)
    ui.audit("cluster-join")
    ui.does("Join", "The c")
    settles(api, 4)
    order(ui, "Set weight", fourth)
    ui.dialog.get_by_label("Weight").select_option("2")
    ui.does("Set weight", "The c")
    settles(api, 4)
    want(sorted(it["weight"] for it in api("GET", "cluster/layout")["members"]) == [1, 1, 1, 2], "no weight is 2")
    refusals.two_orders(ui, api, fourth)
    settles(api, 4)
    expect(ui.main.get_by_text("A change is under way")).to_have_count(0)


def give_up(ui, api, cluster):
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
    COUNTS["refusals"] += 1
    ui.leave("Cancel")
    ui.open(f"Remove: 127.0.0.1:{fourth.port}")
    ui.sees("Messages may be lost for good.")
    ui.audit("cluster-loss")
    ui.refused("Remove", "Messages may be lost for good.")
    ui.tick("Give up the messages")
    ui.does("Remove", "The c")
    settles(api, 3)
    api("DELETE", f"{single}?messages=discard")


def a_node_dies(ui, third, api, cluster):
    """The page of the dead node says that it is not live, and comes back by itself; the others name the node."""
    node = cluster.nodes[2]
    third.enter(api)
    expect(third.page.locator(".connection")).to_have_text("Live")
    ui.go("", "Overview")
    node.kill()
    third.sees("This page is not live")
    third.audit("not-live")
    ui.sees(f"Node 127.0.0.1:{node.port} does not answer")
    COUNTS["concerns"] += 1
    ui.audit("overview-node-down")
    third.go("queues", "Queues")
    third.refusal("The node does not answer.")
    ui.go("queues/orders", "orders")
    ui.open("Send message", {"Body": "with two of three"})
    ui.does("Send", "The message is stored.")
    node.start()
    expect(third.page.locator(".connection")).to_have_text("Live")
    third.sees("orders")
    third.close()
    ui.go("cluster", "Cluster")
    expect(ui.row(f":{node.port}").first).to_contain_text("Alive")


def replace_it(ui, api, cluster):
    lost = cluster.nodes[2]
    lost.kill()
    ui.go("cluster", "Cluster")
    expect(ui.row(f":{lost.port}").first).to_contain_text("Down")
    order(ui, "Rest", lost)
    ui.does("Rest", "The c")
    ui.sees("Resting")
    settles(api, 3)
    newcomer = cluster.add()
    expect(ui.row(f":{newcomer.port}").first).to_contain_text("No member")
    ui.audit("cluster-node-down")
    order(ui, "Replace", lost)
    choice = ui.dialog.get_by_role("option", name=f":{newcomer.port}").get_attribute("value")
    ui.dialog.get_by_label("New node").select_option(choice)
    ui.does("Replace", "The change has begun.")
    settles(api, 3)
    expect(ui.row(f":{lost.port}")).to_have_count(0)


def drain(ui, api, cluster):
    last = cluster.nodes[-1]
    ui.enter(api, "cluster", "Cluster")
    order(ui, "Drain", last)
    ui.does("Drain", "The change has begun.")
    settles(api, 2)
    expect(ui.button(f"Drain: 127.0.0.1:{last.port}")).to_have_count(0)
    ui.audit("cluster-drained")


def no_majority(ui, api, cluster):
    """Of the two nodes that are left, one dies."""
    ui.enter(api, "queues/orders/messages", "orders")
    ui.open("Send message", {"Body": "with one of two"})
    cluster.nodes[1].kill()
    ui.refused("Send", "Too few nodes answer.")
    ui.audit("no-majority")


FIRST_VIEW = """window.firstView = new Promise((seen) => new MutationObserver((_, observer) => {
  if (!document.querySelector("tbody tr")) return;
  observer.disconnect();
  requestAnimationFrame(() => seen(performance.now()));
}).observe(document, { childList: true, subtree: true }));"""


def first_views(ui, token):
    """Prints the time from the start of a load to the frame with the table's rows."""
    # A tab that is not watched: reporting each request to this script takes the browser longer than the request.
    context = ui.context.browser.new_context(ignore_https_errors=True, viewport=WIDE)
    context.add_init_script(f"if (location.host) sessionStorage.setItem('tertulia.token', '{token}'); {FIRST_VIEW}")
    page = context.new_page()
    session = context.new_cdp_session(page)
    # The cases take turns, so that a busy moment of the machine does not fall on one of them.
    cases = {(address, cache): [] for address in ("overview", "queues") for cache in ("empty", "filled")}
    for (address, cache), times in list(cases.items()) * LOADS:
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


def many_queues(ui, api, count):
    owner, began = Api(api.node, "many", register=True), time.monotonic()

    def for_each(method, path, body):
        def work(worker):
            client = catalog.Client(api.node, owner.token)
            for n in range(worker, count, WORKERS):
                until(f"{method} {path}", lambda: client.call(method, f"/v1/queues/tenant-{n:05}{path}", body)[0] < 300)
        with concurrent.futures.ThreadPoolExecutor(WORKERS) as pool:
            list(pool.map(work, range(WORKERS)))
    for_each("PUT", "", {})
    print(f"  {count:,} queues are made in {time.monotonic() - began:.0f} s")
    last = f"tenant-{count - 1:05}"
    owner.send(f"queues/{last}", ["deep"] * 7)
    ui.enter(owner, "queues", "Queues")
    ui.sees(f"1–50 of {count:,}")
    ui.press("Next")
    ui.sees("tenant-00050", f"51–100 of {count:,}")
    ui.press("Ready")
    expect(ui.rows().first).to_contain_text(last)
    ui.audit("queues-many")
    ui.fill({"Search queues": "t-0004"})
    expect(ui.rows()).to_have_count(10)
    ui.fill({"Search queues": "no such <name>"})
    ui.sees("Nothing found")
    ui.page.goto("about:blank")
    # The first view is measured where it takes longest: with messages in every queue.
    for_each("POST", "/messages", {"messages": [{"body": "shallow"}]})
    owner.send("queues/tenant-00059", ["deepest, and not among the oldest"] * 8)
    ui.go("", "Overview")
    expect(ui.rows().first).to_contain_text("tenant-00059")
    ui.page.goto("about:blank")
    first_views(ui, owner.token)


def scene(run, ui, *more):
    began = time.monotonic()
    try:
        run(ui, *more)
        ui.check()
    except (Differs, Error, AssertionError):
        print(f"{run.__name__} failed at {ui.page.url}: {ui.faults}", file=sys.stderr)
        if not ui.page.is_closed():
            print(ui.page.locator("body").inner_text()[-3000:], file=sys.stderr)
        raise
    print(f"  {run.__name__.replace('_', ' '):<18} {time.monotonic() - began:5.1f} s", flush=True)


def walk(browser, cluster, options, axe):
    def tab(at=0, **more):
        return Ui(browser, cluster.nodes[at], options, axe, **more)

    def apart(run, other, *more):
        scene(run, other, *more)
        other.close()

    ui = tab()
    policy = ui.page.goto(f"{ui.origin}/").headers.get("content-security-policy")
    want(policy == POLICY, f"the policy is {policy}")
    # The modules are served as one, in which a name of one would hide a global from another.
    names = re.findall(r"^(?:export )?(?:const|let|class|(?:async )?function) (\w+)", joined("MODULES"), re.M)
    hidden = ui.page.evaluate("names => names.filter((name) => Object.hasOwn(window, name))", names)
    want(names and not hidden, f"these names hide globals: {hidden}")
    scene(people.first_user, ui)
    scene(people.keyboard, ui)
    api = Api(cluster.nodes[0], "alice")
    for run in (*console_queues.SCENES, people.users, people.grants):
        scene(run, ui, api)
    bob = tab()
    scene(people.guest, ui, bob, api)
    bob.close()
    scene(people.credentials, ui, api)
    for run in (people.foreign_page, refusals.stale_messages, refusals.stale_subscription, refusals.stale_credentials):
        scene(run, ui, api)
    apart(refusals.stale_role, tab(), api)
    apart(refusals.bad_proxy, tab(), api)
    apart(spanish, tab(1, locale="es-ES"), api)
    apart(ailments, tab(), api)
    apart(people.too_fast, tab(), api)
    scene(grow, ui, api, cluster)
    scene(give_up, ui, api, cluster)
    scene(a_node_dies, ui, tab(2), api, cluster)
    scene(replace_it, ui, api, cluster)
    apart(people.sign_out, ui, api)
    apart(many_queues, tab(), api, options.queues)
    apart(drain, tab(), api, cluster)
    apart(no_majority, tab(), api, cluster)
    apart(refusals.restarts, tab(), api, cluster)
    refusals.check_all_were_met()


def main():
    parse = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parse.add_argument("binary")
    parse.add_argument("--pictures", type=Path)
    parse.add_argument("--from-disk", action="store_true")
    parse.add_argument("--queues", type=int, default=10_000, help="100 to 10,000")
    options = parse.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    try:
        check_texts()
        check_files()
        axe = install_axe()
        with Cluster(options.binary) as cluster, sync_playwright() as playwright:
            browser = playwright.chromium.launch(executable_path=CHROMIUM, args=FLAGS)
            walk(browser, cluster, options, axe)
            browser.close()
        want(all(COUNTS[name] for name in COUNTED), f"something was not tried: {COUNTS}")
    except (Differs, Error, AssertionError) as error:
        sys.exit(f"console: {error}")
    print("console: " + ", ".join(f"{COUNTS[name]} {name}" for name in COUNTED))


if __name__ == "__main__":
    main()
