"""One node by itself, and against a peer that is written by hand."""

import json
from dataclasses import replace

import pytest
from msgspec import to_builtins
from msgspec.structs import replace as changed

from coeld.ids import Lot, NodeId
from coeld.sizing.facts import Resources
from coeld.swarm.deployment.bursts import BURST_S
from coeld.swarm.events import (
    Answered,
    AnswersRunning,
    ClockRead,
    Connect,
    Effect,
    EngineStarted,
    EngineStopped,
    MessageReceived,
    Moved,
    NeighbourLost,
    Publish,
    Report,
    ResourcesSampled,
    Send,
    Tick,
)
from coeld.swarm.node import REVIEW_S
from coeld.wire.ipc.node import (
    CallFailed,
    DropLots,
    LoadFailed,
    LoadLots,
    LotsLoaded,
    RequestsCounted,
    SetRoutes,
)
from coeld.wire.messages import Beat, Delta, SyncRequest
from coeld.wire.records import MemberEntry, Status
from tests.harness.lone_node import BIG, DEMAND, ME, PEER, THIRD, Bench, bid_of, of, peer


@pytest.fixture
def bench() -> Bench:
    return Bench()


def test_one_device_with_enough_memory_loads_everything_and_routes_to_itself(bench) -> None:
    bench.loaded()
    table = of(SetRoutes, bench.effects)[-1].table
    assert table.layout.primary == ((ME, 0, 2, 0, 8),)
    assert of(LoadLots, bench.effects)[0].lots == tuple(DEMAND.lots())
    assert table.addresses == {ME: ("10.0.0.1", 9000)}
    assert table.missing_bytes == 0


def test_samples_that_change_no_record_seldom_cause_a_decision(bench, monkeypatch) -> None:
    def decides(resources: Resources) -> bool:
        bench.pass_time(1.0)
        before = len(decided)
        bench.feed(ClockRead(1_800_000_000 + bench.now), ResourcesSampled(resources))
        return len(decided) > before

    bench.loaded()
    bench.pass_time(3 * REVIEW_S)
    slot, decided = bench.node.slots[0], []
    decide = slot.decide
    monkeypatch.setattr(slot, "decide", lambda now: decided.append(now) or decide(now))
    assert decides(BIG)
    assert sum(decides(BIG) for _ in range(int(3 * REVIEW_S))) == 3
    assert decides(replace(BIG, cpu_load_percent=90))


def test_missing_bytes_are_told_until_a_device_with_room_appears(bench) -> None:
    bench.feed(ResourcesSampled(replace(BIG, memory_budget_bytes=8000)))
    bench.feed(EngineStarted(DEMAND, "10.0.0.1", 9000))
    effects = bench.pass_time(0.9)
    assert all(swap.table.missing_bytes == 0 for swap in of(SetRoutes, effects))
    bench.pass_time(2.0)
    assert bench.node.status().routes.missing_bytes == 5 * 1000

    bench.pass_time(6.1)
    bench.meet(peer())
    bench.pass_time(0.1)
    assert bench.node.status().routes.missing_bytes == 0


def test_a_device_without_a_model_is_a_member_that_holds_nothing(bench) -> None:
    bench.feed(ResourcesSampled(BIG), EngineStarted(None, "10.0.0.1", 9000))
    effects = bench.pass_time(3.0)
    assert not of(LoadLots, effects) + of(SetRoutes, effects)  # type: ignore[operator]
    assert bench.node.status().model is None


def test_a_dead_engine_withdraws_its_lots_in_the_same_step_and_reloads_after_restart(bench) -> None:
    bench.loaded()
    effects = bench.feed(EngineStopped())
    record = of(Publish, effects)[0].message.records[0]  # type: ignore[union-attr]
    (model,) = record.models
    assert (model.hash, model.bids, model.serving) == (None, (), b"")
    bench.effects.clear()
    bench.loaded()
    assert bench.node.slots[0].ready


def test_a_new_engine_is_handed_the_table_even_if_nothing_changed(bench) -> None:
    bench.loaded()
    bench.feed(EngineStarted(DEMAND, "10.0.0.1", 9000))
    assert of(SetRoutes, bench.pass_time(1.0))


def test_what_a_device_served_in_an_earlier_life_is_void(bench) -> None:
    bench.meet(peer(*DEMAND.lots()))
    bench.feed(EngineStarted(DEMAND, "10.0.0.1", 9000))
    bench.hear(Beat("coeld", PEER, 2, 0, 1, "0" * 16))
    assert bench.node.status().owners == {ME: []}


def test_failed_calls_never_kill_a_device_while_it_beats(bench) -> None:
    bench.meet(peer())
    bench.meet(peer(node=THIRD))
    bench.engine()
    for beat in range(1, 40):
        bench.beat(PEER, beat)
        bench.beat(THIRD, beat)
        bench.feed(CallFailed(PEER))
        bench.pass_time(0.5)
    assert not any("dead" in report.text for report in of(Report, bench.effects))


@pytest.mark.parametrize(
    ("events", "cause"),
    [
        ([CallFailed(PEER)], "a forward pass with it failed"),
        ([NeighbourLost(PEER)], "its MQTT connection broke"),
        ([], "it sends no heartbeats"),
    ],
)
def test_a_suspicion_is_logged_with_its_cause_once_a_minute(bench, events, cause) -> None:
    bench.meet(peer())
    for beat in range(1, 21):
        bench.beat(PEER, beat)
        bench.feed(*events)
        bench.pass_time(3.5)
    lines = [report.text for report in of(Report, bench.effects) if "suspected" in report.text]
    assert [line.partition(f"{PEER}) ")[2] for line in lines] == [f"is suspected: {cause}"] * 2


def test_a_suspicion_of_oneself_is_refuted_by_an_early_heartbeat_at_a_bounded_rate(bench) -> None:
    bench.pass_time(5.2)
    bench.effects.clear()
    for _ in range(100):
        bench.beat(PEER, 1, MemberEntry(ME, 3, 1, 1, Status.SUSPECT, PEER))
        bench.pass_time(0.01)
    beats = [p for p in of(Publish, bench.effects) if isinstance(p.message, Beat)]
    assert 4 <= len(beats) <= 9
    assert bench.node.status().incarnation == 3


def test_who_was_declared_dead_returns_with_a_heartbeat_and_its_record_stays_valid(bench) -> None:
    bench.loaded()
    bench.pass_time(5.0)
    bench.effects.clear()
    bench.beat(PEER, 1, MemberEntry(ME, 3, 1, 2, Status.DEAD))
    bench.pass_time(0.15)
    beats = [p.message for p in of(Publish, bench.effects) if isinstance(p.message, Beat)]
    assert [beat.incarnation for beat in beats] == [3]
    assert beats[0].heartbeat > 2


def test_whoever_heard_a_later_heartbeat_speaks_for_the_accused(bench) -> None:
    bench.meet(peer())
    bench.meet(peer(node=THIRD))
    bench.beat(THIRD, 9)
    accusation = MemberEntry(THIRD, 1, 1, 8, Status.SUSPECT, PEER)
    bench.effects.clear()
    bench.beat(PEER, 1, accusation)
    bench.pass_time(0.1)
    beats = [p.message for p in of(Publish, bench.effects) if isinstance(p.message, Beat)]
    assert beats[0].news == (MemberEntry(THIRD, 1, 1, 9, Status.ALIVE),)
    for _ in range(20):
        bench.beat(PEER, 2, accusation)
    assert len(of(Publish, bench.pass_time(0.2))) <= 1, "once per heartbeat"


def test_news_of_an_earlier_life_raises_the_incarnation_and_is_not_taken_for_a_twin(bench) -> None:
    bench.pass_time(1.0)
    bench.beat(PEER, 1, MemberEntry(ME, 8, 100, 5000, Status.ALIVE))
    assert bench.node.status().incarnation == 9
    assert bench.node.status().counters["twin"] == 0


def test_two_devices_with_one_identity_are_reported_and_do_not_race(bench) -> None:
    bench.pass_time(20.0)
    bench.effects.clear()
    for round_number in range(200):
        incarnation = bench.node.status().incarnation + 1
        entry = MemberEntry(ME, incarnation, 1, round_number, Status.ALIVE)
        bench.hear(Beat("coeld", ME, incarnation, 1, round_number, "0" * 16))
        bench.beat(PEER, round_number, entry)
        bench.pass_time(0.05)
    assert len([r for r in of(Report, bench.effects) if "identity" in r.text]) == 1
    assert bench.node.status().counters["twin"] >= 200
    assert bench.node.status().incarnation <= 3 + 2 * 22, "one jump per heartbeat"
    assert len(of(Publish, bench.effects)) <= 4 * 22


def test_messages_of_other_swarms_and_with_forged_senders_are_counted_and_ignored(bench) -> None:
    bench.hear(Delta("other", PEER, 1, (changed(peer(), origin=PEER),)))
    bench.feed(MessageReceived(THIRD, Delta("coeld", PEER, 1, (peer(),))))
    status = to_builtins(bench.node.status())
    assert status["counters"]["other_swarm"] == status["counters"]["forged_sender"] == 1
    assert [member["node"] for member in status["members"]] == [ME]


def asks(effects: list[Effect]) -> list[tuple[NodeId, SyncRequest]]:
    return [(s.to, s.message) for s in of(Send, effects) if isinstance(s.message, SyncRequest)]


def test_a_device_that_is_behind_asks_one_of_those_that_are_ahead(bench) -> None:
    news = MemberEntry(THIRD, 1, 5, 9, Status.ALIVE)
    bench.meet(peer())
    bench.pass_time(0.2)
    bench.beat(PEER, 1)
    asked = asks(bench.beat(PEER, 2, news))
    assert [(to, ask.wanted) for to, ask in asked] == [(PEER, (THIRD,))]
    assert asks(bench.beat(PEER, 3, news)) == [], "it has just asked"
    bench.pass_time(0.3)
    assert asks(bench.beat(PEER, 4, news)), "no answer came"


def test_who_asks_is_given_the_records_it_wants_and_only_those(bench) -> None:
    bench.meet(peer())
    bench.meet(peer(node=THIRD))
    answers = of(Send, bench.hear(SyncRequest("coeld", PEER, 1, wanted=(THIRD, NodeId("9" * 16)))))
    assert [answer.to for answer in answers] == [PEER]
    records = answers[0].message.records  # type: ignore[union-attr]
    assert [record.origin for record in records] == [THIRD]


def test_a_view_that_is_another_twice_is_compared_and_a_first_contact_at_once(bench) -> None:
    bench.pass_time(1.0)
    assert asks(bench.beat(PEER, 1, view="0" * 16))[0][1].sums
    bench.meet(peer())
    bench.pass_time(0.5)
    assert asks(bench.beat(PEER, 2, view="1" * 16)) == [], "news may be under way"
    bench.pass_time(0.5)
    assert asks(bench.beat(PEER, 3, view="2" * 16))[0][1].sums
    bench.beat(PEER, 4)
    bench.pass_time(0.6)
    assert asks(bench.beat(PEER, 5, view="3" * 16)) == [], "they agreed in between"


def test_who_compares_is_told_of_everybody_in_the_parts_that_differ(bench) -> None:
    bench.meet(peer())
    bench.meet(peer(node=THIRD))
    answers = of(Send, bench.hear(SyncRequest("coeld", PEER, 1, sums=(0,))))
    (beat,) = [a.message for a in answers if isinstance(a.message, Beat)]
    assert {entry.node for entry in beat.news} == {ME, PEER, THIRD}


def test_a_broker_is_connected_once_per_life_of_its_device(bench) -> None:
    record = peer()
    assert of(Connect, bench.meet(record)) == [Connect(PEER, f"{PEER}.local", 1883)]
    assert not of(Connect, bench.meet(changed(record, seq=2)))
    assert not of(Connect, bench.pass_time(1.0))
    assert of(Connect, bench.meet(changed(record, incarnation=2))) == [
        Connect(PEER, f"{PEER}.local", 1883)
    ]


def test_a_lot_that_cannot_be_loaded_is_reported_and_tried_again(bench) -> None:
    bench.engine()
    load = of(LoadLots, bench.pass_time(1.0))[0]
    effects = bench.feed(LoadFailed(load.lots[:1], "bad block"), LotsLoaded(load.lots[1:]))
    assert any("bad block" in report.text for report in of(Report, effects))
    bench.pass_time(0.1)
    assert bench.node.status().members[0].serving == 7
    assert of(LoadLots, bench.pass_time(2.0))[0].lots == load.lots[:1]


def test_reports_of_an_engine_that_is_gone_are_counted_and_ignored(bench) -> None:
    bench.engine()
    bench.feed(LotsLoaded((Lot(0, 0), Lot(0, 1))))
    assert bench.node.status().counters["stale_engine_reports"] == 2


def test_a_smaller_budget_drops_lots_at_once(bench) -> None:
    bench.loaded()
    bench.feed(ResourcesSampled(replace(BIG, memory_budget_bytes=10_000)))
    drops = of(DropLots, bench.effects + bench.pass_time(0.1))
    assert sum(len(drop.lots) for drop in drops) == 3


def test_a_device_that_got_another_address_tells_it_at_once(bench) -> None:
    bench.loaded()
    bench.feed(Moved("10.0.0.77"))
    reported = of(Publish, bench.effects)[-1].message
    assert isinstance(reported, Delta)
    (record,) = reported.records
    assert record.host == record.data_host == "10.0.0.77"
    assert record.models[0].serving == b"\xff"


def test_leaving_withdraws_everything_and_ends_the_node(bench) -> None:
    bench.loaded()
    delta, beat = (effect.message for effect in bench.node.leave())  # type: ignore[union-attr]
    assert isinstance(delta, Delta)
    assert delta.records[0].models == ()
    assert isinstance(beat, Beat)
    assert [(entry.node, entry.status) for entry in beat.news] == [(ME, Status.LEFT)]
    assert bench.feed(Tick()) == []


def test_devices_that_come_together_are_one_line_in_the_log(bench) -> None:
    many = [peer(node=NodeId(f"{n:016x}")) for n in range(1, 41)]
    reported = bench.hear(Delta("coeld", many[0].origin, 1, tuple(many)))
    (report,) = of(Report, reported)
    assert report.text.startswith("joined: peer (0000000000000001), peer")
    assert report.text.endswith("and 32 more")


def test_a_device_is_logged_as_joined_once_its_name_is_known(bench) -> None:
    assert not of(Report, bench.hear(Beat("coeld", PEER, 1, 1, 1, "0" * 16)))
    reports = of(Report, bench.hear(Delta("coeld", PEER, 1, (peer(),))))
    assert [report.text for report in reports] == [f"joined: peer ({PEER})"]


def test_status_is_plain_json(bench) -> None:
    bench.loaded()
    bench.meet(peer(Lot(0, 0)))
    status = json.loads(json.dumps(to_builtins(bench.node.status())))
    assert status["me"] == ME
    assert [member["name"] for member in status["members"]] == ["me", "peer"]
    assert status["owners"][PEER] == [[0, 0, 1]]
    assert status["routes"]["covered"] == status["routes"]["total"] == 8


def test_the_deadline_is_never_in_the_past_after_a_step(bench) -> None:
    bench.loaded()
    for _ in range(200):
        bench.now = bench.node.deadline
        bench.feed(Tick())
        assert bench.node.deadline > bench.now


def test_a_budget_below_the_trunk_is_said_once_and_claims_nothing(bench) -> None:
    small = Resources(DEMAND.trunk_bytes - 1, 20_000, 5, 4000)
    bench.feed(ResourcesSampled(small), EngineStarted(DEMAND, "10.0.0.1", 9000))
    bench.pass_time(5.0)
    reported = [
        report.text for report in of(Report, bench.effects) if "holds no experts" in report.text
    ]
    assert len(reported) == 1
    assert not of(LoadLots, bench.effects)


def test_a_device_that_is_gone_owns_nothing_in_the_status(bench) -> None:
    bench.engine()
    bench.meet(peer(Lot(0, 0)))
    bench.beat(PEER, 2)

    def row() -> dict[str, object]:
        return next(to_builtins(m) for m in bench.node.status().members if m.node == PEER)

    assert (row()["serving"], row()["claimed"], row()["engine"]) == (1, 1, True)
    bench.feed(NeighbourLost(PEER))
    bench.pass_time(5.0)
    assert row()["status"] == "dead"
    assert (row()["serving"], row()["claimed"], row()["engine"]) == (0, 0, False)


def test_messages_that_were_only_heard_are_decided_on_by_the_next_step(bench) -> None:
    bench.loaded()
    bench.pass_time(1.0)
    for node in (PEER, THIRD):
        record = peer(Lot(0, 0), node=node)
        message = Delta("coeld", node, record.incarnation, (record,))
        bench.node.receive(MessageReceived(node, message), bench.now)
    [swap] = of(SetRoutes, bench.beat(PEER, 1))
    assert {*swap.table.addresses} == {ME, PEER, THIRD}


def test_the_counts_of_a_lone_request_cause_no_decision(bench) -> None:
    bench.loaded()
    bench.pass_time(1.0)
    before = bench.node.view.slots[0].placement
    bench.feed(AnswersRunning(1), AnswersRunning(0), Answered(9, 9, 0.1), RequestsCounted(1, 9, 9))
    assert bench.node.view.slots[0].placement is before
    assert bench.node.perception.me.models[0].request_rates.tokens > 0


def test_a_count_that_was_only_received_sets_the_time_of_the_next_decision(bench) -> None:
    bench.loaded()
    bench.pass_time(10.0)
    before = bench.node.view.slots[0].placement
    bench.node.receive(AnswersRunning(2), bench.now)
    bench.pass_time(BURST_S - 0.1)
    assert bench.node.view.slots[0].placement is before
    bench.pass_time(0.2)
    assert bench.node.view.slots[0].placement is not before


def test_a_winner_that_is_about_to_be_replaced_reaches_the_engine_only_if_it_can_answer(
    bench,
) -> None:
    bench.engine()
    bench.meet(peer())
    bench.pass_time(1.0)
    table = of(SetRoutes, bench.effects)[-1].table
    assert (table.layout, {*table.addresses}) == (None, {ME, PEER}), "it is to measure its links"
    bids = (bid_of(THIRD, generation=1),)
    assert not of(SetRoutes, bench.meet(peer(node=THIRD, bids=bids)) + bench.pass_time(0.5))
    bench.meet(changed(peer(*DEMAND.lots(), node=THIRD, bids=bids), seq=2))
    bench.pass_time(0.5)
    assert of(SetRoutes, bench.effects)[-1].table.layout.holders == {THIRD}
