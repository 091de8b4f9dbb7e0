"""What one device sends in gossip, probes and weights hardly grows from 8 to 64 devices."""

import asyncio
import contextlib
import resource
from random import Random

import pytest

from coeld.agent.paths.links import SURE, LinkMeter
from coeld.agent.weights import exchange
from coeld.agent.weights.exchange import fetch
from coeld.agent.weights.rate import Rate
from coeld.store.store import Store
from coeld.swarm.sim.faults import Faults
from coeld.swarm.sim.scenario import SimPlan, simulate
from tests.harness.weight_sync import holding, right

HOUR_S = 3600
BLOBS_PER_S = 65
"""Gigabit Ethernet carries so many of Granite's experts."""


@pytest.mark.slow
def test_gossip_at_rest() -> None:
    def bytes_per_s(count: int) -> int:
        plan = SimPlan(count, 1, Faults(), minutes=0.05, engines=8, acquainted=True)
        return simulate(plan).figures["bytes_per_node_s_max"]

    print(rates := [*map(bytes_per_s, (8, 16, 64))])
    assert max(rates) < 1.3 * rates[0]


def probes_per_minute(count: int) -> float:
    """Count those of a busy device in its second hour. Each has a burst."""
    meter, now_s, probes = LinkMeter(), 0.0, []
    meter.link_count = count - 1
    while now_s < 2 * HOUR_S:
        meter.connected(0.0003, now_s)
        if meter.wants_burst(now_s, now_s):
            meter.delivered(1e8, now_s)
            probes.append(now_s)
        now_s = meter.due_s
    assert probes[:SURE] == [0.0] * SURE, "a link is measured at once, before any group uses it"
    return (count - 1) * sum(at_s >= HOUR_S for at_s in probes) / 60


def test_probes_of_links() -> None:
    assert [*map(probes_per_minute, (8, 16, 64))] == pytest.approx([7, 8, 8], abs=0.7)


@pytest.mark.slow
@pytest.mark.parametrize("count", [8, 16, pytest.param(64, marks=pytest.mark.full)])
def test_uploads_of_a_new_model_that_all_fetch_at_once(tmp_path, monkeypatch, count: int) -> None:
    """The first device's link is the bottleneck. Time is slowed, since one process plays all."""
    slowdown = count / 8
    monkeypatch.setattr(exchange, "PAUSE_S", slowdown * exchange.PAUSE_S)
    stores, rng = [Store(tmp_path / str(number), 0) for number in range(count)], Random(0)
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    with stores[0].lock():
        refs = [stores[0].put(rng.randbytes(20_000)) for _ in range(60)]
    size = sum(ref.bytes for ref in refs)

    async def uploads() -> list[float]:
        async with contextlib.AsyncExitStack() as stack:
            servers = [await stack.enter_async_context(holding(store)) for store in stores]
            servers[0][1].rate = Rate(BLOBS_PER_S * refs[0].bytes / slowdown)
            peers = [peer for peer, _ in servers]
            async with asyncio.TaskGroup() as group:
                for at in range(1, count):
                    group.create_task(
                        fetch(stores[at], refs, peers[:at] + peers[at + 1 :], Rate(0))
                    )
            return [server.rate.taken_bytes / size for _, server in servers]

    copies = asyncio.run(uploads(), debug=False)
    print(f"the first device has sent {copies[0]:.1f} copies, another {max(copies[1:]):.1f}")
    assert all(right(store, refs) for store in stores)
    assert max(copies) <= 7 + count / 8
