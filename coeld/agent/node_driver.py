"""Feeds events to the node, and performs its effects.

Everything that happens (messages, engine, sensors, timers) goes through one inbox to `Node.step`,
and everything the node wants is performed in one place, `_perform`. The agent's other parts read
the view of the last step (coeld.agent.support.node_watch).
"""

import asyncio
import logging
import time
from contextlib import closing
from typing import Final

from coeld.agent.assembly import Parts
from coeld.agent.support.tasks import run_until
from coeld.swarm.events import (
    AssignSlot,
    BeginRequest,
    Connect,
    DeleteModel,
    Disconnect,
    Effect,
    Event,
    MessageReceived,
    OpenVersion,
    Publish,
    RefuseRequest,
    Report,
    SaveRelapses,
    SaveSpeeds,
    Send,
    SlotEffect,
    Tick,
)
from coeld.swarm.node import Deferrable
from coeld.wire.ipc.node import LoadLots, SetHealth, SetRoutes

TIMER_S: Final = 0.001
"""The loop rounds to this. A timer that comes before the deadline would be set again and again."""
READING_SHARE: Final = 0.1
"""After a decision, the MQTT clients get this share of its duration, because they read only one
message in each turn of the event loop."""

log = logging.getLogger(__name__)


class NodeDriver:
    """Run `run` in a task, and call `leave` before cancelling it."""

    def __init__(self, parts: Parts) -> None:
        self._parts = parts
        self._inbox, self._bus = parts.inbox, parts.bus
        self._clock = asyncio.get_running_loop().time
        self._relapses = parts.relapses
        self._timer: asyncio.TimerHandle | None = None
        self._timer_deadline = 0.0
        self.changed = asyncio.Event()
        """This is set when the node does something that may change the verdict."""

    async def run(self) -> None:
        """Drive the node until cancelled."""
        with closing(self._parts.gossip), closing(self._parts.node):
            saving = run_until(self._relapses.run(), self._parts.speeds.run())
            try:
                await run_until(saving, self._drive())
            finally:
                self._stop_timer()

    async def _drive(self) -> None:
        """Events that wait are decided on together. A slow device that decided on each would
        fall behind without bound while a swarm reorganises."""
        while True:
            event = await self._next_event()
            while True:
                if isinstance(event, MessageReceived):
                    self._parts.gossip.note(event.message)
                if not isinstance(event, Deferrable) or self._inbox.empty():
                    break
                self._parts.core.receive(event, self._clock())
                event = self._inbox.get_nowait()
            began_s = time.monotonic()
            view, effects = self._parts.core.step(event, self._clock())
            self._parts.node.show(view)
            self._parts.reach.observe(view.devices.present)
            for effect in effects:
                self._perform(effect)
            if (reading_s := READING_SHARE * (time.monotonic() - began_s)) >= TIMER_S:
                await asyncio.sleep(reading_s)

    def leave(self) -> None:
        """Tell the swarm that this device leaves."""
        for effect in self._parts.core.leave():
            self._perform(effect)

    async def _next_event(self) -> Event:
        """Return the next event, or Tick if the node's deadline comes first."""
        deadline = self._parts.core.deadline
        if deadline <= self._clock():
            await asyncio.sleep(0)
            return Tick() if self._inbox.empty() else self._inbox.get_nowait()
        if self._timer is None or deadline != self._timer_deadline:  # few events change it
            self._stop_timer()
            self._timer = asyncio.get_running_loop().call_at(deadline + TIMER_S, self._tick)
            self._timer_deadline = deadline
        return await self._inbox.get()

    def _tick(self) -> None:
        self._timer = None
        if self._inbox.empty():
            self._inbox.put_nowait(Tick())

    def _stop_timer(self) -> None:
        if self._timer:
            self._timer.cancel()

    def _perform(self, effect: Effect) -> None:
        if isinstance(effect, Report | Connect | Disconnect | AssignSlot | LoadLots | SaveRelapses):
            self.changed.set()
        if isinstance(effect, Publish | Send):
            self._parts.gossip.note(effect.message)
        match effect:
            case Publish(message):
                self._bus.publish(message)
            case Send(to, message):
                self._bus.send(to, message)
            case Connect(node, host, port):
                self._bus.connect(node, host, port)
            case Disconnect(node):
                self._bus.disconnect(node)
            case BeginRequest() | RefuseRequest():
                self._parts.queue.decided(effect)
            case DeleteModel(name):
                self._parts.models.library.delete(name)
            case SaveRelapses(record, counted_at):
                self._relapses.save(record, counted_at)
            case SaveSpeeds(speeds):
                self._parts.speeds.save(speeds)
            case SetHealth():
                self._parts.engine.set_health(effect)
            case Report(text):
                log.info("%s", text)
            case _:
                self._perform_in_slot(effect)

    def _perform_in_slot(self, effect: SlotEffect) -> None:
        client, sync = self._parts.engine.slots[effect.slot], self._parts.weights.syncs[effect.slot]
        match effect:
            case LoadLots(lots, form):
                if client.model:
                    sync.load(client.model, lots, form)
            case OpenVersion(_name, model):
                sync.forget()
                client.open(model)
            case AssignSlot(name):
                log.info("%s %s", "opening" if name else "closing", name or client.name)
                client.assign(name)
                self._parts.weights.assign(client)
            case _:
                client.perform(effect)
                if isinstance(effect, SetRoutes) and not client.is_prepared:
                    self._parts.forwarder.prepare(client)
