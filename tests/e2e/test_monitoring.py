"""Runs the queries in docker/dashboard.json and the rules in docker/alerts.yml against a three-node cluster.

Requires `prometheus` and `promtool`. Prometheus uses docker/prometheus.yml, first without an API key and then with one.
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
# The message counts to set up in each queue. All totals differ, so a query for the wrong state cannot pass by accident.
QUEUES = {
    "orders": {"ready": 11, "leased": 5, "delayed": 3, "dead": 2},
    "mail": {"ready": 7, "leased": 1, "delayed": 6, "dead": 0},
    "reports": {"ready": 4, "leased": 2, "delayed": 1, "dead": 4},
}
# Alerts that can legitimately trigger during the test. Disk usage depends on the machine, and the dead letters above
# count as new if a scrape happens while they are being created.
IGNORED_ALERTS = {"TertuliaDiskSpaceLow", "TertuliaNewDeadLetters"}


wait_for = functools.partial(wait_for_value, timeout=30, interval=0.3)


class Prometheus:
    """A Prometheus server that scrapes the nodes every second, using the API key in `key_file`."""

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
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=10) as response:
            return json.load(response)["data"]

    def values(self, query, label=""):
        """Returns the current results of a query, keyed by the value of `label`."""
        series = self.get("query", query=query.replace("$__rate_interval", "1m"))["result"]
        return {it["metric"].get(label, ""): float(it["value"][1]) for it in series if it["value"][1] != "NaN"}

    def nodes_up(self):
        with contextlib.suppress(OSError):
            return self.values("sum(up)").get("")

    def rules(self):
        return [rule for group in self.get("rules")["groups"] for rule in group["rules"]]

    def alerts(self):
        """Returns the names of the pending and firing alerts."""
        return {it["name"] for it in self.rules() if it["state"] != "inactive"} - IGNORED_ALERTS


@pytest.fixture
def prometheus(sandbox, cluster):
    prometheus = Prometheus(sandbox, cluster.nodes)
    wait_for("scrape targets up", prometheus.nodes_up, len(cluster.nodes))
    return prometheus


def post(client, path, body, status):
    return client.expect(status, "POST", f"/v1/{path}", body)


def populate_source(client, path, ready=0, leased=0, delayed=0, dead=0, acked=0):
    """Puts the given number of messages in each state. Another `acked` messages are sent, received and acknowledged."""
    messages = [{"body": "now"}] * (ready + leased + dead + acked)
    messages += [{"body": "later", "delay_seconds": 3600}] * delayed
    post(client, f"{path.split('/subscriptions')[0]}/messages", {"messages": messages}, 201)
    for n in range(leased + dead + acked):
        response = post(client, f"{path}/leases", {"lease_seconds": 600, "wait_seconds": 10}, 200)
        lease = f"{path}/leases/{response['messages'][0]['receipt']}"
        if n < dead:
            post(client, f"{lease}/releases", {"outcome": "poison"}, 204)
        elif n < dead + acked:
            client.expect(204, "DELETE", f"/v1/{lease}")


def check_counts(prometheus, panels, by_queue):
    """Checks that the panels match the contents of the queues, and count each message exactly once."""
    totals = {state: sum(it[state] for it in QUEUES.values()) for state in QUEUES["orders"]}
    checks = [(state.title(), "", {"": count}) for state, count in totals.items()]
    checks.append(("Messages by state", "state", totals))
    if by_queue:
        for title, states in (("Backlog", ["ready", "leased"]), ("Dead letters", ["dead"])):
            counts = {name: sum(it[state] for state in states) for name, it in QUEUES.items()}
            checks.append((f"{title} by queue", "queue", counts | {"news/all": 0}))
    for title, label, expected in checks:
        wait_for(title, lambda: prometheus.values(panels[title][0], label), expected)


def test_alert_rules_are_valid(sandbox):
    sandbox.check("promtool", ["promtool", "check", "rules", "alerts.yml"], timeout=60, cwd=DOCKER)


def test_dashboard_and_alerts_reflect_the_cluster(cluster, prometheus):
    values, rules, alerts = prometheus.values, prometheus.rules, prometheus.alerts
    clients = [node.client("alice", timeout=60, retry_interval=1) for node in cluster.nodes]
    panels = json.loads((DOCKER / "dashboard.json").read_text())["panels"]
    panels = {it["title"]: [target["expr"] for target in it["targets"]] for it in panels}
    queries = [query for targets in panels.values() for query in targets]
    admin, subscription = clients[0], "topics/news/subscriptions/all"
    for path in ["topics/news", subscription, *(f"queues/{name}" for name in QUEUES)]:
        admin.expect(201, "PUT", f"/v1/{path}", {})
    populate_source(admin, subscription, acked=1)
    for index, (name, counts) in enumerate(QUEUES.items()):
        populate_source(clients[index], f"queues/{name}", **counts, acked=2)

    check_counts(prometheus, panels, by_queue=False)
    wait_for("per-queue metrics without an API key", lambda: values("tertulia_queue_messages", "queue"), {})
    prometheus.key_file.write_text(post(admin, "api-keys", {"name": "prometheus"}, 201)["secret"] + "\n")
    check_counts(prometheus, panels, by_queue=True)

    # rate() needs traffic between two scrapes.
    populate_source(admin, subscription, acked=1)
    wait_for("queries without series", lambda: [it for it in queries if not values(it)], [])
    assert queries

    wait_for("failing rules", lambda: [it["name"] for it in rules() if it["health"] != "ok"], [])
    assert rules()
    names = set(re.findall(r"tertulia_\w+", " ".join(queries + [it["query"] for it in rules()])))
    wait_for("unknown metrics", lambda: names - set(prometheus.get("label/__name__/values")), set())
    assert names

    # An alert may be pending briefly, which is what its `for` clause allows, but none may have fired.
    fired_query = 'count_over_time(ALERTS{alertstate="firing"}[1h])'
    fired = values(fired_query, "alertname").keys() - IGNORED_ALERTS
    wait_for("alerts on a healthy cluster", lambda: fired | alerts(), set())
    wait_for("nodes down", lambda: values(panels["Nodes down"][0]), {"": 0})
    # Kill the node that dispatches the most messages, to force a failover.
    dispatched = values("sum by (instance) (tertulia_messages)", "instance")
    max(cluster.nodes, key=lambda node: dispatched[f"localhost:{node.port}"]).kill()
    wait_for("alerts after killing a node", alerts, {"TertuliaNodeDown", "TertuliaQueuesUnderReplicated"})
    for title, expected in (("Nodes down", 1), ("Under-replicated", len(QUEUES) + 1)):
        wait_for(title, lambda: values(panels[title][0]), {"": expected})
    check_counts(prometheus, panels, by_queue=True)
