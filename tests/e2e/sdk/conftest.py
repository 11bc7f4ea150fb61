"""Fixtures for the conformance tests. All of them share one cluster and one build of the packages."""

import pytest

pytest.register_assert_rewrite("sdk.driver")

from .driver import LANGUAGES, TIMEOUT_SECONDS, Driver  # noqa: E402
from .packages import Installation, Packages  # noqa: E402


@pytest.fixture(scope="package")
def packages(open_sandbox, node_modules):
    with open_sandbox() as sandbox:
        yield Packages(sandbox, node_modules)


@pytest.fixture(scope="package")
def installation(packages):
    return Installation(packages, "application")


@pytest.fixture(scope="package")
def traced_installation(packages):
    return Installation(packages, "traced", opentelemetry=True)


@pytest.fixture(scope="package")
def shared_cluster(open_sandbox):
    with open_sandbox() as sandbox:
        cluster = sandbox.cluster(LOG__LEVEL="warn").start()
        cluster.nodes[0].register("alice", retry_interval=0.2, timeout=TIMEOUT_SECONDS)
        yield cluster


@pytest.fixture
def cluster(shared_cluster):
    """Three running nodes with the administrator `alice`. Nodes that an earlier test has killed are restarted."""
    for node in shared_cluster.nodes:
        if node.process.poll() is not None:
            node.spawn()
    for node in shared_cluster.nodes:
        node.wait_until_ready(TIMEOUT_SECONDS)
    return shared_cluster


@pytest.fixture
def drivers(installation, cluster, sandbox):
    """One driver for each client."""
    return [Driver(language, installation, sandbox, cluster) for language in LANGUAGES]
