"""Where a draft head ranks in a device's memory, and what follows a failed load."""

from random import Random

import pytest

from coeld.ids import ModelHash
from coeld.sizing.facts import ModelDemand
from coeld.swarm.update.holdings import Holdings, Wish

DEMAND = ModelDemand(ModelHash("0" * 64), "m", 4, 64, 1000, 0, 2, attention_bytes=640).carrying()
NEEDED, STANDBY, HEAD_BYTES = (1 << 128) - 1, (1 << 128) - 1 << 128, 20_000


@pytest.mark.parametrize("seed", range(20))
def test_a_draft_head_displaces_only_resident_standby_lots(seed: int) -> None:
    room = Random(seed).randrange(120_000, 300_000)
    plain, drafting = Holdings(DEMAND), Holdings(DEMAND)
    wish = Wish(room, 10**9, NEEDED, standby=STANDBY, settled=True, computed=NEEDED)
    plain.plan(wish, 0)
    drafting.plan(wish._replace(draft_head_bytes=HEAD_BYTES), 0)
    goal, least = drafting.goal, DEMAND.bytes_of(NEEDED) + 128 * DEMAND.carried_bytes
    assert not plain.draft_head
    fits = room >= least + DEMAND.pool_bytes_min + HEAD_BYTES
    assert drafting.draft_head == NEEDED * fits, f"{seed=}"
    assert goal.warm & NEEDED == NEEDED
    assert goal.warm | goal.cold == plain.goal.warm | plain.goal.cold, f"{seed=}"
    if drafting.draft_head:
        held = DEMAND.bytes_of(goal.warm) + goal.cold.bit_count() * DEMAND.carried_bytes
        assert held + HEAD_BYTES <= room, f"{seed=}"


@pytest.mark.parametrize("spare_bytes", [HEAD_BYTES - 1, HEAD_BYTES])
def test_a_draft_head_displaces_nothing_of_a_replica(spare_bytes: int) -> None:
    holdings, lots = Holdings(DEMAND), DEMAND.all_lots
    wish = Wish(DEMAND.bytes_of(lots) + spare_bytes, 10**9, standby=lots, computed=lots)
    holdings.plan(wish._replace(draft_head_bytes=HEAD_BYTES), 0)
    assert holdings.goal.warm == lots
    assert holdings.draft_head == lots * (spare_bytes == HEAD_BYTES)


@pytest.mark.parametrize(("is_fetch", "expected"), [(False, [1, 4, 16, 16]), (True, [1] * 4)])
def test_failed_loads_back_off_but_waiting_for_weights_does_not(is_fetch, expected) -> None:
    holdings, now, minutes = Holdings(DEMAND), 0, []
    for _ in expected:
        (load,) = holdings.plan(Wish(10**9, 0, NEEDED), now)
        holdings.failed(load.lots, "no", now, is_fetch)
        minutes.append(next(n for n in range(99) if not holdings.is_failing(now + 60 * n)))
        now += 60 * minutes[-1]
    assert minutes == expected


def test_a_device_stays_a_last_resort_between_its_attempts() -> None:
    holdings, now = Holdings(DEMAND), 0
    for _ in range(10):
        (load,) = holdings.plan(Wish(10**9, 0, NEEDED), now)
        now += holdings.failed(load.lots, "no", now, is_fetch=True)
        assert holdings.is_failing(now + 1)
