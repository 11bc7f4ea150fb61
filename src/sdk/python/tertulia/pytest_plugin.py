"""Fixtures for the tests of an application. pytest loads them if the package is installed."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from . import Client
from .testing import Broker


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addini("tertulia_definitions", "a definitions file to load into each Tertulia broker")


@pytest.fixture
def tertulia_broker(
    pytestconfig: pytest.Config, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Broker]:
    """A new broker, which `tertulia.connect()` uses for the duration of the test."""
    definitions = pytestconfig.getini("tertulia_definitions")
    with Broker(pytestconfig.rootpath / definitions if definitions else None) as broker:
        for name, value in broker.env.items():
            monkeypatch.setenv(name, value)
        yield broker


@pytest.fixture
def tertulia_client(tertulia_broker: Broker) -> Iterator[Client]:
    """A blocking client for `tertulia_broker`."""
    with tertulia_broker.connect() as client:
        yield client
