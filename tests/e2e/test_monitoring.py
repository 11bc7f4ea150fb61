"""Runs the queries of docker/dashboard.json and the rules of docker/alerts.yml against three nodes.

Needs `prometheus` and `promtool`. Prometheus runs with docker/prometheus.yml, first without an API key and then with one.
"""

import contextlib
import functools
import json
import re
import urllib.parse
import urllib.request

import pytest

from harness import ROOT, wait_for_value

DOCKER = ROOT / "docker"
# What each queue is to hold. All sums differ, so that no number can stand in for another.
QUEUES = {
    "orders": {"ready": 11, "leased": 5, "delayed": 3, "dead": 2},
    "mail": {"ready": 7, "leased": 1, "delayed": 6, "dead": 0},
    "reports": {"ready": 4, "leased": 2, "delayed": 1, "dead": 4},
}
# Alerts that may be raised with reason. How fast the disk fills is up to the machine. The dead letters above count as
# new if a scrape falls between two of them.
EITHER_WAY = {"TertuliaDiskLow", "TertuliaNewDeadLetters"}


wait_for = functools.partial(wait_for_value, timeout=30, interval=0.3)


class Prometheus:
    """A Prometheus that scrapes the nodes every second, with the API key in `key_file`."""

    def __init__(self, sandbox, nodes):
        directory = sandbox.directory
        self.address, self.key_file = f"127.0.0.1:{sandbox.allocate_ports()}", directory / "api-key"
        config = (DOCKER / "prometheus.yml").read_text().replace(": 5s", ": 1s")
        config = config.replace("alerts.yml", json.dumps(str(DOCKER / "alerts.yml")))
        config = config.replace("/trust/", f"{nodes[0].data_dir}/").replace("/prometheus/", f"{directory}/")
        for number, node in enumerate(nodes, 1):
            config = config.replace(f"node-{number}:7420", f"localhost:{node.port}")
        (directory / "prometheus.yml").write_text(config)
        self.key_file.write_text("\n")
        sandbox.spawn("prometheus", [
            "prometheus", f"--config.file={directory}/prometheus.yml", "--log.level=error",
            f"--storage.tsdb.path={directory}/series", f"--web.listen-address={self.address}"])

    def get(self, path, **query):
        url = f"http://{self.address}/api/v1/{path}?{urllib.parse.urlencode(query)}"
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=10) as it:
            return json.load(it)["data"]

    def values(self, query, label=""):
        """The current results of a query, by one of their labels."""
        found = self.get("query", query=query.replace("$__rate_interval", "1m"))["result"]
        return {it["metric"].get(label, ""): float(it["value"][1]) for it in found if it["value"][1] != "NaN"}

    def nodes_up(self):
        with contextlib.suppress(OSError):
            return self.values("sum(up)").get("")

    def rules(self):
        return [rule for group in self.get("rules")["groups"] for rule in group["rules"]]

    def alerts(self):
        """The alerts that are pending or firing."""
        return {it["name"] for it in self.rules() if it["state"] != "inactive"} - EITHER_WAY


@pytest.fixture
def prometheus(sandbox, cluster):
    prometheus = Prometheus(sandbox, cluster.nodes)
    wait_for("nodes that Prometheus reaches", prometheus.nodes_up, len(cluster.nodes))
    return prometheus


def post(client, path, body, status):
    return client.expect(status, "POST", f"/v1/{path}", body)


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
            client.expect(204, "DELETE", f"/v1/{lease}")


def check_counts(prometheus, panels, by_queue):
    """The panels show what the queues hold: each message once."""
    totals = {state: sum(it[state] for it in QUEUES.values()) for state in QUEUES["orders"]}
    shown = [(state.title(), "", {"": count}) for state, count in totals.items()]
    shown.append(("Messages by state", "state", totals))
    if by_queue:
        for title, states in (("Backlog", ["ready", "leased"]), ("Dead letters", ["dead"])):
            held = {name: sum(it[state] for state in states) for name, it in QUEUES.items()}
            shown.append((f"{title} by queue", "queue", held | {"news/all": 0}))
    for title, label, wanted in shown:
        wait_for(title, lambda: prometheus.values(panels[title][0], label), wanted)


def test_alert_rules_are_valid(sandbox):
    sandbox.check("promtool", ["promtool", "check", "rules", "alerts.yml"], timeout=60, cwd=DOCKER)


def test_dashboard_and_alerts_reflect_the_cluster(cluster, prometheus):
    values, rules, alerts = prometheus.values, prometheus.rules, prometheus.alerts
    clients = [node.client("alice", timeout=60, retry_interval=1) for node in cluster.nodes]
    panels = json.loads((DOCKER / "dashboard.json").read_text())["panels"]
    panels = {it["title"]: [target["expr"] for target in it["targets"]] for it in panels}
    queries = [query for some in panels.values() for query in some]
    root, news = clients[0], "topics/news/subscriptions/all"
    for path in ["topics/news", news, *(f"queues/{name}" for name in QUEUES)]:
        root.expect(201, "PUT", f"/v1/{path}", {})
    fill(root, news, done=1)
    for at, (name, counts) in enumerate(QUEUES.items()):
        fill(clients[at], f"queues/{name}", **counts, done=2)

    check_counts(prometheus, panels, by_queue=False)
    wait_for("queues named without a key", lambda: values("tertulia_queue_messages", "queue"), {})
    prometheus.key_file.write_text(post(root, "api-keys", {"name": "prometheus"}, 201)["secret"] + "\n")
    check_counts(prometheus, panels, by_queue=True)

    # A rate needs requests between two scrapes.
    fill(root, news, done=1)
    wait_for("queries without series", lambda: [it for it in queries if not values(it)], [])
    assert queries

    wait_for("rules that fail", lambda: [it["name"] for it in rules() if it["health"] != "ok"], [])
    assert rules()
    names = set(re.findall(r"tertulia_\w+", " ".join(queries + [it["query"] for it in rules()])))
    wait_for("unknown metrics", lambda: names - set(prometheus.get("label/__name__/values")), set())
    assert names

    # An alert may be pending for a moment: its rule has a `for` to that end.
    fired = 'count_over_time(ALERTS{alertstate="firing"}[1h])'
    raised = values(fired, "alertname").keys() - EITHER_WAY
    wait_for("alerts of a healthy cluster", lambda: raised | alerts(), set())
    wait_for("nodes down", lambda: values(panels["Nodes down"][0]), {"": 0})
    # The node that dispatches the most, so that the others have to take over.
    held = values("sum by (instance) (tertulia_messages)", "instance")
    max(cluster.nodes, key=lambda node: held[f"localhost:{node.port}"]).kill()
    wait_for("alerts after a kill", alerts, {"TertuliaNodeDown", "TertuliaUnderReplicated"})
    for title, wanted in (("Nodes down", 1), ("Under-replicated", len(QUEUES) + 1)):
        wait_for(title, lambda: values(panels[title][0]), {"": wanted})
    check_counts(prometheus, panels, by_queue=True)
