"""Generates a client from the OpenAPI document in each language, and runs its example against three nodes."""

import re

import pytest

from harness import ROOT

SCRIPT = ROOT / "openapi/clients/run.sh"
LANGUAGES = re.findall(r"^check_(\w+)\(\)", SCRIPT.read_text(), re.M)
TIMEOUT_SECONDS = 1200


@pytest.mark.timeout(TIMEOUT_SECONDS + 30)
@pytest.mark.parametrize("language", LANGUAGES)
def test_generated_client(sandbox, language):
    env = {"CLIENTS_PORT": str(sandbox.first_port)}
    print(sandbox.check(language, [SCRIPT, sandbox.binary, language], TIMEOUT_SECONDS, env=env))
