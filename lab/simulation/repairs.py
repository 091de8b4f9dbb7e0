"""What the loss and the return of a board move, among Raspberry Pi 5 that serve Qwen3-30B-A3B to as
many users as there are boards."""

from collections.abc import Iterable, Iterator
from random import Random
from typing import NamedTuple

from coeld.agent.forwarding.choice import RequestOutline
from coeld.ids import NodeId
from coeld.swarm.deployment.fleet import Fleet, FleetDevice
from coeld.swarm.deployment.planner import plan, price_ns
from coeld.swarm.deployment.triggers import DRIFT_S
from coeld.wire.layout import Layout, shares
from coeld.wire.workload import DEFAULT_WORKLOAD
from lab.simulation.crowds import CONFIG, set_users
from lab.simulation.fleets import qwen
from lab.simulation.simulated import unbroken
from lab.simulation.users import Crowd, boards

OFF_S = 60
AWAY_MAX = 4
"""In a chain of losses and returns, at most this many boards are away at once."""


class Change(NamedTuple):
    moved: float
    """This part of the model has a new owner."""
    speed: float
    """The next layout has this part of a fresh plan's speed."""


class Reboot(NamedTuple):
    read_bytes: int
    speed: float
    """The layout afterwards has this part of the first one's speed."""


def nodes(count: int) -> list[NodeId]:
    return [NodeId(f"{number:016x}") for number in range(count)]


def board_fleet(present: Iterable[NodeId], users: int) -> Fleet:
    (spec,) = boards("1xraspberry-pi-5")
    board = FleetDevice(
        spec.budget_bytes - qwen().trunk_bytes,
        spec.kernel_mb_per_s,
        spec.row_mb_per_s,
        spec.cut_us,
        disk_mb_per_s=spec.disk_mb_per_s,
        requests_max=CONFIG.requests_max,
        requests_per_stage=True,
    )
    workload = DEFAULT_WORKLOAD._replace(users=users)
    return Fleet(qwen(), dict.fromkeys(sorted(present), board), workload=workload)


def moved(before: Layout, after: Layout) -> float:
    """Return the part of the model that has a new owner."""
    old, new = (shares(each.primary, each.experts) for each in (before, after))
    count = sum((lots & ~old.get(node, 0)).bit_count() for node, lots in new.items())
    return count / sum(block.size for block in before.primary)


def replan(fleet: Fleet, present: Layout) -> tuple[Layout, Change]:
    """Return the first device's bid, and what it changes."""
    bidder = min(fleet.devices)
    layout = plan(fleet, bidder, present)
    speed = plan(fleet, bidder).price_ns / price_ns(fleet, layout)
    return layout, Change(moved(present, layout), speed)


def losses(count: int, leaving: Iterable[int]) -> Iterator[Change]:
    """Let each of these boards leave the complete swarm."""
    every = nodes(count)
    present = plan(board_fleet(every, count), every[0])
    for number in leaving:
        yield replan(board_fleet({*every} - {every[number]}, count), present)[1]


def chain(count: int, events: int, seed: int) -> Iterator[Change]:
    """Let random boards leave and return, each time from the layout that the last event left."""
    rng, every, away = Random(f"repairs/{seed}"), nodes(count), set[NodeId]()
    layout = plan(board_fleet(every, count), every[0])
    for _ in range(events):
        returns = rng.random() < len(away) / AWAY_MAX
        away ^= {rng.choice([node for node in every if (node in away) == returns])}
        layout, change = replan(board_fleet({*every} - away, count), layout)
        yield change


def reboots(count: int, rebooting: Iterable[int]) -> Iterator[Reboot]:
    """Switch these boards off for OFF_S, one every five minutes, while the users ask board 0."""
    world = Crowd(boards(f"{count}xraspberry-pi-5"), qwen(), step_s=4).begin()
    set_users(world, count)
    world.run(DRIFT_S + 180)
    world.keep_asking(count, RequestOutline(*DEFAULT_WORKLOAD[:2]))
    world.serve(60)
    unbroken(world)
    fleet = board_fleet(world.devices, count)
    usual_ns = price_ns(fleet, world.layout)
    for board in map(world.device, rebooting):
        before = world.tally.read_bytes
        world.crash(board)
        world.serve(OFF_S)
        world.start(board)
        world.serve(240)
        yield Reboot(world.tally.read_bytes - before, usual_ns / price_ns(fleet, world.layout))
