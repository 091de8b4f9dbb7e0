"""Messages that nobody honest sends: refused with a typed error, or harmless and counted.

Whatever reaches a node has passed `decode`; what decodes may still be from the far future, a
replay, a contradiction, a lie about lots and models, or far too much. A node must stay itself:
its tables bounded, its own record its own, every message it answers with well formed.
"""

import json
from random import Random

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from msgspec import convert, to_builtins
from msgspec.structs import replace

from coeld.errors import FrameError
from coeld.ids import Lot, ModelHash, NodeId
from coeld.sizing.facts import CoreShare
from coeld.swarm.events import Tick
from coeld.swarm.perception.flooding import MESSAGES_MAX
from coeld.swarm.perception.members import MEMBERS_MAX
from coeld.wire.ipc.node import SetRoutes
from coeld.wire.messages import Beat, Delta, Message, SyncRequest, decode, encode
from coeld.wire.records import (
    COUNTER_MAX,
    CUT_US_MAX,
    MB_PER_S_MAX,
    RTT_US_MAX,
    DeviceRecord,
    MeasuredLink,
    MemberEntry,
    ModelRecord,
    Status,
)
from coeld.wire.status_node import NodeStatus
from coeld.wire.workload import (
    RATE_MAX,
    TOKENS_MAX,
    USERS_MAX,
    PeriodTotals,
    Rates,
    WorkloadSummary,
)
from lab.sizes import sized
from tests.harness.lone_node import DEMAND, ME, MODEL, PEER, THIRD, Bench, bid_of, of, peer

counters = st.one_of(
    st.integers(0, 5), st.integers(0, COUNTER_MAX), st.sampled_from([COUNTER_MAX - 1, COUNTER_MAX])
)
nodes = st.one_of(
    st.sampled_from([ME, PEER, THIRD]),
    st.integers(0, 2**64 - 1).map(lambda number: NodeId(f"{number:016x}")),
)
statuses = st.sampled_from(list(Status))
entries = st.builds(MemberEntry, nodes, counters, counters, counters, statuses, st.none()).flatmap(
    lambda entry: (
        st.one_of(st.just(entry), nodes.map(lambda node: entry._replace(accuser=node)))
        if entry.status == Status.SUSPECT
        else st.just(entry)
    )
)
news = st.lists(entries, max_size=8, unique_by=lambda entry: entry.node).map(tuple)
links = st.lists(
    st.builds(
        lambda node, rtt_us, more_us, rate: MeasuredLink(node, rtt_us, rtt_us + more_us, rate),
        nodes,
        st.integers(1, RTT_US_MAX // 2),
        st.integers(0, RTT_US_MAX // 2),
        st.integers(1, MB_PER_S_MAX),
    ),
    max_size=4,
    unique_by=lambda link: link.node,
).map(lambda found: tuple(sorted(found)))
names = st.text(max_size=64).filter(str.isprintable)
layouts = st.builds(
    lambda node, generation, price: bid_of(node, generation=generation, price_ns=price),
    nodes,
    counters,
    counters,
)
models = st.builds(
    ModelRecord,
    hash=st.sampled_from([MODEL, ModelHash("00" * 32)]),
    reserved_bytes=counters,
    bids=st.lists(st.binary(max_size=40) | layouts, max_size=3).map(tuple),
    serving=st.binary(max_size=6),
    requantized=st.binary(max_size=6),
    failing=st.booleans(),
    generation=counters,
    prepared=st.sampled_from(["", "0" * 16]),
    request_rates=st.builds(Rates, *[st.integers(0, RATE_MAX)] * 3),
    period=st.none() | st.builds(PeriodTotals, *[st.integers(0, COUNTER_MAX)] * 5),
    workload=st.none()
    | st.builds(WorkloadSummary, *[st.integers(1, TOKENS_MAX)] * 2, st.integers(1, USERS_MAX)),
)
records = st.builds(
    DeviceRecord,
    origin=nodes,
    incarnation=counters,
    seq=counters,
    name=names,
    mqtt_port=st.integers(0, 65535),
    memory_budget_bytes=counters,
    cpu_load_percent=st.integers(0, 100),
    kernel_mb_per_s=counters,
    row_mb_per_s=counters,
    cut_us=st.integers(0, CUT_US_MAX),
    sparing=st.booleans(),
    cores=st.builds(CoreShare, counters, st.integers(0, 100)),
    links=links,
    probed=st.booleans(),
    models=st.lists(models, min_size=1, max_size=2).map(tuple),
)
heads = st.tuples(st.just("coeld"), st.sampled_from([PEER, THIRD, ME]), counters)
beats = st.builds(
    lambda head, seq, beat, view, reported: Beat(*head, seq, beat, f"{view:016x}", reported),
    heads,
    counters,
    counters,
    st.integers(0, 2**64 - 1),
    news,
)
asks = st.builds(
    lambda head, power, wanted: SyncRequest(
        *head, (7,) * 2**power if power >= 0 else (), tuple(wanted)
    ),
    heads,
    st.integers(-1, 8),
    st.lists(nodes, max_size=5, unique=True),
)
deltas = st.builds(
    lambda head, found: Delta(*head, tuple(found)), heads, st.lists(records, max_size=4)
)
messages = st.one_of(beats, asks, deltas)


class Victim(Bench):
    """A node with a model."""

    def __init__(self) -> None:
        super().__init__()
        self.engine()

    @property
    def said(self) -> int:
        return sum(hasattr(effect, "message") for effect in self.effects)

    def name_of(self, node: NodeId) -> str:
        record = self.node.perception.membership.members[node].record
        return record.name if record else ""

    def check(self) -> None:
        convert(json.loads(json.dumps(to_builtins(self.node.status()))), NodeStatus)
        perception = self.node.perception
        assert perception.me.origin == ME
        assert perception.me.name == "me"
        assert ME not in perception.membership.members
        assert len(perception.membership.members) <= MEMBERS_MAX
        assert len(perception.me.models[0].serving) <= 1


@settings(max_examples=sized(40, 100), suppress_health_check=list(HealthCheck))
@given(messages)
def test_every_kind_of_message_survives_the_wire(message: Message) -> None:
    assert decode(encode(message)) == message


@settings(max_examples=sized(20, 40), suppress_health_check=list(HealthCheck))
@given(st.lists(messages, max_size=12))
def test_no_well_formed_message_harms_a_node(heard: list[Message]) -> None:
    victim = Victim()
    for message in heard:
        victim.hear(message)
        victim.now += 0.05
    victim.pass_time(6.0)
    victim.check()


def originals() -> list[bytes]:
    record = replace(peer(Lot(0, 1), Lot(1, 0), bids=(bid_of(PEER),)), seq=5)
    reported = (
        MemberEntry(THIRD, 1, 1, 9, Status.SUSPECT, PEER),
        MemberEntry(ME, 3, 1, 1, Status.DEAD),
    )
    return [
        encode(Delta("coeld", PEER, 1, (record, replace(record, origin=THIRD)))),
        encode(Beat("coeld", PEER, 1, 5, 77, "0123456789abcdef", reported)),
        encode(SyncRequest("coeld", PEER, 1, (1, 2, 3, 4), (THIRD, ME))),
    ]


def mutated(data: bytes, rng: Random) -> bytes:
    """Bytes changed, cut, repeated; or one value replaced by another kind of value."""
    if rng.random() < 0.5:
        damaged = bytearray(data)
        for _ in range(rng.randrange(1, 4)):
            at = rng.randrange(len(damaged))
            damaged[at : at + rng.randrange(4)] = rng.randbytes(rng.randrange(4))
        return bytes(damaged)
    place = value = msgspec.msgpack.decode(data[1:])
    while True:
        key = rng.randrange(len(place))
        if not isinstance(place[key], list) or not place[key] or rng.random() < 0.2:
            break
        place = place[key]
    odd = [0, 1, -1, 2**53, 2**63, 1.5, True, None, "", "x", "f" * 16, [], {}, [[]], "\x00", ME]
    place[key] = rng.choice([*odd, b"", b"\x05"])
    return data[:1] + msgspec.msgpack.encode(value)


def test_damaged_messages_are_refused_with_a_typed_error_or_harmless() -> None:
    rng, victim, sources = Random(5), Victim(), originals()
    count, refused = sized(5000, 20_000), 0
    for _ in range(count):
        data = mutated(rng.choice(sources), rng)
        try:
            message = decode(data)
        except FrameError:
            refused += 1
            continue
        victim.now += 0.01
        victim.hear(message)
    victim.check()
    assert 0.5 < refused / count < 0.99, "most are refused, and some get through to the node"
    assert victim.node.status().incarnation >= 3


# ---- well formed, and wrong ----------------------------------------------------------------


def meet(victim: Victim, *served: Lot, model: ModelHash = MODEL, **more: object) -> DeviceRecord:
    record = replace(peer(*served, hash=model), **more)
    victim.hear(Delta("coeld", PEER, 1, (record,)))
    return record


@pytest.fixture
def victim() -> Victim:
    return Victim()


def test_news_of_ourselves_from_the_far_future_are_outranked(victim) -> None:
    victim.pass_time(10)
    for incarnation in (1000, 2**40):
        entry = MemberEntry(ME, incarnation, 2**50, 2**50, Status.DEAD)
        victim.hear(Beat("coeld", PEER, 1, 1, 1, "0" * 16, (entry,)))
        victim.pass_time(1)
        assert victim.node.status().incarnation == incarnation + 1
    entry = MemberEntry(ME, COUNTER_MAX, 1, 1, Status.DEAD)
    victim.hear(Beat("coeld", PEER, 1, 1, 2, "0" * 16, (entry,)))
    assert victim.node.status().incarnation == 2**40 + 1, "nothing is above the last number"


def test_a_device_recovers_from_what_a_liar_said_of_its_future(victim) -> None:
    meet(victim, Lot(0, 0))
    meet(victim, incarnation=500, seq=9, name="forged")
    assert victim.name_of(PEER) == "forged"
    meet(victim, Lot(0, 0), incarnation=501, seq=10)
    assert victim.name_of(PEER) == "peer"


def test_records_of_the_past_and_repeated_ones_change_nothing_and_are_counted(victim) -> None:
    past = meet(victim, Lot(0, 0), seq=1)
    now = meet(victim, Lot(0, 1), seq=2)
    before = (victim.node.perception.view, victim.node.perception.me)
    for _ in range(50):
        victim.hear(Delta("coeld", THIRD, 1, (past, now)))
    assert (victim.node.perception.view, victim.node.perception.me) == before
    assert victim.node.status().counters["stale"] == 100


def test_lots_that_do_not_exist_are_not_shown(victim) -> None:
    meet(victim, Lot(0, 0), Lot(0, 4000), Lot(1000, 0))
    victim.pass_time(3)
    victim.check()
    assert victim.node.status().owners[PEER] == [[0, 0, 1]]


def test_a_bid_that_exceeds_an_offer_is_ignored_however_cheap(victim) -> None:
    bidder = peer(bids=(bid_of(PEER, generation=9, price_ns=1),))
    victim.meet(replace(bidder, memory_budget_bytes=DEMAND.trunk_bytes + DEMAND.lot_bytes))
    victim.pass_time(1)
    assert victim.node.status().counters["ignored_bids"] == 1
    assert all(swap.table.layout is None for swap in of(SetRoutes, victim.effects))


def test_a_device_with_an_unknown_model_takes_no_part_in_the_auction(victim) -> None:
    meet(victim, *DEMAND.lots(), model=ModelHash("00" * 32))
    victim.pass_time(3)
    assert [each.device for each in victim.node.slots[0].placement.table.layout.participants] == [
        ME
    ]


def test_a_neighbour_that_floods_is_cut_short_and_others_are_still_heard(victim) -> None:
    victim.pass_time(1.0)
    said, count = victim.said, sized(5 * MESSAGES_MAX, 50_000)
    for number in range(count):
        reported = MemberEntry(NodeId(f"{number:016x}"), 1, 1, 1, Status.ALIVE)
        victim.hear(Beat("coeld", PEER, 1, 1, number, "0" * 16, (reported,)))
        victim.now += 1e-5
    victim.check()
    assert victim.node.status().counters["flooded"] == count - MESSAGES_MAX
    assert len(victim.node.perception.membership.members) <= MESSAGES_MAX + 1
    assert victim.said - said <= 1.2 * MESSAGES_MAX, "one question for each that was let in"
    victim.hear(Beat("coeld", THIRD, 1, 1, 1, "0" * 16))
    assert THIRD in victim.node.perception.membership.members


def test_a_table_full_of_inventions_is_bounded_and_told_in_messages_that_are(victim) -> None:
    for batch in range(20):
        entries = tuple(
            MemberEntry(NodeId(f"{batch * 1000 + number:016x}"), 1, 1, 1, Status.ALIVE)
            for number in range(1000)
        )
        victim.hear(Beat("coeld", PEER, 1, 1, batch + 1, "0" * 16, entries))
    victim.hear(SyncRequest("coeld", PEER, 1, (0,)))
    victim.pass_time(5)
    victim.check()
    assert victim.node.status().counters["table_full"] > 0


def test_a_clock_that_jumps_kills_nobody_and_silences_nobody(victim) -> None:
    meet(victim, Lot(0, 0))
    for beat in range(1, 10):
        victim.hear(Beat("coeld", PEER, 1, 1, beat, victim.node.perception.view))
        victim.pass_time(0.5)
    for jump in (3600.0, -7200.0, 86_400.0):
        victim.now += jump
        victim.feed(Tick())
        said = victim.said
        for _ in range(6):
            beat += 1
            victim.hear(Beat("coeld", PEER, 1, 1, beat, victim.node.perception.view))
            victim.pass_time(0.5)
        assert victim.said >= said + 4, f"it fell silent after a jump of {jump} s"
        assert [m.status for m in victim.node.status().members] == ["alive", "alive"]
