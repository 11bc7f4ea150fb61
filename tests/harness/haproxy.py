"""A real load balancer that uses docker/haproxy.cfg. Requires `haproxy`."""

import re

from . import ROOT


class HAProxy:
    """Passes TLS connections on to the `active` nodes, or to the `backups` if none of those is up."""

    def __init__(self, sandbox, active, backups=()):
        port = sandbox.allocate_ports()
        self.url = f"https://localhost:{port}"
        self._sandbox = sandbox
        config = (ROOT / "docker/haproxy.cfg").read_text().replace("/trust/ca.pem", str(active[0].ca_file))
        config = (
            re.sub(r"(?m)^ +server .*\n", "", config).replace(":7400", f"127.0.0.1:{port}") + "    option allbackups\n"
        )
        for node in *active, *backups:
            config += f"    server {node.name} 127.0.0.1:{node.port}{'' if node in active else ' backup'}\n"
        (sandbox.directory / "haproxy.cfg").write_text(config)
        self._spawn()

    def _spawn(self):
        self._process = self._sandbox.spawn("haproxy", ["haproxy", "-f", "haproxy.cfg"])

    def restart(self):
        """Drops all connections, and reads the first node's CA file again."""
        self._process.terminate()
        self._process.wait()
        self._spawn()
