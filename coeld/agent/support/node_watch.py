"""Gives the agent's parts the node's latest view, and lets them await the next one.

A view comes after every event, and at least with each heartbeat.
"""

import asyncio
import math
from collections.abc import Callable

from coeld.agent.support.tasks import EARLY_S, wait_at_most
from coeld.swarm.view import NodeView


class NodeWatch:
    def __init__(self, view: NodeView) -> None:
        self.view = view
        self.is_closed = False
        """The agent is stopping, and the node decides no more."""
        self._shown = asyncio.Event()

    def show(self, view: NodeView) -> None:
        self.view = view
        self._shown.set()
        self._shown.clear()

    def close(self) -> None:
        self.is_closed = True
        self.show(self.view)

    async def next_view(self, within_s: float = math.inf) -> None:
        """Return at the next view, or when the time is up."""
        if within_s == math.inf:
            await self._shown.wait()
        else:
            await wait_at_most(self._shown, within_s + EARLY_S)

    async def until(self, holds: Callable[[], bool], within_s: float = math.inf) -> None:
        """Return as soon as the condition holds, or when the time is up."""
        clock = asyncio.get_running_loop().time
        until_s = clock() + within_s
        while not holds() and clock() < until_s:
            await self.next_view(until_s - clock())
