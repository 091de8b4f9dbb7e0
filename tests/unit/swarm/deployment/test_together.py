"""Groups that compute every layer in step: who belongs to one, and whether it pays."""

from msgspec.structs import replace

from coeld.common.facts import ModelDemand
from coeld.common.ids import ModelHash, NodeId
from coeld.common.records import MeasuredLink, Record
from coeld.common.routes import Span
from coeld.swarm.deployment.fleet import takes_as_long
from coeld.swarm.deployment.together import OwnGroup

DEMAND = ModelDemand(
    ModelHash("5e" * 32), "m", 24, 32, 1_700_000, 3_000_000, top_k=8, hidden=1024,
    head_bytes=35_000_000, embedding_bytes=35_000_000, attention_bytes=3_200_000, shards=8,
).carrying()  # fmt: skip


def swarm(speeds: list[int], rtt_us: int = 200) -> list[Record]:
    """Devices that hold everything, with links alike."""
    nodes = [NodeId(f"{i:016x}") for i in range(len(speeds))]
    return [
        Record(
            node, 1, 1, memory_budget_bytes=10**10, kernel_mb_per_s=speed, model=DEMAND.model,
            data_port=1, serving=tuple(DEMAND.lots()), context_tokens=2048,
            joins_groups=True, probed=True,
            links=tuple(MeasuredLink(n, rtt_us, rtt_us, 110) for n in nodes if n != node),
        )
        for node, speed in zip(nodes, speeds, strict=True)
    ]  # fmt: skip


def found(records: list[Record], suspects=(), before: OwnGroup | None = None):
    own = before or OwnGroup(records[0].origin)
    return own.find(DEMAND, records, suspects, (), ())[1]


def test_quick_links_make_a_group_and_slow_ones_do_not() -> None:
    assert len(found(swarm([10_000, 10_000])).devices) == 2
    assert len(found(swarm([3_000] * 4)).devices) == 4
    assert found(swarm([10_000, 10_000], rtt_us=4_000)) is None
    assert found(swarm([3_000])) is None


def test_work_follows_speed_and_who_is_far_slower_is_left_out() -> None:
    group = found(swarm([10_000, 10_000, 7_000]))
    assert group.works == (10_000, 10_000, 7_000)
    assert len(found(swarm([10_000, 10_000, 100])).devices) == 2


def test_only_devices_with_as_long_a_context_that_are_well_belong_to_it() -> None:
    one, *others = swarm([5_000] * 4)
    others[0] = replace(others[0], context_tokens=1024)
    others[1] = replace(others[1], sparing=True)
    group = found([one, *others])
    assert group.devices == (one.origin, others[2].origin)
    assert found([one, *others], suspects={others[2].origin}) is None


def test_a_model_that_fits_nowhere_whole_is_computed_by_those_who_hold_it_together() -> None:
    devices, lots = swarm([5_000] * 4), DEMAND.lots()
    held = [[lot for lot in lots if lot.expert % 4 == place] for place in range(4)]
    parts = [replace(d, serving=tuple(own)) for d, own in zip(devices, held, strict=True)]
    assert len(found(parts).devices) == 4
    assert found(parts[:3]) is None, "nobody holds a quarter"


def test_a_context_that_the_model_limits_is_longer_than_any_setting() -> None:
    model_limits, short = (replace(swarm([5_000])[0], context_tokens=n) for n in (0, 2048))
    assert takes_as_long(model_limits, short)
    assert takes_as_long(model_limits, model_limits)
    assert takes_as_long(short, short)
    assert not takes_as_long(short, model_limits)


def test_members_stay_while_little_is_gained_and_their_works_follow_at_once() -> None:
    own = OwnGroup(swarm([1])[0].origin)
    before = found(swarm([5_000] * 3), before=own)
    after = found(swarm([5_000, 5_000, 3_300]), before=own)
    assert (after.devices, after.works) == (before.devices, (5_000, 5_000, 3_300))
    stayed = 0
    for speed in range(800, 5000, 100):
        assert len(found(swarm([5_000] * 2), before=own).devices) == 2
        more = swarm([5_000, 5_000, speed])
        stayed += len(found(more, before=own).devices) < len(found(more).devices)
    assert stayed


def test_who_holds_nothing_leads_over_a_quick_link_and_calls_over_a_slow_one() -> None:
    near, *wired = swarm([3_000] * 3)
    assert len(found([replace(near, serving=()), *wired]).devices) == 3
    far = replace(swarm([3_000] * 3, rtt_us=4_000)[0], serving=())
    way = OwnGroup(far.origin).find(DEMAND, [far, *wired], (), (), ())
    assert way == ((Span(wired[0].origin, 0, DEMAND.layers),), None)
    assert found([*wired, far]).devices == tuple(record.origin for record in wired)


def test_who_has_not_measured_its_links_is_in_no_group_and_ends_none() -> None:
    *known, new = swarm([3_000] * 3)
    new = replace(new, joins_groups=True, probed=False)
    assert found([*known, new]) == found(known)
    assert found([new, *known]) is None
