"""Injects disk and network faults without root. Needs a C compiler, and a binary that is dynamically linked to glibc."""

import signal
import subprocess
from pathlib import Path

from .proxy import Proxy


def compile_library(sandbox, name):
    library = sandbox.directory / f"{name}.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, Path(__file__).with_name(f"{name}.c"), "-ldl"], check=True)
    return library


def reboot(nodes, clock_offset_seconds=0):
    """Makes stopped nodes see a rebooted machine when they start."""
    sandbox = nodes[0].sandbox
    library, boot_id = compile_library(sandbox, "reboot"), sandbox.directory / "boot_id"
    boot_id.write_text("another boot")
    for node in nodes:
        node.extra_env = {
            "LD_PRELOAD": str(library),
            "BOOT_ID_FILE": str(boot_id),
            "CLOCK_OFFSET_SECONDS": str(clock_offset_seconds),
        }


class Faults:
    """Controls the faults of `nodes`. Create it before they start.

    TCP faults require `proxied`. `proxies[source, target]` then carries the connections that `source` opens to `target`.
    """

    def __init__(self, nodes, proxied=False):
        sandbox = nodes[0].sandbox
        self.nodes, self.proxies, self._directory = list(nodes), {}, sandbox.directory / "faults"
        library = compile_library(sandbox, "faults")
        # The proxies listen on the unused ports in the range of their target.
        for offset, source in enumerate(nodes, start=2):
            (self._directory / source.name).mkdir(parents=True)
            source.extra_env |= {"LD_PRELOAD": str(library), "FAULT_DIR": str(self._directory / source.name)}
            if proxied:
                source.extra_env["FAULT_PORT_OFFSET"] = str(offset)
                for target in nodes:
                    self.proxies[source, target] = Proxy(sandbox, target.peer_port + offset, target.peer_port)

    def inject(self, node, fault):
        """Activates one of the faults that faults.c lists."""
        (self._directory / node.name / fault).touch()

    def add_bad_page(self, node, file, page):
        """Makes a 4 KiB page of a file in the store unreadable until the node overwrites it."""
        self.inject(node, f"bad_{(node.data_dir / 'store' / file).stat().st_ino}_{page}")

    def has_bad_page(self, node):
        return any((self._directory / node.name).glob("bad_*"))

    def freeze(self, node):
        node.freeze()

    def block_tcp(self, sources, targets):
        """Blocks the connections that `sources` open to `targets`. Connections in the other direction still work."""
        for source in sources:
            for target in targets:
                self.proxies[source, target].block()

    def block_udp(self, sources, targets):
        for source in sources:
            for target in targets:
                self.inject(source, f"drop_udp_{target.peer_port}")

    def partition(self, left, right):
        """Blocks TCP and UDP in both directions between two lists of nodes."""
        for sources, targets in (left, right), (right, left):
            self.block_tcp(sources, targets)
            self.block_udp(sources, targets)

    def clear(self):
        """Ends every fault."""
        for file in list(self._directory.glob("*/*")):
            file.unlink()
        for proxy in self.proxies.values():
            proxy.reset()
        for node in self.nodes:
            node.process.send_signal(signal.SIGCONT)
