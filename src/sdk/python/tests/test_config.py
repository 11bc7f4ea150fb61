"""How the connection options are resolved: arguments, then the environment, then the profile."""

import json
import os

import pytest

from tertulia import AuthenticationError
from tertulia._config import resolve

SAVED = "https://saved:7420"


@pytest.fixture
def profile(tmp_path):
    path = tmp_path / "tertulia/profile.json"
    path.parent.mkdir()
    path.write_text(json.dumps({"endpoints": [SAVED], "token": "saved-secret"}))
    path.chmod(0o600)
    return path


def test_defaults():
    config = resolve(None, {"token": "key"})

    assert (config.endpoints, config.timeout) == (["https://localhost:7420"], 30)
    assert config.worker_headers()["X-Worker-Name"].endswith(f":{os.getpid()}")


def test_arguments_override_the_environment_which_overrides_the_profile(monkeypatch, profile):
    def resolved(endpoints=None, **options):
        config = resolve(endpoints, options)
        return config.endpoints, config.token

    assert resolved() == ([SAVED], "saved-secret")

    monkeypatch.setenv("TERTULIA_ENDPOINT", "https://a:7420, https://b:7420/")
    monkeypatch.setenv("TERTULIA_TOKEN", "from-environment")
    assert resolved() == (["https://a:7420", "https://b:7420"], "from-environment")

    assert resolved("https://c:7420", token="given") == (["https://c:7420"], "given")


def test_saved_session_is_not_sent_to_another_cluster(profile):
    with pytest.raises(AuthenticationError, match="no valid token"):
        resolve("https://other:7420", {})


@pytest.mark.skipif(os.name != "posix", reason="needs file modes")
def test_profile_that_others_can_read_is_refused(profile):
    profile.chmod(0o644)

    with pytest.raises(ValueError, match="chmod 600"):
        resolve(None, {})


def test_broken_profile_is_not_quoted(profile):
    profile.write_text('{"token": "saved-secret"')

    with pytest.raises(ValueError, match="tertulia login") as raised:
        resolve(None, {})
    assert "saved-secret" not in str(raised.value)


@pytest.mark.parametrize("url", ["http://localhost:1", "http://127.0.0.2:1", "http://[::1]:1"])
def test_plain_http_is_allowed_on_loopback(url):
    assert resolve(url, {"token": "key"}).endpoints == [url]


def test_plain_http_to_another_host_needs_permission(monkeypatch):
    with pytest.raises(ValueError, match="allow_http"):
        resolve("http://broker:7420", {"token": "key"})

    monkeypatch.setenv("TERTULIA_ALLOW_HTTP", "1")
    assert resolve("http://broker:7420", {"token": "key"}).endpoints == ["http://broker:7420"]

    with pytest.raises(ValueError, match="allow_http"):
        resolve("http://broker:7420", {"token": "key", "allow_http": False})


@pytest.mark.parametrize(
    "url", ["host:7420", "ftp://host", "https://", "https://host/v1", "https://ana:hunter2@host"]
)
def test_invalid_endpoint_is_rejected_without_quoting_it(url):
    with pytest.raises(ValueError, match="invalid endpoint") as raised:
        resolve(url, {"token": "key"})

    assert "hunter2" not in str(raised.value)


def test_token_file_is_read_now_and_can_be_read_again(tmp_path):
    (tmp_path / "token").write_text("first\n")
    config = resolve(None, {"token_file": "token"})
    (tmp_path / "token").write_text("second")

    assert (config.token, config.token_source()) == ("first", "second")


@pytest.mark.parametrize("options", [{"token": "hunter2\nX: y"}, {"token_file": "hunter2"}])
def test_unusable_token_is_not_quoted(options):
    with pytest.raises(AuthenticationError) as raised:
        resolve(None, options)

    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize(
    ("name", "value"),
    [("timeout", 0), ("timeout", float("inf")), ("worker_name", "café"), ("token_file", "token")],
)
def test_invalid_option_is_named(name, value):
    with pytest.raises(ValueError, match=name):
        resolve(None, {"token": "key", name: value})
