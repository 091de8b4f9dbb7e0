"""Chooses the seeds of randomized tests."""

from collections.abc import Collection, Iterable
from typing import Any

import pytest

from lab.sizes import sized


def seeds(
    numbers: Iterable[int], quick: int = 2, usual: int = 3, failed: Collection[int] = ()
) -> list[Any]:
    """CI runs the first `quick`. The slow tests fill them up to `usual`, and add those that have
    ever `failed`. The rest need `--full`."""
    chosen = [*numbers][: sized(max(quick, usual), None)]
    return [
        pytest.param(number, marks=[pytest.mark.slow] if at >= quick else [])
        for at, number in enumerate(dict.fromkeys([*chosen, *failed]))
    ]
