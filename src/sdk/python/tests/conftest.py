import os

import pytest


@pytest.fixture(autouse=True)
def isolated_environment(monkeypatch, tmp_path):
    """Keeps the developer's own variables, profile and CA files out of the tests."""
    for name in list(os.environ):
        if name.startswith("TERTULIA_"):
            monkeypatch.delenv(name)

    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)

    # Every client would take long to load the system's certificates.
    monkeypatch.setenv("SSL_CERT_FILE", os.devnull)
