"""Runs scenarios of several devices in one event loop."""

from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
import uvloop

from coeld.agent.joining import (
    admission,
    membership,
    search,
    table_exchange,
    token_search,
    unattended,
)
from tests.harness.joining import Home, home

Scenario = Callable[[Home], Awaitable[None]]


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[Scenario], None]:
    """Runs a scenario with short pauses."""
    for module, name in (
        (search, "ROUND_S"),
        (search, "GRACE_S"),
        (admission, "ROUND_S"),
        (admission, "APART_S"),
        (token_search, "ROUND_S"),
        (token_search, "FOUND_AFTER_S"),
        (table_exchange, "PAUSE_S"),
        (membership, "WATCH_S"),
        (table_exchange, "CHECK_S"),
        (unattended, "RETRY_S"),
    ):
        monkeypatch.setattr(module, name, 0.01)

    async def main(scenario: Scenario) -> None:
        async with home(tmp_path) as made:
            await scenario(made)

    return lambda scenario: uvloop.run(main(scenario))
