"""A sample of the corruption campaign, which docs/testing.md describes."""

import subprocess
import sys

import pytest

from harness import ROOT


@pytest.mark.timeout(600)
@pytest.mark.parametrize("options", ["--faults 25 --jobs 6", "--faults 50 --jobs 3 --single"], ids=["cluster", "single"])
def test_random_damage_breaks_no_law(pytestconfig, options):
    command = [sys.executable, ROOT / "tests/faults/corruption.py", pytestconfig.option.binary, "--seed", "411"]
    with subprocess.Popen([*command, *options.split()]) as campaign:
        try:
            assert campaign.wait() == 0, "the captured output names the failed rounds"
        finally:
            # After SIGTERM the campaign stops its nodes. After SIGKILL they would keep running.
            campaign.terminate()
