"""`coeld auction` and `coeld gossip` tell what simulated swarms really do, within 80 columns."""

import asyncio
import re
from dataclasses import replace
from itertools import pairwise, product
from random import Random

import msgspec
import pytest

from coeld.agent.bus import feed as feed_module
from coeld.agent.bus.feed import GossipFeed
from coeld.agent.support.node_watch import NodeWatch
from coeld.swarm.auction_status import _reason, describe_auction, owners
from coeld.swarm.deployment.auction import Auction
from coeld.swarm.deployment.triggers import GRACE_S
from coeld.swarm.events import Publish
from coeld.ui.render.auction import auction_text
from coeld.ui.render.gossip import GossipView
from coeld.ui.render.word_wrap import width
from coeld.wire.copying import updated
from coeld.wire.layout import Block, shares
from coeld.wire.messages import Beat, Delta
from coeld.wire.status_auction import AuctionStatus
from coeld.wire.status_gossip import AnyGossipLine, KnownLine
from lab.simulation.fleets import WIFI, granite, settle, spec, started, world_of

HOSTILE = "\x1b[2J\x9b\u202e" + "厨房" * 28


def watched(world) -> NodeWatch:
    watch = NodeWatch((node := world.device(0).node).view)
    world.observers.append(lambda _device, _event: watch.show(node.view))
    return watch


def auction(world, device) -> AuctionStatus:
    slot = device.node.view.slots[0]
    found = describe_auction(slot.placement, slot.swarm, device.clock(world.now))
    return msgspec.json.decode(msgspec.json.encode(found), type=AuctionStatus)


def fitting(lines: list[str]) -> str:
    """Check that the lines suit a terminal, and join their words."""
    assert all(width(line) <= 80 and line.isprintable() for line in lines), lines
    return " ".join(" ".join(lines).split())


def explained(world, device) -> str:
    return fitting(auction_text(auction(world, device)).split("\n"))


@pytest.mark.parametrize(("slices", "stripes"), [(1, 1), (2, 1), (3, 1), (1, 3), (1, 4)])
def test_owners_are_those_whose_lots_hold_the_slices(slices: int, stripes: int) -> None:
    for seed in range(20):
        rng = Random(seed)
        routed, first, layers = rng.randint(4, 9), rng.randint(0, 2), rng.randint(1, 5)
        lots, stop, dense = routed * slices, first + layers, rng.randint(0, 3)
        sizes = {"experts": lots, "top_k": slices, "slices": slices, "stripes": stripes}
        demand = replace(granite(), layers=stop, dense_layers=dense, **sizes)
        borders = 0, *sorted(rng.sample(range(1, layers * lots), 3)), layers * lots
        ranges = zip("abca", pairwise(borders), strict=True)
        stage = tuple(Block(node, first, stop, *ends) for node, ends in ranges)
        held, rows = shares(stage, lots), [*owners(demand, stage)]
        for layer, expert in product(range(first, stop), range(routed)):
            (row,) = [
                each
                for each in rows
                if layer in range(*each.layers) and expert in range(*each.experts or [routed])
            ]
            assert (row.experts is None) == (layer < dense), f"{seed=}"
            parts = (number * routed + expert for number in range(slices * stripes))
            bits = [1 << layer * lots + part // stripes for part in parts]
            expected = [node for bit in bits for node in held if held[node] & bit]
            assert row.devices == (expected if row.experts else [*"abc"]), f"{seed=}"
        assert [row.experts for row in owners(replace(demand, top_k=lots), stage)] == [None]


def test_a_round_is_explained_with_its_cause_its_offers_and_its_owners() -> None:
    specs = [*[spec(granite(), 0.6)] * 3, spec(granite(), 0.6, speed=500)]
    world = started(0, granite(), specs)
    first, _, victim, slow = world.up()
    for device in world.up():
        found = auction(world, device)
        won, *lost = found.round.bids
        assert (won.bidder, won.price_ns) == (world.layout.bidder, world.layout.price_ns)
        assert all(bid.outcome != "won" and bid.price_ns >= won.price_ns for bid in lost)
        assert won.decode_tokens_per_s > 1e9 / won.price_ns, "the price includes the prompt"
        assert [offer.node for offer in found.offers if not offer.share] == [slow.id]
    assert "nothing: slower than the others" in explained(world, first)

    world.crash(victim)
    world.run(10)
    found = auction(world, first)
    assert (found.round.number, found.replaced) == (1, [victim.id])
    assert victim.id in {offer.node for offer in found.offers if offer.share}
    assert victim.id not in {node for row in found.owners for node in row.devices}
    assert f"Standbys compute the share of {victim.id[:4]}" in explained(world, first)

    world.run(GRACE_S)
    assert re.match(rf"Round 2 .* Cause: {victim.id[:4]} is gone", explained(settle(world), first))
    assert len([line for line in world.placements(first) if line.startswith("auction")]) == 2

    found = auction(world, first)
    found.names = dict.fromkeys(found.names, HOSTILE)
    found.model = found.round.event = HOSTILE
    assert r"\x1b[2J" in fitting(auction_text(found).split("\n"))


def test_an_offer_that_arrives_after_the_winning_bid_outlasts_its_device() -> None:
    world = started(0, granite(), [spec(granite(), 0.4)] * 3)
    slot = world.device(0).node.slots[0]
    swarm, state = slot.swarm, slot.placement
    late = next(each for each in swarm.present[1:] if not each.model.bids)
    without = replace(swarm, present=tuple(each for each in swarm.present if each is not late))
    state.auction = Auction(opens_at=world.now + GRACE_S)
    for view in without, swarm, without:
        state.auction.step(view, world.now)
    offers = describe_auction(state.view(), without, world.now).offers
    assert {offer.node for offer in offers if offer.share} == set(swarm.records)


@pytest.mark.parametrize("delay_s", [0.5, 0.7])
def test_a_round_is_logged_even_if_the_next_follows_at_once(delay_s: float) -> None:
    world = world_of(0, granite(), [spec(granite(), 0.6)] * 4)
    first, *others, last = world.devices.values()
    for device in first, *others:
        world.start(device)
    world.run(delay_s)  # the last device's offer then arrives during the first round
    world.start(last)
    log = "\n".join(settle(world).placements(first))
    assert re.findall(r"(?m)^auction .*?; layout (\d+)", log) == ["1", "2"]


def test_a_slow_device_is_said_to_get_what_a_fast_one_cannot_hold() -> None:
    slow = spec(granite(), 0.6, speed=1500, offloads=False)
    world = started(0, granite(), [spec(granite(), 0.6, offloads=False), slow])
    reasons = [offer.reason for offer in auction(world, world.device(0)).offers]
    assert sorted(reasons) == ["all that fits its memory", "what others cannot hold"]


def test_memory_is_not_named_as_the_cause_while_a_faster_device_has_room() -> None:
    world = started(0, granite(), [spec(granite(), share) for share in (0.7, 0.7, 0.2)])
    slow, fast, full = (world.device(number).id for number in range(3))
    slot = world.device(0).node.slots[0]
    layout = slot.placement.switchover.layout
    slowed = (p._replace(work=p.work // 2) if p.device == slow else p for p in layout.participants)
    layout = updated(layout, participants=(*slowed,))
    reasons = [_reason(slot.swarm, layout, node) for node in (slow, fast, full)]
    assert reasons == ["by its speed", "what others cannot hold", "all that fits its memory"]


def test_a_model_that_one_device_holds_or_none_is_explained() -> None:
    world = started(0, granite(), [spec(granite(), 1.2)] * 2, WIFI)
    text = explained(world, world.device(0))
    assert "100 %, sharing would not be faster" in text
    assert "100 %, answers alone" in text
    assert "and a full copy on 1 more" in " ".join(text.split())

    world = world_of(0, granite(), [spec(granite(), 0.1, offloads=False)] * 2)
    world.start_all()
    world.run(10)
    assert "MB of memory are missing" in explained(world, world.device(0))


def decoded(line: bytes) -> AnyGossipLine:
    return msgspec.json.decode(line, type=AnyGossipLine)


def test_gossip_shows_each_piece_of_news_once() -> None:
    world = world_of(0, granite(), [spec(granite(), 0.6)] * 3)
    world.start_all()
    world.run(0.3)
    feed, view = GossipFeed(watched(world)), GossipView()
    world.watchers.append(lambda _w, _d, e: isinstance(e, Publish) and feed.note(e.message))
    lines, me = feed.follow(), world.device(0).node.perception

    def printed() -> str:
        """Read up to a heartbeat that marks the end."""
        feed.note(Beat("coeld", me.me.origin, 1, 1, 0, ""))
        found = []
        while getattr(line := decoded(runner.run(_next(lines))), "count", None) != 0:
            found += view.lines(line)
        return fitting(found)

    with asyncio.Runner() as runner:
        assert "offers 829 MB" in fitting(view.lines(decoded(runner.run(_next(lines)))))
        settle(world)
        text, price_ms = printed(), world.layout.price_ns / 1e6
        assert f"{world.layout.bidder[:4]} bid model, round 1: {price_ms:.1f} ms" in text
        assert text.count("share loaded") >= 3
        world.run(5)
        assert printed() == ""

        before = me.me
        feed.note(Delta("coeld", before.origin, 1, (updated(before, seq=99, gpu_name=HOSTILE),)))
        feed.note(Delta("coeld", before.origin, 1, (before,)))
        assert re.fullmatch(r"\S+ \w+ GPU \\x1b\[2J.*not in use", printed())
        world.crash(victim := world.device(2))
        world.run(10)
        assert printed().count(f"member {victim.id[:4]} is dead") == 1


async def _next(lines) -> bytes:
    return await anext(lines)


def test_a_slow_reader_gets_the_latest_records_in_place_of_a_backlog(monkeypatch) -> None:
    monkeypatch.setattr(feed_module, "BACKLOG_BYTES_MAX", 1000)
    world = started(0, granite(), [spec(granite(), 1.2)])
    feed, me = GossipFeed(watched(world)), world.device(0).id

    async def read() -> None:
        slow, fast = feed.follow(), feed.follow()
        await anext(slow), await anext(fast)
        for count in range(100):
            feed.note(Beat("coeld", me, 1, 1, count, ""))
            assert decoded(await anext(fast)).count == count
            assert 0 < feed.backlog_bytes <= 1000
        known = decoded(await anext(slow))
        assert isinstance(known, KnownLine)
        assert (known.missed, known.records[0].node) == (100, me)
        assert "100 messages were not read in time" in GossipView().lines(known)[0]
        await slow.aclose()
        asyncio.get_running_loop().call_soon(feed.close)
        assert [line async for line in fast] == []

    asyncio.run(read())
    feed.note(Beat("coeld", me, 1, 1, 0, ""))
    assert feed.backlog_bytes == 0
