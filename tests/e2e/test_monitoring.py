#!/usr/bin/env python3
"""Runs the queries of docker/dashboard.json and the rules of docker/alerts.yml against three nodes.

    tests/dashboard.py path/to/tertulia

Needs `prometheus` and `promtool`. Prometheus runs with docker/prometheus.yml, first without an API
key and then with one. Ports: DASHBOARD_PORT, or 18700, and those up to 30 above.
"""

import contextlib
import json
import os
import pathlib
import re
import signal
import subprocess
import sys
import time
import urllib.parse
import urllib.request

import catalog

catalog.PORT = int(os.environ.get("DASHBOARD_PORT", "18700"))
PROMETHEUS = f"127.0.0.1:{catalog.PORT + 30}"
ROOT = pathlib.Path(__file__).resolve().parent.parent
DOCKER = ROOT / "docker"
WAIT_SECONDS = catalog.WAIT_SECONDS = 30
# What each queue is to hold. All sums differ, so that no number can stand in for another.
QUEUES = {
    "orders": {"ready": 11, "leased": 5, "delayed": 3, "dead": 2},
    "mail": {"ready": 7, "leased": 1, "delayed": 6, "dead": 0},
    "reports": {"ready": 4, "leased": 2, "delayed": 1, "dead": 4},
}
# Alerts that may be raised with reason. How fast the disk fills is up to the machine. The dead letters above count as
# new if a scrape falls between two of them.
EITHER_WAY = {"TertuliaDiskLow", "TertuliaNewDeadLetters"}


def expect(what, look, wanted):
    """Waits until `look` gives what is wanted."""
    end = time.monotonic() + WAIT_SECONDS
    while (found := look()) != wanted:
        if time.monotonic() > end:
            raise SystemExit(f"dashboard: {what}: {found}, not {wanted}")
        time.sleep(0.3)


def tell(count, what):
    print(f"{count:3} {what}", flush=True)
    if not count:
        raise SystemExit(f"dashboard: no {what}")


def ask(path, **query):
    url = f"http://{PROMETHEUS}/api/v1/{path}?{urllib.parse.urlencode(query)}"
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=10) as it:
        return json.load(it)["data"]


def values(query, label=""):
    """The numbers that a query gives now, by one of their labels."""
    found = ask("query", query=query.replace("$__rate_interval", "1m"))["result"]
    return {it["metric"].get(label, ""): float(it["value"][1])
            for it in found if it["value"][1] != "NaN"}


def nodes_up():
    with contextlib.suppress(OSError):
        return values("sum(up)").get("")


@contextlib.contextmanager
def prometheus(cluster):
    folder = pathlib.Path(cluster.folder)
    config = (DOCKER / "prometheus.yml").read_text().replace(": 5s", ": 1s")
    config = config.replace("alerts.yml", json.dumps(str(DOCKER / "alerts.yml")))
    config = config.replace("/trust/", f"{folder}/node-1/").replace("/prometheus/", f"{folder}/")
    for at, node in enumerate(cluster.nodes):
        config = config.replace(f"node-{at + 1}:7420", f"localhost:{node.port}")
    (folder / "prometheus.yml").write_text(config)
    (folder / "api-key").write_text("\n")
    process = subprocess.Popen([
        "prometheus", f"--config.file={folder}/prometheus.yml", "--log.level=error",
        f"--storage.tsdb.path={folder}/series", f"--web.listen-address={PROMETHEUS}"])
    try:
        expect("nodes that Prometheus reaches", nodes_up, catalog.NODES)
        yield folder / "api-key"
    finally:
        process.kill()
        process.wait()


def post(client, path, body, wanted):
    return json.loads(client.call("POST", f"/v1/{path}", body, wanted)[1] or "{}")


def fill(client, path, ready=0, leased=0, delayed=0, dead=0, done=0):
    """Leaves so many messages in each state. `done` more are sent, received and acknowledged."""
    messages = [{"body": "now"}] * (ready + leased + dead + done)
    messages += [{"body": "later", "delay_seconds": 3600}] * delayed
    post(client, f"{path.split('/subscriptions')[0]}/messages", {"messages": messages}, 201)
    for n in range(leased + dead + done):
        got = post(client, f"{path}/leases", {"lease_seconds": 600, "wait_seconds": 10}, 200)
        lease = f"{path}/leases/{got['messages'][0]['receipt']}"
        if n < dead:
            post(client, f"{lease}/releases", {"outcome": "poison"}, 204)
        elif n < dead + done:
            client.call("DELETE", f"/v1/{lease}", None, 204)


def check_counts(panels, by_queue):
    """The panels show what the queues hold: each message once."""
    totals = {state: sum(it[state] for it in QUEUES.values()) for state in QUEUES["orders"]}
    shown = [(state.title(), "", {"": count}) for state, count in totals.items()]
    shown.append(("Messages by state", "state", totals))
    if by_queue:
        for title, states in (("Backlog", ["ready", "leased"]), ("Dead letters", ["dead"])):
            held = {name: sum(it[state] for state in states) for name, it in QUEUES.items()}
            shown.append((f"{title} by queue", "queue", held | {"news/all": 0}))
    for title, label, wanted in shown:
        expect(title, lambda: values(panels[title][0], label), wanted)
    return sum(len(wanted) for _, _, wanted in shown)


def rules():
    return [rule for group in ask("rules")["groups"] for rule in group["rules"]]


def alerts():
    """The alerts that are pending or firing."""
    return {it["name"] for it in rules() if it["state"] != "inactive"} - EITHER_WAY


def check(cluster, key_file):
    panels = json.loads((DOCKER / "dashboard.json").read_text())["panels"]
    panels = {it["title"]: [target["expr"] for target in it["targets"]] for it in panels}
    queries = [query for some in panels.values() for query in some]
    root, news = cluster.root(), "topics/news/subscriptions/all"
    for path in ["topics/news", news, *(f"queues/{name}" for name in QUEUES)]:
        root.call("PUT", f"/v1/{path}", {}, 201)
    fill(root, news, done=1)
    for at, (name, counts) in enumerate(QUEUES.items()):
        fill(cluster.root(at), f"queues/{name}", **counts, done=2)

    tell(check_counts(panels, False), "true counts without an API key")
    expect("queues named without a key", lambda: values("tertulia_queue_messages", "queue"), {})
    key_file.write_text(post(root, "api-keys", {"name": "prometheus"}, 201)["secret"] + "\n")
    tell(check_counts(panels, True), "true counts with one")

    # A rate needs requests between two scrapes.
    fill(root, news, done=1)
    expect("queries without series", lambda: [it for it in queries if not values(it)], [])
    tell(len(queries), f"queries of {len(panels)} panels give series")

    expect("rules that fail", lambda: [it["name"] for it in rules() if it["health"] != "ok"], [])
    tell(len(rules()), "rules are evaluated")
    names = set(re.findall(r"tertulia_\w+", " ".join(queries + [it["query"] for it in rules()])))
    expect("unknown metrics", lambda: names - set(ask("label/__name__/values")), set())
    tell(len(names), "metrics that they name exist")

    # An alert may be pending for a moment: its rule has a `for` to that end.
    fired = 'count_over_time(ALERTS{alertstate="firing"}[1h])'
    raised = values(fired, "alertname").keys() - EITHER_WAY
    expect("alerts of a healthy cluster", lambda: raised | alerts(), set())
    expect("nodes down", lambda: values(panels["Nodes down"][0]), {"": 0})
    # The node that dispatches the most, so that the others have to take over.
    held = values("sum by (instance) (tertulia_messages)", "instance")
    max(cluster.nodes, key=lambda node: held[f"localhost:{node.port}"]).kill()
    expect("alerts after a kill", alerts, {"TertuliaNodeDown", "TertuliaUnderReplicated"})
    tell(len(alerts()), "alerts after a node is killed, and none before")
    for title, wanted in (("Nodes down", 1), ("Under-replicated", len(QUEUES) + 1)):
        expect(title, lambda: values(panels[title][0]), {"": wanted})
    tell(check_counts(panels, True), "true counts without that node")


def main():
    if len(sys.argv) != 2:
        raise SystemExit(__doc__)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    subprocess.run(["promtool", "check", "rules", "alerts.yml"], cwd=DOCKER, check=True)
    with catalog.Cluster(os.path.realpath(sys.argv[1])) as cluster, prometheus(cluster) as key_file:
        check(cluster, key_file)


if __name__ == "__main__":
    main()
