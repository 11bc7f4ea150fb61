"""A real Prometheus server that uses docker/prometheus.yml and docker/alerts.yml. Requires `prometheus`."""

import contextlib
import json
import re
import signal
import urllib.parse
import urllib.request

from . import ROOT

DOCKER = ROOT / "docker"


class Prometheus:
    """Scrapes the nodes and evaluates the rules every `interval_seconds`, using the API key in `key_file`."""

    def __init__(self, sandbox, nodes, interval_seconds):
        self.directory, self.interval_seconds = sandbox.directory, interval_seconds
        self.address, self.key_file = f"127.0.0.1:{sandbox.allocate_ports()}", self.directory / "api-key"
        self._write_config(nodes)
        self.key_file.write_text("\n")
        self.process = sandbox.spawn(
            "prometheus",
            [
                "prometheus",
                f"--config.file={self.directory}/prometheus.yml",
                "--log.level=error",
                f"--storage.tsdb.path={self.directory}/series",
                f"--web.listen-address={self.address}",
            ],
        )

    def _write_config(self, nodes):
        config = (DOCKER / "prometheus.yml").read_text().replace(": 5s", f": {self.interval_seconds}s")
        config = config.replace("alerts.yml", json.dumps(str(DOCKER / "alerts.yml")))
        config = config.replace("/trust/", f"{nodes[0].data_dir}/").replace("/prometheus/", f"{self.directory}/")
        config = re.sub(r"(?<=targets: ).*", json.dumps([f"localhost:{node.port}" for node in nodes]), config)
        (self.directory / "prometheus.yml").write_text(config)

    def set_targets(self, nodes):
        self._write_config(nodes)
        self.process.send_signal(signal.SIGHUP)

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
