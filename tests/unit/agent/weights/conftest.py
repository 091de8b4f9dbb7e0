"""Shortens the pauses between attempts to fetch weights."""

import pytest

from coeld.agent.weights import exchange, sync


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch) -> None:
    monkeypatch.setattr(exchange, "PAUSE_S", 0.001)
    monkeypatch.setattr(sync, "POLL_S", 0.02)
