"""The simulator suspends devices and processes as Linux does: their monotonic clocks stop."""

import asyncio
from functools import partial

import pytest

from coeld.swarm.sim.device import Spec
from lab.simulation.simulated import World
from lab.simulation.virtual_loop import Process, VirtualLoop


def test_a_suspended_device_is_missed_and_misses_nobody() -> None:
    world = World(0, [Spec(10**9)] * 3)
    world.start_all()
    world.run(10)
    board, laptop = world.device(0), world.device(2)
    before_s = laptop.clock(world.now)
    world.suspend(laptop, 100)
    world.run(99)
    assert [len(each.node.perception.present()) for each in (board, laptop)] == [2, 3]
    world.run(11)
    assert laptop.clock(world.now) == pytest.approx(before_s + 10)
    assert [len(node.perception.present()) for node in world.nodes()] == [3, 3, 3]


def test_the_timers_of_a_suspended_process_leave_out_that_time() -> None:
    world, process = World(0, [], seeds=()), Process()

    async def wait() -> float:
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        async with asyncio.timeout(6):
            await asyncio.sleep(5)
        await asyncio.sleep(2)
        return loop.time() - began_s

    async def scene() -> tuple[float, float]:
        began_s, task = world.now, process.spawn(wait())
        await asyncio.sleep(1)
        process.suspend(100)
        return await task, world.now - began_s

    with asyncio.Runner(loop_factory=partial(VirtualLoop, world)) as runner:
        assert runner.run(scene()) == pytest.approx((7, 107))
