"""Provides a memory card that stalls."""

from collections.abc import Iterator

import pytest

from lab.daemons.card import Card, NoCard, card


@pytest.fixture
def slow(tmp_path) -> Iterator[Card]:
    try:
        with card(tmp_path / "card") as made:
            yield made
    except NoCard as exc:
        pytest.skip(str(exc))
