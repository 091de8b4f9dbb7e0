"""A board is always on, a desktop is not, and clients ask for an alias with a fallback."""

from dataclasses import replace

import pytest

from coeld.swarm.deployment.triggers import GRACE_S
from coeld.swarm.events import ResourcesSampled, UnloadRequested
from coeld.swarm.models.retention import OUTAGE_S
from coeld.swarm.models.target_faults import LOSSES_MAX, STEADY_S
from coeld.wire.demand import Priority
from lab.sizes import sized
from tests.harness.simulated_demand import DemandWorld, model

LARGE, SMALL = model("large", 50), model("small", 10)
"""2 GB and 400 MB."""
BOTH_FIT, ONE_FITS = [600, 3000], [500, 1700]
"""With ONE_FITS, the large model needs both devices."""


def house(seed: int = 0, budgets_mb: list[int] = BOTH_FIT, **options: float) -> DemandWorld:
    world = DemandWorld(seed, budgets_mb, LARGE, SMALL, alias="house", **options)
    world.run(15)
    return world


def answering(world: DemandWorld) -> str:
    """It must be the same on all devices."""
    (name,) = {node.view.models.target("house") for node in world.nodes()}
    return name


def away(world: DemandWorld, how: str, for_s: float) -> None:
    """Take the desktop away, ask the board, and bring the desktop back. The board then has only the
    small model open."""
    board, desktop = world.all
    if how == "off":
        world.crash(desktop, noticed=False)
    elif how == "asleep":
        world.suspend(desktop, for_s)
    else:
        world.split([[board], [desktop]])
    world.run(10)
    world.ask("house")
    world.run(for_s - 10.01)
    assert [held.demand for held in world.held[board.id].values()] == [SMALL]
    world.split([])
    if how == "off":
        world.start(desktop)


@pytest.mark.parametrize("seed", range(sized(1, 3)))
def test_the_fallback_answers_at_once_until_the_large_model_is_loaded(seed: int) -> None:
    world = house(seed)
    board, desktop = world.all
    assert answering(world) == world.ask("house").name == "large"
    world.run(5)
    loaded = board.lots_loaded
    world.crash(desktop, noticed=False)
    world.run(8)
    world.client("house", 0)
    world.run(60)
    assert (world.open_models(), board.lots_loaded) == ({"small"}, loaded)
    world.start(desktop)
    world.run(40)
    _, *requests = world.requests.values()
    assert all(request.began == request.came for request in requests)
    names = [request.name for request in requests]
    assert names == sorted(names, reverse=True)
    assert (names[0], names[-1], answering(world)) == ("small", "large", "large")


def test_a_fallback_in_use_closes_the_large_model_only_after_the_grace_period() -> None:
    world = house()
    world.crash(world.all[1])
    world.run(5)
    world.client("house", 0)
    world.run(GRACE_S - 6)
    assert world.open_models() == {"large", "small"}
    world.run(6)
    assert world.open_models() == {"small"}


def test_without_room_for_both_only_a_request_closes_the_large_model() -> None:
    world = house(budgets_mb=ONE_FITS)
    world.crash(world.all[1])
    world.run(100)
    assert (world.open_models(), answering(world)) == ({"large"}, "small")
    request = world.ask("house")
    world.run(10)
    assert (request.name, request.done, world.open_models()) == ("small", True, {"small"})
    world.start(world.all[1])
    world.run(40)
    assert world.open_models() == {"large"}


def test_a_request_for_the_absent_model_is_refused_and_leaves_the_fallback_alone() -> None:
    world = house()
    world.crash(world.all[1])
    world.run(10)
    assert world.ask("large").missing_bytes
    world.run(5)
    assert world.open_models() == {"large", "small"}


def test_further_requests_for_the_same_target_cause_no_gossip() -> None:
    world, wants = house(), []
    for _ in range(3):
        world.ask("house")
        world.run(5)
        wants.append(world.all[0].node.perception.me.wants)
    assert wants[1] == wants[2]


def test_a_waiting_request_keeps_its_ticket() -> None:
    world = house(budgets_mb=ONE_FITS)
    world.ask("large", answer_s=20)
    world.ask("small", at=1)
    wants = world.all[1].node.perception.me.wants
    world.ask("small", at=1)
    assert world.all[1].node.perception.me.wants == wants


def test_a_pause_of_the_desktop_frees_its_memory() -> None:
    world = house()
    desktop = world.all[1]
    world.feed(desktop, ResourcesSampled(replace(desktop.spec.resources(), sparing=True)))
    world.run(OUTAGE_S + 5)
    assert world.open_models() == {"small"}


def test_an_answer_that_has_lost_the_desktop_does_not_displace_the_fallback() -> None:
    world = house()
    world.ask("house", answer_s=100)
    world.crash(world.all[1])
    world.run(30)
    request = world.ask("house")
    assert (request.name, request.began) == ("small", request.came)
    assert world.open_models() == {"large", "small"}


def test_an_answer_that_the_fallback_finishes_does_not_outrank_the_large_model() -> None:
    world = house(budgets_mb=ONE_FITS)
    board, desktop = world.all

    def priorities() -> dict[str, Priority]:
        return {want.name: want.priority for want in board.node.perception.me.wants}

    world.crash(desktop)
    world.run(5)
    world.ask("house", answer_s=60)
    world.run(10)
    assert priorities() == {"small": Priority.WARM}
    world.start(desktop)
    world.run(5)
    assert priorities() == {"large": Priority.DEFAULT, "small": Priority.FALLBACK}


@pytest.mark.parametrize(
    ("how", "budgets_mb"), [("off", BOTH_FIT), ("asleep", ONE_FITS), ("cut off", ONE_FITS)]
)
def test_a_laptop_that_comes_and_goes_causes_no_endless_loading(how: str, budgets_mb) -> None:
    world = house(budgets_mb=budgets_mb)

    def come_and_go(times: int) -> list[int]:
        for _ in range(times):
            away(world, how, 50)
            world.run(40)
        counted = world.all[:1] if how == "off" else world.all  # a restart empties the memory
        return [world.openings["large"], *(device.lots_loaded for device in counted)]

    come_and_go(LOSSES_MAX - 1)
    assert answering(world) == "large"
    assert come_and_go(2) == come_and_go(sized(2, 6))
    assert answering(world) == "small"
    world.run(STEADY_S)
    assert answering(world) == "large"


@pytest.mark.parametrize("how", ["asleep", "cut off"])
def test_a_desktop_that_has_kept_the_large_model_answers_with_it_when_it_returns(how: str) -> None:
    world = house()
    for _ in range(LOSSES_MAX + 1):
        away(world, how, 50)
        world.run(15)
        assert answering(world) == "large"


def test_a_week_of_nightly_sleep_leaves_no_mark() -> None:
    world, hour_s = house(), sized(40, 3600)
    (small,) = (held for held in world.held[world.all[0].id].values() if held.demand == SMALL)
    for _ in range(7):
        away(world, "asleep", 8 * hour_s)
        world.run(30)
        assert answering(world) == "large"
        world.run(16 * hour_s - 30)
        assert small in world.held[world.all[0].id].values()
        assert small.lots == {*SMALL.lots()}
    assert [node.perception.me.relapses.count for node in world.nodes()] == [0, 0]


@pytest.mark.parametrize(
    ("budgets_mb", "opened"), [(BOTH_FIT, {"large", "small"}), (ONE_FITS, {"large"})]
)
def test_the_idle_time_counts_from_the_last_request_for_the_alias(budgets_mb, opened) -> None:
    world = house(budgets_mb=budgets_mb, idle_s=60)
    for _ in range(3):
        world.ask("house")
        world.run(30)
    world.crash(world.all[1])
    world.run(20)
    assert world.open_models() == opened
    world.run(20)
    assert world.open_models() == set()


@pytest.mark.parametrize("idle_s", [0, 60])
def test_unloading_closes_all_targets_until_the_next_request(idle_s: float) -> None:
    world = house(idle_s=idle_s)
    if not idle_s:
        world.feed(world.all[0], UnloadRequested("large", default_too=True, everywhere=True))
    world.run(70)
    assert world.open_models() == set()
    assert world.ask("house").name == "large"
    world.run(30)
    assert world.open_models() == {"large", "small"}
