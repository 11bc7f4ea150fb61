"""Several nodes that form a cluster."""

import base64
import os


class Cluster:
    """Nodes that share a secret, a seed list and their users' tokens. Create it with `Sandbox.cluster`."""

    def __init__(self, sandbox, size, settings):
        self.sandbox, self.nodes, self.tokens = sandbox, [], {}
        self.settings = {"SECRET": base64.b64encode(os.urandom(32)).decode(), "CLUSTER__BOOTSTRAP_EXPECT": size} | settings
        for _ in range(size):
            self._create_node()
        for node in self.nodes:
            node.settings["CLUSTER__SEEDS"] = _seeds(self.nodes)

    def _create_node(self, **settings):
        node = self.sandbox.node(**self.settings | settings)
        node.tokens = self.tokens
        self.nodes.append(node)
        return node

    def start(self):
        """Starts all nodes and waits until they are ready."""
        for node in self.nodes:
            node.spawn()
        for node in self.nodes:
            node.wait_until_ready()
        return self

    def spawn_extra_node(self, **settings):
        """Starts a node that contacts the cluster, but is not a member until it joins."""
        node = self._create_node(**settings)
        # A seed list includes the node itself, and has exactly `bootstrap_expect` entries.
        node.settings["CLUSTER__SEEDS"] = _seeds([*self.nodes[:self.settings["CLUSTER__BOOTSTRAP_EXPECT"] - 1], node])
        return node.spawn()


def _seeds(nodes):
    return ",".join(f"127.0.0.1:{node.peer_port}" for node in nodes)
