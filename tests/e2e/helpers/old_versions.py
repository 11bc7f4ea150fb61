"""Checks that a command refuses the data directory of an old version."""

import subprocess

from helpers.upgrade import snapshot

OLD_VERSION = "Tertulia 0.3 or earlier"
WAY_FORWARD = ["tertulia backup create", "tertulia backup restore"]
TIMEOUT_SECONDS = 60
COMMANDS = [["serve"], ["doctor"], ["compact"], ["cluster", "recover"], ["cluster", "recover", "--yes"]]
# These exit with 1 on any failure, and the others with 4 if the data directory is unusable.
GENERIC_FAILURES = {"doctor", "dev"}


def expect_rejection(node, directory, *args):
    """Runs a command with the settings of `node`, and checks that it refuses `directory` without changing it."""
    before = snapshot(directory)
    result = subprocess.run(
        [node.binary, *args],
        env=node.environment(),
        cwd=node.sandbox.directory,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=TIMEOUT_SECONDS,
    )

    assert result.returncode == (1 if args[0] in GENERIC_FAILURES else 4), result
    for text in OLD_VERSION, *WAY_FORWARD:
        assert text in result.stdout, result
    assert snapshot(directory) == before, result


def address(node):
    return f"127.0.0.1:{node.peer_port}"
