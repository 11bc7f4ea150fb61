"""Runs the container of a Kubernetes pod as a local process, with the binary under test as its image.

A pod has its own network, mount and UTS namespaces, and a read-only root. They are anonymous, so they disappear with the
sandbox's processes. Requires root and `ip`.
"""

import ctypes
import http.client
import os
import re
import shlex
import shutil
import ssl
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from .client import NETWORK_ERRORS, Response
from .waiting import wait_until

TIMEOUT_SECONDS = 120
CLONE_NEWNET = 0x40000000


def hold_namespaces(sandbox, name, commands):
    """Runs shell commands in new namespaces, and returns the process that keeps those alive."""
    done = sandbox.directory / f"{name}.done"
    script = "\n".join([*commands, f"touch {done}", "exec sleep infinity"])
    process = sandbox.spawn(name, ["unshare", "--net", "--mount", "--uts", "sh", "-ec", script])

    def is_done():
        assert process.poll() is None, sandbox.log(name)
        return done.exists()

    wait_until(f"the namespaces of {name} exist", is_done, TIMEOUT_SECONDS)
    (sandbox.directory / f"{name}.log").unlink()
    return process


class PodNetwork:
    """A bridge that connects the pods, and the /etc directory that they share."""

    def __init__(self, sandbox):
        self.sandbox, self.pod_count, self.etc = sandbox, 0, sandbox.directory / "etc"
        self.etc.mkdir()
        self.etc.chmod(0o755)
        self._write("nsswitch.conf", "hosts: files\n")
        self.bridge = hold_namespaces(sandbox, "bridge", ["ip link add pods type bridge", "ip link set pods up"])

    def set_hosts(self, records):
        self._write("hosts", "".join(f"{address} {name}\n" for address, name in [("127.0.0.1", "localhost"), *records]))

    def _write(self, name, text):
        new = self.etc / "new"
        new.write_text(text)
        new.chmod(0o644)
        new.replace(self.etc / name)

    def allocate(self):
        """Returns an unused address, and the commands that connect a network namespace with it."""
        self.pod_count += 1
        address, port = f"10.244.0.{self.pod_count}", f"pod{self.pod_count}"
        return address, [
            f"ip link add eth0 type veth peer name {port} netns {self.bridge.pid}",
            f"nsenter -t {self.bridge.pid} --net ip link set {port} master pods up",
            f"ip address add {address}/24 dev eth0",
            "ip link set eth0 up",
            "ip link set lo up",
        ]


class Pod:
    """A pod with one container. `volumes` holds the directory of each volume, or the mode and text of its files."""

    def __init__(self, network, manifest, volumes):
        self.sandbox, self.manifest, self.name = network.sandbox, manifest, manifest["metadata"]["name"]
        (self.container,), self.security = manifest["spec"]["containers"], manifest["spec"]["securityContext"]
        self.is_ready, self.process, self._kill_at = None, None, None
        self.address, commands = network.allocate()
        self.root = self.sandbox.directory / self.address
        commands += [f"hostname {self.name}", *self._mount_commands(network.etc, volumes)]
        self.namespaces = hold_namespaces(self.sandbox, self.address, commands)

    def _mount_commands(self, etc, volumes):
        root = self.root
        yield f"umask 022; mkdir {root}; mount -t tmpfs -o mode=755 root {root}; cd {root}"
        yield "mkdir usr etc dev proc image; touch image/tertulia; ln -s usr/lib usr/lib64 ."
        yield f"mount -o bind,ro /usr usr; mount --bind {etc} etc; mount --rbind /dev dev; mount -t proc proc proc"
        yield f"mount -o bind,ro {shlex.quote(str(self.sandbox.binary))} image/tertulia"
        for mount in self.container["volumeMounts"]:
            source, target = self._create_volume(mount["name"], volumes[mount["name"]]), f".{mount['mountPath']}"
            yield f"mkdir -p {target}; mount -o bind,{'ro' if mount.get('readOnly') else 'rw'} {source} {target}"
        yield f"mount -o remount,bind,ro {root}"

    def _create_volume(self, name, content):
        """Returns a directory that belongs to root, and that the container can access only through `fsGroup`."""
        is_persistent = isinstance(content, Path)
        directory = content if is_persistent else self.sandbox.directory / f"{self.address}-{name}"
        directory.mkdir(exist_ok=True)
        os.chown(directory, 0, self.security["fsGroup"])
        directory.chmod(0o2770)
        if not is_persistent:
            mode, files = content
            for file_name, text in files.items():
                (directory / file_name).write_text(text)
                (directory / file_name).chmod(mode)
        return directory

    def environment(self):
        """Returns the container's variables, with references to pod fields and to earlier variables resolved."""
        metadata = self.manifest["metadata"]
        fields = {f"metadata.labels['{key}']": value for key, value in metadata["labels"].items()}
        fields["metadata.name"] = self.name
        env = {"TERTULIA_PORT": "tcp://10.96.0.2:7420"} if self.manifest["spec"]["enableServiceLinks"] else {}
        for variable in self.container["env"]:
            field = variable.get("valueFrom", {}).get("fieldRef")
            env[variable["name"]] = fields.get(field["fieldPath"], "") if field else expand(variable["value"], env)
        return env

    def _command(self, args):
        user = f"{self.security['runAsUser']}:{self.security['runAsGroup']}"
        return [
            shutil.which("nsenter"),
            "-t",
            str(self.namespaces.pid),
            "--net",
            "--mount",
            "--uts",
            shutil.which("chroot"),
            f"--userspec={user}",
            f"--groups={self.security['fsGroup']}",
            self.root,
            "/image/tertulia",
            *args,
        ]

    def start(self):
        env = self.environment()
        self.process = self.sandbox.spawn(
            self.name, self._command(expand(arg, env) for arg in self.container["args"]), env
        )

    def exec(self, *args, **env):
        """Runs `tertulia` as `kubectl exec` does, and returns the completed process."""
        return subprocess.run(
            self._command(args),
            env=self.environment() | env,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_SECONDS,
        )

    def terminate(self):
        """Sends SIGTERM on the first call. Returns whether the pod is gone, and checks that it needed no SIGKILL."""
        if self._kill_at is None:
            self.is_ready, self._kill_at = (
                False,
                time.monotonic() + self.manifest["spec"]["terminationGracePeriodSeconds"],
            )
            self.process.terminate()
        if self.process.poll() is None:
            assert time.monotonic() < self._kill_at, f"{self.name} outlived its termination grace period"
            return False
        self.namespaces.kill()
        self.namespaces.wait()
        return True

    def probe(self):
        """Updates and returns `is_ready`. Checks that the other probes do not fail once the container responds."""
        assert self.process.poll() is None, f"{self.name} exited with {self.process.returncode}"
        readiness = self.get("readinessProbe")
        self.is_ready = readiness is not None and readiness.status == 200
        if readiness and not self.is_ready:
            for response in filter(None, map(self.get, ["startupProbe", "livenessProbe"])):
                assert response.status == 200, response
        return self.is_ready

    def get(self, probe):
        """Returns the `Response` to a probe, or None. Like the kubelet, it does not verify the certificate."""
        action = self.container[probe]["httpGet"]
        assert action["scheme"] == "HTTPS"
        port = next(port["containerPort"] for port in self.container["ports"] if port["name"] == action["port"])
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        connection = http.client.HTTPSConnection(self.address, port, timeout=TIMEOUT_SECONDS, context=context)
        try:
            # Only the thread that connects enters the pod's network namespace.
            with ThreadPoolExecutor(1, initializer=self._enter_network) as thread:
                thread.submit(connection.connect).result()
            connection.request("GET", action["path"])
            return Response(f"{self.name} {probe}", connection.getresponse())
        except NETWORK_ERRORS:
            return None
        finally:
            connection.close()

    def _enter_network(self):
        with open(f"/proc/{self.namespaces.pid}/ns/net") as namespace:
            assert ctypes.CDLL(None).setns(namespace.fileno(), CLONE_NEWNET) == 0


def expand(text, env):
    return re.sub(r"\$\((\w+)\)", lambda reference: env.get(reference[1], reference[0]), text)
