"""Which models a swarm has open follows from what its devices are asked for."""

import math
from collections import Counter
from dataclasses import replace
from random import Random

import pytest

from coeld.swarm.deployment.triggers import DEBOUNCE_S
from coeld.swarm.events import SharedTableChanged, UnloadRequested
from coeld.swarm.models.residency import WARM_S
from coeld.wire.ipc.backend import BackendStatus
from coeld.wire.ipc.node import BackendChanged
from tests.harness.seeds import seeds
from tests.harness.simulated_demand import DemandWorld, model

A, B, C, HUGE = model("a", 20), model("b", 20), model("c", 20), model("huge", 100)
"""800 MB each, and 4 GB."""
ONE_FITS, TWO_FIT, ALL_FIT = [500, 500], [900, 900], [3000, 3000]


def test_the_default_is_open_and_another_opens_beside_it() -> None:
    world = DemandWorld(1, TWO_FIT, A, B)
    assert world.open_models() == {"a"}
    request = world.ask("b", at=1)
    world.run(20)
    assert request.done
    assert world.open_models() == {"a", "b"}
    loaded, asked = [device.lots_loaded for device in world.all], world.now
    requests = [world.ask(name, at) for name in "ab" for at in (0, 1)]
    world.run(20)
    assert [request.began for request in requests] == [asked] * 4
    assert [device.lots_loaded for device in world.all] == loaded


def test_a_device_that_opens_the_model_later_is_waited_for_and_no_longer() -> None:
    """The first could hold it alone in fewer bits."""
    shrinking = replace(B, requantized_lot_bytes=B.lot_bytes // 2)
    world = DemandWorld(1, ONE_FITS, A, shrinking, requantize=True)
    world.open_s[world.all[1].id] = 4.0
    request = world.ask("b")
    world.run(30)
    assert 4.0 < request.began - request.came < 8.0


@pytest.mark.parametrize("asked", [False, True])
def test_a_device_that_is_cut_off_keeps_its_share_unless_it_is_asked(asked: bool) -> None:
    world = DemandWorld(0, [300] * 4, A)
    lone, *others = world.all
    state = lone.node.slots[0].placement
    layout = state.switchover.layout
    world.split([others, [lone]])
    world.run(10)
    assert not state.table.missing_bytes
    if asked:
        world.ask("a")
        world.run(1)
    assert bool(state.table.missing_bytes) == asked
    world.split([])
    world.run(15)
    assert {each.node.slots[0].placement.switchover.layout for each in world.all} == {layout}


@pytest.mark.parametrize("seed", range(3))
def test_a_device_that_finds_its_peers_one_by_one_keeps_the_layout(seed: int) -> None:
    """Any two devices could hold the model."""
    world = DemandWorld(seed, [500] * 4, A)
    lone, first, *rest = world.all
    slot = lone.node.slots[0]
    layout = slot.placement.switchover.layout
    assert len(layout.devices) == 4
    world.split([[lone], [first, *rest]])
    world.run(10)
    world.split([[lone, first], rest])
    while first.id not in slot.placement.table.addresses:
        world.run(0.1)
    world.run(0.5)
    world.split([])
    world.run(15)
    assert {each.node.slots[0].placement.switchover.layout for each in world.all} == {layout}


@pytest.mark.parametrize("asked", [False, True])
def test_the_loss_of_two_devices_is_debounced_only_while_idle(asked: bool) -> None:
    world = DemandWorld(0, [500] * 4, A)
    state = world.all[0].node.slots[0].placement
    world.split([world.all[:2], world.all[2:]])
    while len(state.switchover.failover.absent) < 2:
        world.run(0.1)
    if asked:
        world.ask("a")
    world.run(1)
    assert len(state.switchover.layout.devices) == (2 if asked else 4)
    world.run(DEBOUNCE_S)
    assert len(state.switchover.layout.devices) == 2


def test_a_back_end_that_takes_more_memory_holds_fewer_experts() -> None:
    world = DemandWorld(1, [700, 700], A)
    device = world.all[0]
    world.feed(device, BackendChanged(BackendStatus(memory_factor=3.5)))
    world.run(120)
    layout = device.node.slots[0].placement.switchover.layout
    lots = sum(block.size for block in layout.primary if block.device == device.id)
    assert 0 < lots * A.lot_bytes <= 200e6


def test_the_default_gives_way_and_returns() -> None:
    world = DemandWorld(1, ONE_FITS, A, B)
    request = world.ask("b")
    world.run(WARM_S - 10)
    assert request.done
    assert world.open_models() == {"b"}
    world.run(30)
    assert (world.open_models(), world.openings) == ({"a"}, {"a": 2, "b": 1})


def test_the_idle_model_gives_way_and_not_the_one_that_was_asked_longer_ago() -> None:
    world = DemandWorld(1, TWO_FIT, A, B, C)
    long = world.ask("a", at=1, answer_s=100)
    world.ask("b")
    world.run(20)
    request = world.ask("c")
    world.run(20)
    assert (request.done, long.done, world.open_models()) == (True, False, {"a", "c"})


def test_a_model_without_keep_alive_stays_only_where_it_costs_nothing() -> None:
    for budgets, stays in ((ALL_FIT, {"a", "b"}), (TWO_FIT, {"a"})):
        world = DemandWorld(1, budgets, A, B)
        world.ask("b")
        world.run(WARM_S + 20)
        assert world.open_models() == stays


def test_keep_alive_is_kept() -> None:
    world = DemandWorld(1, ALL_FIT, A, B, C)
    world.ask("b", keep_alive_s=30)
    world.ask("c", at=1, keep_alive_s=math.inf)
    world.run(30)
    assert world.open_models() == {"a", "b", "c"}
    world.run(15)
    assert world.open_models() == {"a", "c"}
    world.feed(world.all[1], UnloadRequested("c"))
    world.run(2)
    assert world.open_models() == {"a"}


def test_the_default_model_closes_when_it_is_unloaded_and_returns_with_a_request() -> None:
    world = DemandWorld(1, ALL_FIT, A, B)
    world.run(5)
    for device in world.all:
        world.feed(device, UnloadRequested("a"))  # as when loading is given up
    world.run(5)
    assert world.open_models() == {"a"}
    for device in world.all:
        world.feed(device, UnloadRequested("a", default_too=True))
    world.run(WARM_S + 20)
    assert world.open_models() == set()
    world.ask("a", keep_alive_s=0)
    world.run(30)
    assert world.open_models() == set()
    world.ask("a", keep_alive_s=1)
    world.run(WARM_S + 20)
    assert world.open_models() == {"a"}


@pytest.mark.parametrize("seed", range(3))
def test_one_order_unloads_a_model_everywhere_after_its_answers(seed: int) -> None:
    world = DemandWorld(seed, [3000] * 3, A, B)
    world.network.loss = 0.1
    world.ask("b", at=1, keep_alive_s=math.inf)
    running = world.ask("a", at=1, answer_s=30)
    world.run(15)
    for name in "ab":
        world.feed(world.all[2], UnloadRequested(name, default_too=True, everywhere=True))
    world.run(5)
    assert world.open_models() == {"a"}, f"{seed=}"
    world.run(15)
    assert (running.done, world.open_models()) == (True, set()), f"{seed=}"
    assert not world.all[2].node.perception.me.unloads


def test_a_request_right_after_an_order_to_unload_opens_the_model_for_good() -> None:
    world = DemandWorld(1, ALL_FIT, A)
    world.feed(world.all[1], UnloadRequested("a", default_too=True, everywhere=True))
    world.run(2)
    assert world.open_models() == set()
    request = world.ask("a")
    world.run(WARM_S + 30)
    assert (request.done, world.open_models()) == (True, {"a"})


def test_the_idle_time_closes_any_model_but_none_that_is_used_somewhere() -> None:
    world = DemandWorld(1, ALL_FIT, A, B, idle_s=60)
    world.ask("b", keep_alive_s=math.inf)
    world.ask("a", at=1, answer_s=100)
    world.run(50)
    assert world.open_models() == {"a", "b"}
    world.run(100)
    assert world.open_models() == {"a"}
    world.run(15)
    assert world.open_models() == set()
    request = world.ask("a", at=1)
    world.run(30)
    assert (request.done, world.open_models()) == (True, {"a"})


def test_a_model_that_cannot_fit_is_refused_and_closes_nothing() -> None:
    world = DemandWorld(1, ONE_FITS, A, HUGE)
    request = world.ask("huge", at=1)
    world.run(5)
    assert (request.missing_bytes, world.openings) == (3_000_002_000, {"a": 1})


def test_a_removed_model_finishes_its_answer_and_is_then_deleted() -> None:
    world = DemandWorld(1, TWO_FIT, A, B)
    request = world.ask("b", at=1, answer_s=60)
    world.run(20)
    pending = frozenset((device.id, "b", B.model) for device in world.all)
    for device in world.all:
        world.feed(device, SharedTableChanged(pending_deletions=pending))
    world.run(1)
    late = world.ask("b")
    world.run(35)
    assert (late.missing_bytes, [*world.stores[world.all[0].id]]) == (0, ["a", "b"])
    world.run(15)
    assert (request.done, [*world.stores[world.all[0].id]]) == (True, ["a"])
    assert world.open_models() == {"a"}


def test_one_client_that_alternates_waits_for_nothing_but_loading() -> None:
    world = DemandWorld(1, [1000], A, B)
    requests = []

    def ask() -> None:
        requests.append(world.ask("ba"[len(requests) % 2], then=ask))

    ask()
    world.run(60)
    assert len(requests) > 5
    assert max(r.began - r.came for r in requests if r.began) < 800 / 200 + 1.5


@pytest.mark.parametrize("places", [(0, 0), (0, 1)])
@pytest.mark.parametrize("pause_s", [0.1, 2.0])
def test_two_clients_of_two_models_are_both_served_without_thrashing(places, pause_s) -> None:
    world = DemandWorld(1, ONE_FITS, A, B)
    for name, at in zip("ab", places, strict=True):
        world.client(name, at, pause_s)
    world.run(200)
    done = [request for request in world.requests.values() if request.done]
    answers, switches = Counter(r.name for r in done), world.openings.total() - 1
    assert min(answers.values()) >= 0.4 * len(done)
    assert len(done) >= 0.75 * 200 / (2 + pause_s), "of what one client gets from one model"
    assert switches <= 14
    assert max(request.began - request.came for request in done) < 25


@pytest.mark.parametrize("seed", seeds(range(20), quick=1))
def test_every_request_is_answered_whatever_is_asked_and_lost(seed: int) -> None:
    rng = Random(seed)
    models = [model(name, rng.randint(3, 20)) for name in "abcde"]
    world = DemandWorld(seed, [rng.choice((450, 700)) for _ in range(rng.randint(3, 5))], *models)
    world.network.loss, world.network.repeat = 0.02, 0.02
    victim = rng.randrange(1, len(world.all))
    world.after(rng.uniform(0, 100), world.crash, world.all[victim], rng.random() < 0.5)
    for _ in range(30):
        keep_alive_s = rng.choice((None, None, 0, 10))
        world.ask(
            rng.choice("abcde"), rng.randrange(len(world.all)), rng.uniform(0.1, 9), keep_alive_s
        )
        world.run(rng.expovariate(1 / 4))
    world.run(200)
    assert all(r.done for r in world.requests.values() if r.device.node), seed
    world.run(WARM_S)
    unloaded = world.all[0].node.residency.unloaded  # by a request with a keep-alive of 0
    assert ("a" in world.open_models()) or unloaded == "a", seed
