"""Runs the command line against a node, and fills and lists its queues through the API."""

import os
import subprocess

PASSPHRASE = "a long enough passphrase"
TIMEOUT_SECONDS = 180
DAY_SECONDS = 86_400


def command(node, *args, url=None, token=None, passphrase=PASSPHRASE):
    env = {
        "TERTULIA_TOKEN": token or next(iter(node.tokens.values())),
        "TERTULIA_PASSPHRASE": passphrase,
        "TERTULIA_ENDPOINT": url or node.url,
        "TERTULIA_CA": str(node.ca_file),
        "HOME": str(node.sandbox.directory),
    }
    return subprocess.Popen(
        [os.path.abspath(node.binary), *args],
        env=env,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        cwd=node.sandbox.directory,
        start_new_session=True,
    )


def run(node, *args, code=0, **options):
    __tracebackhide__ = True
    with command(node, *args, **options) as process:
        try:
            output, _ = process.communicate(timeout=TIMEOUT_SECONDS)
        finally:
            process.kill()
    assert process.returncode == code, output
    return output


def api(node, user="alice"):
    client = node.client(user, timeout=60, retry_interval=0.2)
    return lambda method, path, body=None: client.expect(range(200, 300), method, f"/v1/{path}", body)


def send(call, target, messages):
    for start in range(0, len(messages), 100):
        assert call("POST", f"{target}/messages", {"messages": messages[start : start + 100]})["failed_count"] == 0


def numbered(prefix, count, **fields):
    return [{"body": f"{prefix}{number}"} | fields for number in range(count)]


def listing(call, source):
    items, cursor = [], ""
    while cursor is not None:
        page = call("GET", f"{source}/messages?limit=500&include=body{cursor}")
        items += page["items"]
        cursor = page.get("next_cursor") and f"&cursor={page['next_cursor']}"
    return items


def bodies(call, *sources):
    return sorted(it["body"] for source in sources for it in listing(call, source))


def fail(call, source, count, **release):
    for _ in range(count):
        receipt = call("POST", f"{source}/leases", {"wait_seconds": 20})["messages"][0]["receipt"]
        call("POST", f"{source}/leases/{receipt}/releases", release)
