"""The embedded broker accepts devices before the rest of the agent has started."""

import asyncio

from lab.waiting import until_async
from tests.fakes.bus import Station, linked


def test_a_device_that_connects_during_the_start_is_heard() -> None:
    async def scenario() -> None:
        seed = Station(1)
        await seed.bus.start()
        async with Station(2, seeds=[("127.0.0.1", seed.bus.port)]).on_air() as early:
            await until_async(lambda: any(link.up for link in early.bus.status().links))
            async with asyncio.TaskGroup() as group:
                running = group.create_task(seed.bus.run())
                await linked(seed, early)
                running.cancel()
        assert seed.messages(early)

    asyncio.run(scenario())
