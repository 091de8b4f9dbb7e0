"""How long an outage lasts for the open models, and how they share the memory meanwhile."""

from coeld.swarm.models.retention import OUTAGE_S
from coeld.wire.offer import offer_for
from tests.harness.simulated_demand import DemandWorld, model

LARGE, SMALL = model("large", 50), model("small", 10)
"""They have 2 GB and 400 MB."""


def house(*budgets_mb: int) -> DemandWorld:
    world = DemandWorld(0, budgets_mb, LARGE, SMALL, alias="house")
    world.run(15)
    return world


def shares(world: DemandWorld) -> list[int]:
    """Return how the first device divides its budget."""
    assert world.open_models() == {"large", "small"}
    record = world.all[0].node.perception.me
    return [offer_for(each.name, record).budget_bytes for each in (LARGE, SMALL)]


def test_a_needed_member_counts_for_as_long_as_its_target_is_kept() -> None:
    world = house(1400, 1400)
    before = shares(world)
    world.crash(world.all[1])
    world.run(2 * OUTAGE_S)
    assert shares(world) == before


def test_a_member_that_is_not_needed_counts_only_while_it_is_expected_back() -> None:
    world = house(1400, 1400, 500)
    before = shares(world)
    world.crash(world.all[2])
    world.run(OUTAGE_S - 5)
    assert shares(world) == before
    world.run(15)
    assert shares(world) == shares(house(1400, 1400)) != before


def test_a_further_departure_does_not_prolong_the_outage() -> None:
    world = house(900, 3000, 900)
    world.crash(world.all[1])
    world.run(5)
    world.client("house", 0)
    world.run(OUTAGE_S - 10)
    world.crash(world.all[2])
    assert world.open_models() == {"large", "small"}
    world.run(10)
    assert world.open_models() == {"small"}
