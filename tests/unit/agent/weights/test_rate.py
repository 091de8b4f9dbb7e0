"""`network.blob_mb_per_s`: the default follows the engine, and a number always holds."""

import asyncio
import math

import pytest

from coeld.agent.weights import rate
from coeld.errors import ConfigError
from coeld.ids import NodeId
from coeld.settings.config import parse
from tests.harness.engine import swarm_of


@pytest.mark.parametrize(
    ("setting", "expected_mb"),
    [
        ("", [0, 10, 10, 0]),
        ("blob_mb_per_s = 10", [10] * 4),
        ("blob_mb_per_s = 50.0", [50] * 4),
        ("blob_mb_per_s = 0", [0] * 4),
    ],
)
def test_the_limit_before_during_and_after_an_answer(setting, expected_mb, monkeypatch) -> None:
    monkeypatch.setattr(rate, "POLL_S", 0)
    idle = iter([math.inf, 0, rate.BUSY_S / 2, rate.BUSY_S])

    async def idle_s() -> float:
        return next(idle)

    limit = rate.rate_for(parse(f"[network]\n{setting}").network.blob_mb_per_s, idle_s)
    for mb in expected_mb:
        asyncio.run(limit.take(1))
        assert limit.bytes_per_s == mb * 1e6


@pytest.mark.parametrize("value", ['"fast"', "-1", "nan", "true"])
def test_other_values_are_refused(value: str) -> None:
    with pytest.raises(ConfigError, match='must be "auto" or a number between 0 and 100000'):
        parse(f"[network]\nblob_mb_per_s = {value}")


def test_an_engine_also_reports_work_for_another_device(tiny_store, tiny) -> None:
    asked, helper, lots = NodeId("a" * 16), NodeId("b" * 16), tiny.demand().lots()
    engines = swarm_of(tiny_store.root, tiny, {asked: lots[::2], helper: lots[1::2]})
    try:
        assert engines[helper].stats()["idle_s"] is None
        engines[asked].answer("one")
        for engine in engines.values():
            assert engine.stats_when(lambda stats: stats["idle_s"])["idle_s"] > 0
    finally:
        for engine in engines.values():
            engine.close()
