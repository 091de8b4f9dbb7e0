"""Runs a link monitor without an agent."""

import asyncio
import contextlib
import math

from coeld.agent.paths.link_monitor import LinkMonitor
from coeld.trust import BURST
from coeld.wire.records import DeviceRecord, ModelRecord


def record(number: int, address=("127.0.0.1", 0), model="5e" * 32, **holding) -> DeviceRecord:
    models = (ModelRecord(hash=model, **holding),)
    return DeviceRecord(
        f"{number:016x}", 1, 1, host=address[0], blob_port=address[1], models=models
    )


@contextlib.asynccontextmanager
async def monitoring(header: bytes = BURST):
    """Yield a running monitor, and a function that awaits its next report."""

    async def idle_s() -> float:
        return math.inf

    monitor = LinkMonitor(lambda peer: (peer.host, peer.blob_port), header)
    reports = asyncio.Queue()
    async with asyncio.timeout(60), asyncio.TaskGroup() as group:
        task = group.create_task(monitor.run(idle_s, reports.put_nowait))
        yield monitor, reports.get
        task.cancel()
