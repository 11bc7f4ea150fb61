"""Starts a cluster of Tertulia or RabbitMQ in a sandbox. The classes have the same interface."""

import os
import re
import secrets
import subprocess
import time

from harness import wait_until

RABBITMQ_START_TIMEOUT_SECONDS = 180
# docs/design/performance.md explains these settings.
RABBITMQ_SETTINGS = {
    "tcp_listen_options.nodelay": "true",
    "quorum_queue.initial_cluster_size": 3,
    "quorum_queue.commands_soft_limit": 1024,
}
ERLANG_FLAGS = "+S 1:1 +stbt u +sbwt none +sbwtdcpu none +sbwtdio none"
FAILOVER_LEASE_SECONDS = 2


class Tertulia:
    """Nodes with default settings and one user."""

    def __init__(self, sandbox, size, options):
        self.cluster = sandbox.cluster(size).start()
        first = self.cluster.nodes[0]
        first.register("alice")
        self.pids = [node.process.pid for node in self.cluster.nodes]
        self.endpoints = self.fastest_endpoints = [node.url for node in self.cluster.nodes]
        self.env = {"TERTULIA_BENCH_TOKEN": self.cluster.tokens["alice"]}
        self.version = subprocess.check_output([sandbox.binary, "--version"], text=True).strip()
        self._flags = ["--ca", str(first.ca_file), *["--receive-keys"] * options.receive_keys]
        self._acks = options.acks
        self._has_raw_route = (
            "/v1/queues/{queue}/raw-messages" in first.client().expect(200, "GET", "/openapi.json")["paths"]
        )
        if not self._has_raw_route:
            self.version += ", which needs base64 for binary sends"

    def flags(self, workload):
        flags = [flag for flag in workload.tertulia.split() if flag != "--raw" or self._has_raw_route]
        return flags + self._flags + ([] if "--acks" in flags else ["--acks", self._acks])

    def prepare_failover(self, queue, has_default_lease):
        """Returns the index of the node that dispatches `queue`, and more flags for the load generator."""
        admin, path = self.cluster.nodes[0].admin, f"/v1/queues/{queue}"
        # A delivery that the fault interrupts is repeated when its lease expires, and the run has to wait for that.
        admin.expect(201, "PUT", path, {} if has_default_lease else {"lease_seconds": FAILOVER_LEASE_SECONDS})

        dispatcher = admin.expect(200, "GET", path)["stats"]["replicas"][0]["node"]
        nodes = [node.admin.expect(200, "GET", "/v1/cluster")["node"] for node in self.cluster.nodes]
        return nodes.index(dispatcher), []


class RabbitMQ:
    """Nodes without plugins, which find each other through a port mapper (epmd) of their own."""

    def __init__(self, sandbox, size, options, distribution_flags=""):
        self.sandbox, self.env = sandbox, {}
        self._bin, self._settings = options.rabbitmq / "bin", RABBITMQ_SETTINGS | dict(options.rabbitmq_setting)
        ports = [sandbox.allocate_ports() for _ in range(size)]
        self._names = [f"rabbit{port}@localhost" for port in ports]
        self._erlang_env = {
            "PATH": f"{self._bin}:{os.environ['PATH']}",
            "HOME": str(sandbox.directory),
            "LANG": "C.UTF-8",
            "ERL_EPMD_ADDRESS": "127.0.0.1",
            "ERL_EPMD_PORT": str(ports[0] + 2),
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": f"{options.erlang_flags} {distribution_flags}",
            "RABBITMQ_CTL_ERL_ARGS": distribution_flags,
            # Makes the start script exec the Erlang VM instead of running it as a child.
            "RUNNING_UNDER_SYSTEMD": "true",
        }
        cookie = sandbox.directory / ".erlang.cookie"
        cookie.write_text(secrets.token_hex())
        cookie.chmod(0o400)
        # Otherwise the first node starts it as a daemon, which would outlive the sandbox.
        sandbox.spawn("epmd", [self._bin / "epmd"], self._erlang_env)
        processes = [self._spawn(name, port) for name, port in zip(self._names, ports)]
        for name, process in zip(self._names, processes):
            self._wait_until_started(name, process)
        sandbox.check(
            "rabbitmqctl",
            [self._bin / "rabbitmqctl", "-n", self._names[0], "await_online_nodes", str(size)],
            RABBITMQ_START_TIMEOUT_SECONDS,
            env=self._erlang_env,
        )
        self.pids = [process.pid for process in processes]
        self.endpoints = [f"127.0.0.1:{port}" for port in ports]
        # The load generator creates each queue through the first endpoint, which makes that node its leader.
        self.fastest_endpoints = self.endpoints[:1] if options.rabbitmq_clients == "leader" else self.endpoints
        self.version = re.search(r"Starting (RabbitMQ \S+ on Erlang .*\])", sandbox.log(self._names[0]))[1]

    def _listener_settings(self, address):
        return {"listeners.tcp.1": address}

    def _spawn(self, name, port):
        directory = self.sandbox.directory / name
        directory.mkdir()
        settings = (
            self._settings
            | self._listener_settings(f"127.0.0.1:{port}")
            | {
                "distribution.listener.interface": "127.0.0.1",
                "cluster_formation.peer_discovery_backend": "classic_config",
            }
            | {f"cluster_formation.classic_config.nodes.{n}": peer for n, peer in enumerate(self._names, 1)}
        )
        (directory / "rabbitmq.conf").write_text("".join(f"{key} = {value}\n" for key, value in settings.items()))
        (directory / "plugins").write_text("[].\n")
        variables = {
            "NODENAME": name,
            "DIST_PORT": port + 1,
            "LOGS": "-",
            "LOG_BASE": directory,
            "MNESIA_BASE": directory / "data",
            "CONFIG_FILE": directory / "rabbitmq.conf",
            "ENABLED_PLUGINS_FILE": directory / "plugins",
        }
        env = self._erlang_env | {f"RABBITMQ_{key}": str(value) for key, value in variables.items()}
        return self.sandbox.spawn(name, [self._bin / "rabbitmq-server"], env)

    def _wait_until_started(self, name, process):
        def has_started():
            log = self.sandbox.log(name)
            assert process.poll() is None, f"{name} exited with {process.returncode}:\n{log[-3000:]}"
            return "Server startup complete" in log

        wait_until(f"{name} has started", has_started, RABBITMQ_START_TIMEOUT_SECONDS, interval=0.2)

    def flags(self, workload):
        return workload.rabbitmq and workload.rabbitmq.split()

    def prepare_failover(self, queue, has_default_lease):
        """Returns the index of the node that will lead `queue`, and more flags for the load generator."""
        return 0, ["--create-at", self.endpoints[0]]


class RabbitMQWithTls(RabbitMQ):
    """Like Tertulia, uses TLS for clients and mutual TLS between the nodes."""

    def __init__(self, sandbox, size, options):
        def create_certificate(name, *arguments):
            sandbox.check(
                "openssl",
                [
                    "openssl",
                    "req",
                    "-x509",
                    "-newkey",
                    "rsa:2048",
                    "-nodes",
                    "-subj",
                    f"/CN={name}",
                    "-keyout",
                    f"{name}.key",
                    "-out",
                    f"{name}.pem",
                    *arguments,
                ],
                60,
            )

        create_certificate("ca", "-addext", "keyUsage=keyCertSign")
        create_certificate(
            "node",
            "-CA",
            "ca.pem",
            "-CAkey",
            "ca.key",
            "-addext",
            "basicConstraints=CA:FALSE",
            "-addext",
            "subjectAltName=DNS:localhost,IP:127.0.0.1",
        )
        directory = sandbox.directory
        self._files = {
            "cacertfile": directory / "ca.pem",
            "certfile": directory / "node.pem",
            "keyfile": directory / "node.key",
        }
        terms = "".join(f'{{{key}, "{file}"}}, ' for key, file in self._files.items()) + "{verify, verify_peer}"
        config = directory / "distribution.config"
        config.write_text(f"[{{server, [{terms}]}}, {{client, [{terms}]}}].\n")
        super().__init__(sandbox, size, options, f"-proto_dist inet_tls -ssl_dist_optfile {config}")

    def _listener_settings(self, address):
        files = {f"ssl_options.{key}": file for key, file in self._files.items()}
        return {"listeners.tcp": "none", "listeners.ssl.1": address} | files

    def flags(self, workload):
        flags = super().flags(workload)
        return flags and [*flags, "--ca", str(self._files["cacertfile"])]


def wait_until_idle(brokers, timeout=3, interval=0.1):
    """Waits until the brokers use less than a tenth of a core, so that no run pays for the cleanup of the previous one."""

    def cpu_seconds():
        # The clock id is the one that `clock_getcpuclockid` returns.
        return sum(time.clock_gettime(~pid << 3 | 2) for broker in brokers for pid in broker.pids)

    deadline = time.monotonic() + timeout
    while time.monotonic() < deadline:
        before = cpu_seconds()
        time.sleep(interval)
        if cpu_seconds() - before < interval / 10:
            return
