"""A real Kubernetes control plane, whose pods run as local processes.

Requires root, `ip`, `openssl`, `etcd`, `kube-apiserver`, `kube-controller-manager` and `helm`. `Kubernetes.sync` stands
in for the scheduler, the kubelet and DNS. It implements only what the Helm chart uses.
"""

import base64
import json
import os
import secrets
import subprocess

from .client import NETWORK_ERRORS, Client
from .pods import Pod, PodNetwork
from .waiting import wait_until

NAMESPACE = "brokers"
CORE = f"/api/v1/namespaces/{NAMESPACE}"
APPS = f"/apis/apps/v1/namespaces/{NAMESPACE}"
DOMAIN = f"{NAMESPACE}.svc.cluster.local"
ZONES = ["zone-a", "zone-b", "zone-c"]
CONTROLLERS = "statefulset,disruption,garbagecollector,serviceaccount,pvc-protection"
TIMEOUT_SECONDS = 180


def self_signed_certificate(sandbox, host):
    """Returns the paths of a new certificate and its key."""
    certificate, key = sandbox.directory / f"{host}.crt", sandbox.directory / f"{host}.key"
    sandbox.check(
        "openssl",
        [
            "openssl",
            "req",
            "-x509",
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:prime256v1",
            "-nodes",
            "-days",
            "30",
            "-subj",
            f"/CN={host}",
            "-addext",
            f"subjectAltName=DNS:{host}",
            "-addext",
            "basicConstraints=CA:FALSE",
            "-keyout",
            key,
            "-out",
            certificate,
        ],
        TIMEOUT_SECONDS,
    )
    return certificate, key


class Kubernetes:
    """A cluster with one namespace, which enforces the `restricted` Pod Security Standard.

    `pods` holds the running `Pod`s by name. Pod N runs in zone N modulo 3, and every new pod gets a new IP address.
    """

    def __init__(self, sandbox):
        self.sandbox, self.network, self.pods = sandbox, PodNetwork(sandbox), {}
        self.kubeconfig = sandbox.directory / "kubeconfig"
        self._start_api_server()
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        self.api.expect(201, "POST", "/api/v1/namespaces", {"metadata": {"name": NAMESPACE, "labels": labels}})
        sandbox.spawn(
            "kube-controller-manager",
            [
                "kube-controller-manager",
                f"--kubeconfig={self.kubeconfig}",
                f"--controllers={CONTROLLERS}",
                "--leader-elect=false",
                "--secure-port=0",
            ],
        )

    def _start_api_server(self):
        sandbox, port, token = self.sandbox, self.sandbox.allocate_ports(), secrets.token_hex()
        etcd, etcd_peers = (f"http://127.0.0.1:{port + offset}" for offset in (1, 2))
        sandbox.spawn(
            "etcd",
            [
                "etcd",
                "--data-dir=etcd",
                "--unsafe-no-fsync",
                f"--listen-client-urls={etcd}",
                f"--advertise-client-urls={etcd}",
                f"--listen-peer-urls={etcd_peers}",
            ],
        )
        certificate, key = self_signed_certificate(sandbox, "localhost")
        (sandbox.directory / "tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
        server = sandbox.spawn(
            "kube-apiserver",
            [
                "kube-apiserver",
                f"--etcd-servers={etcd}",
                "--bind-address=127.0.0.1",
                f"--secure-port={port}",
                "--advertise-address=127.0.0.1",
                "--endpoint-reconciler-type=none",
                "--service-cluster-ip-range=10.96.0.0/24",
                f"--tls-cert-file={certificate}",
                f"--tls-private-key-file={key}",
                "--token-auth-file=tokens.csv",
                f"--service-account-key-file={certificate}",
                f"--service-account-signing-key-file={key}",
                "--service-account-issuer=https://localhost",
            ],
        )
        self.api = Client(port, certificate, f"Bearer {token}", timeout=TIMEOUT_SECONDS)
        self.kubeconfig.touch(0o600)
        self.kubeconfig.write_text(
            json.dumps(
                {
                    "current-context": "test",
                    "contexts": [
                        {"name": "test", "context": {"cluster": "test", "user": "test", "namespace": NAMESPACE}}
                    ],
                    "clusters": [
                        {
                            "name": "test",
                            "cluster": {
                                "server": f"https://localhost:{port}",
                                "certificate-authority": str(certificate),
                            },
                        }
                    ],
                    "users": [{"name": "test", "user": {"token": token}}],
                }
            )
        )

        def is_ready():
            assert server.poll() is None, f"kube-apiserver exited with {server.returncode}"
            try:
                return self.api.request("GET", "/readyz").status == 200
            except NETWORK_ERRORS:
                return False

        wait_until("kube-apiserver is ready", is_ready, TIMEOUT_SECONDS, interval=0.5)

    def helm(self, *args):
        """Runs Helm, and returns the completed process."""
        env = {"PATH": os.environ["PATH"], "HOME": self.sandbox.directory, "KUBECONFIG": self.kubeconfig}
        return subprocess.run(["helm", *args], env=env, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)

    def get(self, path):
        return self.api.expect(200, "GET", path)

    def delete(self, path):
        self.api.expect(200, "DELETE", path)

    def secret(self, name):
        """Returns the decoded values of a Secret."""
        return {
            key: base64.b64decode(value).decode() for key, value in self.get(f"{CORE}/secrets/{name}")["data"].items()
        }

    def wait_until(self, description, condition):
        """Runs the pods until `condition` holds, and returns its value."""

        def check():
            self.sync()
            return condition()

        return wait_until(description, check, TIMEOUT_SECONDS, interval=0.5)

    def sync(self):
        """Starts new pods, stops deleted ones, and updates DNS and the status of each pod. Fails if a container crashes."""
        manifests = self.get(f"{CORE}/pods")["items"]
        new = []
        for manifest in manifests:
            name = manifest["metadata"]["name"]
            if "deletionTimestamp" in manifest["metadata"]:
                if name not in self.pods or self.pods[name].terminate():
                    self.pods.pop(name, None)
                    self.delete(f"{CORE}/pods/{name}?gracePeriodSeconds=0")
            elif name in self.pods:
                self._report_status(self.pods[name])
            elif (volumes := self._volumes(manifest)) is not None:
                self.pods[name] = Pod(self.network, self._schedule(name), volumes)
                new.append(self.pods[name])
        self.network.set_hosts(self._dns_records())
        for pod in new:
            pod.start()

    def _schedule(self, name):
        # Kubernetes 1.35 adds the label when it binds a pod.
        zone = ZONES[int(name.rpartition("-")[2]) % len(ZONES)]
        self._patch(f"{CORE}/pods/{name}", {"metadata": {"labels": {"topology.kubernetes.io/zone": zone}}})
        binding = {"metadata": {"name": name}, "target": {"kind": "Node", "name": f"machine-of-{name}"}}
        self.api.expect(201, "POST", f"{CORE}/pods/{name}/binding", binding)
        return self.get(f"{CORE}/pods/{name}")

    def _volumes(self, manifest):
        """Returns the content of each volume: a directory, or the mode and text of its files. None if a claim is missing."""
        volumes = {}
        for volume in manifest["spec"]["volumes"]:
            if source := volume.get("persistentVolumeClaim"):
                claim = self.api.request("GET", f"{CORE}/persistentvolumeclaims/{source['claimName']}")
                if claim.status == 404 or "deletionTimestamp" in claim.json["metadata"]:
                    return None
                content = self.sandbox.directory / claim.json["metadata"]["uid"]
            elif source := volume.get("configMap"):
                content = source["defaultMode"], self.get(f"{CORE}/configmaps/{source['name']}")["data"]
            elif source := volume.get("secret"):
                content = source["defaultMode"], self.secret(source["secretName"])
            else:
                assert "emptyDir" in volume, volume
                content = 0, {}
            volumes[volume["name"]] = content
        return volumes

    def _report_status(self, pod):
        was_ready = pod.is_ready
        if pod.probe() != was_ready:
            conditions = [{"type": "Ready", "status": str(pod.is_ready)}]
            self._patch(f"{CORE}/pods/{pod.name}/status", {"status": {"phase": "Running", "conditions": conditions}})

    def _dns_records(self):
        """Returns pairs of an address and a name. A Service resolves to its pods, because there is no proxy."""
        records = []
        for service in self.get(f"{CORE}/services")["items"]:
            name, spec = service["metadata"]["name"], service["spec"]
            for pod in self.pods.values():
                is_selected = spec["selector"].items() <= pod.manifest["metadata"]["labels"].items()
                if is_selected and (pod.is_ready or spec.get("publishNotReadyAddresses")):
                    records += [(pod.address, host) for host in (name, f"{name}.{DOMAIN}")]
                    if spec["clusterIP"] == "None" and pod.manifest["spec"]["subdomain"] == name:
                        records.append((pod.address, f"{pod.name}.{name}.{DOMAIN}"))
        return records

    def _patch(self, path, patch):
        self.api.expect(200, "PATCH", path, patch, {"content-type": "application/merge-patch+json"})
