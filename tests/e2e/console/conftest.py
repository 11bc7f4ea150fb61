"""Fixtures for the console tests: the cluster, the administrator and browser tabs."""

import pytest

from .helpers import ApiClient, ConsoleTab

FAILED_STEP = pytest.StashKey[str]()
OPEN_TABS = pytest.StashKey[list]()


def pytest_runtest_setup(item):
    if step := item.config.stash.get(FAILED_STEP, None):
        pytest.skip(f"depends on {step}, which failed")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    if report.failed:
        item.config.stash.setdefault(FAILED_STEP, item.name)
        for tab in item.config.stash.get(OPEN_TABS, []):
            report.sections.append((f"page {tab.page.url}", tab.dump()))
    return report


@pytest.fixture(scope="package")
def cluster(open_sandbox):
    """Three nodes in three zones, without users."""
    with open_sandbox() as sandbox:
        cluster = sandbox.cluster(LOG__LEVEL="warn")
        for number, node in enumerate(cluster.nodes, 1):
            node.settings["CLUSTER__ZONE"] = f"rack-{number}"
        yield cluster.start()


@pytest.fixture(scope="package")
def api(cluster):
    """An API client for the administrator, who is registered through the console by the first tests."""
    return ApiClient(cluster.nodes[0], "alice")


@pytest.fixture(scope="package")
def seen_errors():
    """The text of every error that the console has displayed so far."""
    return []


@pytest.fixture(scope="package")
def open_tab(pytestconfig, browser, node_modules, cluster, seen_errors):
    """Opens the console of the node with this index, or of `node`. Tabs close after the test, unless `keep_open` is set."""
    axe = (node_modules / "axe-core/axe.min.js").read_text()
    tabs = pytestconfig.stash[OPEN_TABS] = []

    def open_tab(index=0, node=None, **options):
        tabs.append(ConsoleTab(browser, node or cluster.nodes[index], pytestconfig.option, axe, seen_errors, **options))
        return tabs[-1]

    yield open_tab
    for tab in tabs:
        tab.context.close()


@pytest.fixture(scope="package")
def admin_tab(open_tab):
    """The administrator's tab, which stays open from one test to the next."""
    return open_tab(keep_open=True)


@pytest.fixture
def tab(open_tab):
    """A new tab that is not signed in."""
    return open_tab()


@pytest.fixture(autouse=True)
def check_tabs(pytestconfig, open_tab):
    """After each test, checks that no tab has had a browser error."""
    yield
    tabs = pytestconfig.stash[OPEN_TABS]
    for tab in list(tabs):
        tab.assert_no_errors()
        if not tab.keep_open:
            tab.context.close()
            tabs.remove(tab)
