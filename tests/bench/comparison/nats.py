"""Installs NATS, and starts a JetStream cluster in a sandbox. The class has the interface of those in `brokers`."""

import contextlib
import http.client
import json
import platform
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from harness import wait_until

# Earlier versions flush much more often with `sync_interval: always`, so a comparison with them would flatter us.
VERSION_MIN = (2, 14)
START_TIMEOUT_SECONDS = 60
REPLICAS = 3
DEBIAN_KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"
INSTALL_HINT = "pass --nats with the path of a nats-server, or leave it out of --peers"


def install(directory):
    """Unpacks the package of Debian unstable, because that of a stable release is too old. Returns the binary.

    Apt gets its own sources and lists, so this needs no root and does not change the system.
    """
    binary = directory / "usr/sbin/nats-server"
    if binary.exists():
        return binary

    with tempfile.TemporaryDirectory() as temporary:
        work = Path(temporary)
        (work / "lists/partial").mkdir(parents=True)
        (work / "sources.list").write_text(f"deb [signed-by={DEBIAN_KEYRING}] {_debian_mirror()} unstable main\n")
        (work / "apt.conf").write_text(
            f'Dir::Etc::SourceList "{work}/sources.list";\n'
            'Dir::Etc::SourceParts "-";\n'
            f'Dir::State::Lists "{work}/lists";\n'
            f'Dir::Cache "{work}";\n'
            # These hooks maintain the system's caches.
            "#clear APT::Update;\n"
        )

        for arguments in (["update"], ["download", "nats-server"]):
            subprocess.run(["apt-get", "-q", "-c", "apt.conf", *arguments], cwd=work, check=True, stdout=sys.stderr)

        directory.mkdir(parents=True, exist_ok=True)
        subprocess.run(["dpkg-deb", "--extract", next(work.glob("*.deb")), directory], check=True)
    return binary


def _debian_mirror():
    """Returns the mirror from which this system gets its own release."""
    system = platform.freedesktop_os_release()
    if system["ID"] != "debian" or not shutil.which("apt-get"):
        sys.exit(f"NATS is installed automatically only on Debian; {INSTALL_HINT}")

    query = ["apt-get", "indextargets", "--no-release-info", "--format", "$(REPO_URI)"]
    filters = [f"Release: {system.get('VERSION_CODENAME')}", "Component: main"]
    mirrors = subprocess.check_output([*query, *filters], text=True).split()
    if not mirrors:
        sys.exit(f"apt has no source for this release of Debian; {INSTALL_HINT}")
    return mirrors[0]


class Nats:
    """Nodes without TLS or authentication, which flush every write before they confirm it."""

    def __init__(self, sandbox, size, options):
        self.sandbox = sandbox
        self.env = {}
        self.version = _checked_version(options.nats)
        self._replicas = min(size, REPLICAS)

        # Each node has three ports: for clients, for the other nodes, and for monitoring.
        ports = [sandbox.allocate_ports() for _ in range(size)]
        processes = [self._spawn(port, ports, options) for port in ports]
        for port, process in zip(ports, processes):
            self._wait_until_healthy(port, process)
        if size > 1:
            wait_until("NATS has all its nodes", lambda: _is_complete(ports), START_TIMEOUT_SECONDS, interval=0.2)

        self.pids = [process.pid for process in processes]
        self.endpoints = [f"127.0.0.1:{port}" for port in ports]
        # The load generator makes the first endpoint the leader of the stream and of its consumer.
        self.fastest_endpoints = self.endpoints[:1]

    def _spawn(self, port, ports, options):
        name = f"nats{port}"
        config = {
            "server_name": name,
            "listen": f"127.0.0.1:{port}",
            "http": f"127.0.0.1:{port + 2}",
            "jetstream": {"store_dir": str(self.sandbox.directory / name), "sync_interval": "always"},
        }
        if len(ports) > 1:
            routes = [f"nats://127.0.0.1:{peer + 1}" for peer in ports]
            config["cluster"] = {"name": "bench", "listen": f"127.0.0.1:{port + 1}", "routes": routes}

        file = self.sandbox.directory / f"{name}.conf"
        file.write_text(json.dumps(config, indent=1))

        env = {"GOMAXPROCS": str(options.nats_threads)} if options.nats_threads else {}
        return self.sandbox.spawn(name, [options.nats, "--config", file], env)

    def _wait_until_healthy(self, port, process):
        name = f"nats{port}"

        def is_healthy():
            assert process.poll() is None, f"{name} exited with {process.returncode}:\n{self.sandbox.log(name)[-3000:]}"
            return _monitor(port, "/healthz").get("status") == "ok"

        wait_until(f"{name} is healthy", is_healthy, START_TIMEOUT_SECONDS, interval=0.2)
        assert _monitor(port, "/jsz")["config"].get("sync_always"), f"{name} does not flush every write"

    def flags(self, workload):
        return workload.nats and [*workload.nats.split(), "--replicas", str(self._replicas)]

    def prepare_failover(self, queue, has_default_lease):
        """Returns the index of the node that will lead `queue`, and more flags for the load generator."""
        return 0, ["--create-at", self.endpoints[0]]


def _checked_version(binary):
    version = subprocess.check_output([binary, "--version"], text=True).strip()
    numbers = tuple(map(int, re.search(r"(\d+)\.(\d+)", version).groups()))
    if numbers < VERSION_MIN:
        sys.exit(f"{version} is older than {'.'.join(map(str, VERSION_MIN))}; {INSTALL_HINT}")
    return version


def _monitor(port, path):
    """Returns a page of the monitoring API of the node with this client port, or {} if it is not listening yet."""
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port + 2, timeout=10)) as connection:
        try:
            connection.request("GET", path)
            return json.load(connection.getresponse())
        except OSError:
            return {}


def _is_complete(ports):
    """Returns whether the cluster's leader can place replicas on all nodes. Only the leader lists the others."""
    for port in ports:
        others = _monitor(port, "/jsz").get("meta_cluster", {}).get("replicas") or []
        if sum(other["current"] and not other.get("offline") for other in others) == len(ports) - 1:
            return True
    return False
