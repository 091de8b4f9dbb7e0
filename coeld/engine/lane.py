"""A lane: how one thread has layers computed at this device, alone or in step with others.

Each has groups of its own, so devices that compute for each other never wait in a circle, and every
token belongs to one group. A pass that fails is run again by those that are left, as soon as they
have all lots: they kept what the keys and values of the lost device are made of. Only when nobody
holds some lot, and the swarm comes no further for `patience_s`, does it fail for good.
"""

import time
from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

from coeld.datapath.board import not_covered
from coeld.datapath.pace import ROW_LAYER_S
from coeld.datapath.partners import BARRED_S, LOST_S, Partners
from coeld.datapath.ports import Cache, Pass, Rows, Waiter
from coeld.engine.conversations import HANDED_IN_S, Conversations
from coeld.engine.experts import ExpertSet, Held
from coeld.engine.kvcache import KVCache
from coeld.engine.lead import Lead
from coeld.engine.trunk import Trunk
from coeld.errors import CacheLost, NotCovered, PeerError, PeerRefused
from coeld.ids import NodeId
from coeld.peers.client import PeerPool
from coeld.routes import Group
from coeld.shares import layer_bits

PATIENCES_MAX: Final = 6
"""A swarm that reads lots from slow cards gets whole again step by step; one that only loses them
and gets them back has no end."""
WAIT_S_MAX: Final = 0.05
"""Between two attempts; a new table wakes the waiter at once."""
LEADS_MAX: Final = 4
"""Groups at a time: conversations stay with the devices that have them."""
SILENCE: Final = 0.4
"""Of the deadline of a call: as long a device of a group may be silent, and once more when the next
group is formed. So a frozen one is known within one deadline."""
LENIENCE_MAX, LENIENCE_KEPT = 8.0, 0.95
"""Silence counts half as much after each time that all turned out to be alive; each pass undoes a
little of that."""


class Here(NamedTuple):
    """What the lanes of a device share."""

    trunk: Trunk
    experts: ExpertSet
    conversations: Conversations
    partners: Partners
    pool: PeerPool
    patience_s: float


class Lane:
    """See the module, and coeld.datapath.ports.Lane."""

    def __init__(self, here: Here) -> None:
        self.here, self._board = here, here.partners.board
        self.embed, self.new_cache = here.trunk.embed, here.trunk.new_cache
        self._all = range(here.trunk.shape.layers)
        self._leads: dict[Group, Lead] = {}
        """The one that was used last is the last."""
        self._formed_for: object = None
        """Who held what then."""
        self._stalled: Sequence[NodeId] = ()
        """Of a pass that has failed after it had waited for long."""
        self._hurried = False
        """No group was tried since."""
        self._failures = 0
        """Of passes in a row."""
        self._lenience = 1.0

    def run(self, asked: Pass, waiter: Waiter) -> Rows:
        failed_s: float | None = None
        while True:
            version, began_s = self._board.version, time.monotonic()
            try:
                out = self._attempt(asked, waiter)
                break
            except CacheLost:
                raise
            except PeerError as exc:
                waiter.check()  # there may be something better to do than to try again
                if failed_s is not None:
                    self._wait(version, failed_s, exc)
                failed_s = failed_s or began_s
        if failed_s is not None:
            waiter.stalls_s.append(began_s - failed_s)
            waiter.split.wait_s += began_s - failed_s
        return out

    def company(self, layers: range) -> Sequence[NodeId]:
        group = self._choose(layers, self.here.experts.held, None)
        return group.devices[1:] if group else ()

    def rest(self, cache: Cache) -> bool:
        assert isinstance(cache, KVCache)
        for lead in self._leads.values():
            lead.detach(cache.number, "rest")
        cache.on_free = None
        if not cache.devices or cache.layers != self._all or not cache.tokens:
            return False
        self.here.conversations.keep(cache, ended=True)
        return True

    def inherit(self, prompt: Sequence[int]) -> Cache | None:
        return self.here.conversations.take_for(prompt, self._all, self.here.trunk.context_tokens)

    def close(self) -> None:
        while self._leads:
            self._leads.popitem()[1].close()

    def _attempt(self, asked: Pass, waiter: Waiter) -> Rows:
        """Raises PeerError."""
        held, cache, trunk = self.here.experts.held, asked.cache, self.here.trunk
        assert isinstance(cache, KVCache)
        group = self._group_for(asked, cache, held)
        if len(group.devices) > 1:
            return self._in_step(group, asked, cache, waiter)
        started_s = time.monotonic()
        cache.leave_group()
        out = trunk.run(asked, trunk.told(held.experts, held.shards))
        waiter.split.trunk_s += time.monotonic() - started_s
        return out

    def _group_for(self, asked: Pass, cache: KVCache, held: Held) -> Group:
        """Of the devices that have the cache, unless it is empty."""
        among = () if asked.layers != cache.layers else cache.devices if cache.length else None
        if (group := self._choose(asked.layers, held, among)) is not None:
            return group
        if self._choose(asked.layers, held, None) is not None:
            raise CacheLost("the devices that have the conversation lack some experts")
        raise PeerRefused("some have no owner that answers")

    def _choose(self, layers: range, held: Held, among: Collection[NodeId] | None) -> Group | None:
        named, partners = self._named(layers), self.here.partners
        if named is None and held.whole.issuperset(layers):
            return Group((partners.me,), (1,))
        return partners.choose(layer_bits(layers, partners.experts) & ~held.bits, named, among)

    def _named(self, layers: range) -> Group | None:
        """The market's group, unless these layers are other devices' business."""
        table, partners = self._board.table, self.here.partners
        if table is None or table.group is None:
            return None
        bits, held = layer_bits(layers, partners.experts), partners.held()
        theirs = all(held.get(node, 0) & bits for node in table.group.devices[1:])
        return table.group if theirs or layers == self._all else None

    def _in_step(self, group: Group, asked: Pass, cache: KVCache, waiter: Waiter) -> Rows:
        started_s, rows = time.monotonic(), len(asked.x)
        try:
            lead = self._lead(group, asked.layers)
            if not lead.has(cache.number):
                for other in self._leads.values():
                    other.detach(cache.number, "go on")
                lead.attach(cache, self.here.pool.call_deadline_s + HANDED_IN_S)
            out = lead.run(asked, waiter, self._lenience * (self._silence_s + rows * ROW_LAYER_S))
        except CacheLost:
            raise
        except PeerError:
            self._give_up(group, stalled=time.monotonic() - started_s > self._silence_s)
            raise
        self._failures, self._lenience = 0, max(1.0, self._lenience * LENIENCE_KEPT)
        return out

    def _give_up(self, group: Group, stalled: bool) -> None:
        """Who answers whenever a group is formed, and never keeps step, is done without."""
        lead = self._leads.get(group)
        if lead is not None and lead.culprit is not None:
            self._stalled, self._hurried = group.devices if stalled else (), stalled
            self._failures += 1
            if self._failures > 1:
                self.here.partners.avoid(lead.culprit, LOST_S)
        self.close()

    @property
    def _silence_s(self) -> float:
        return SILENCE * self.here.pool.call_deadline_s

    def _lead(self, group: Group, layers: range) -> Lead:
        """Of these devices, with what they hold now. Raises PeerError."""
        held = self.here.experts.held.bits, self.here.partners.held()
        if held != self._formed_for:
            self.close()
            self._formed_for = held
        lead = self._leads.pop(group) if group in self._leads else self._form(group)
        self._leads[group] = lead
        if not lead.member.covers(layers):
            for seat in lead.member.plan.seats[1:]:
                if held[1].get(seat.node, 0) & ~seat.bits:
                    self.here.partners.avoid(seat.node, BARRED_S)
            raise PeerRefused("some are not where the routes say")
        return lead

    def _form(self, group: Group) -> Lead:
        here, table = self.here, self._board.table
        if table is None or not table.addresses.keys() >= {*group.devices[1:]}:
            raise PeerRefused("a device has just left")
        for other in list(self._leads):
            if other.devices == group.devices or len(self._leads) >= LEADS_MAX:
                self._leads.pop(other).close()
        hurried, self._hurried = self._hurried, False
        lead = self._leads[group] = Lead(group, here.experts, here.pool, here.partners)
        within_s = self._lenience * (self._silence_s if hurried else here.pool.call_deadline_s)
        lead.form(here.trunk, table.addresses, within_s)
        if self._stalled == group.devices:
            self._lenience = min(2 * self._lenience, LENIENCE_MAX)
        self._stalled = ()
        return lead

    def _wait(self, version: int, since_s: float, why: PeerError) -> None:
        """For news, while that is worth it: lots are lost once and come back in batches."""
        board, patience_s = self._board, self.here.patience_s
        ends_s = min(max(since_s, board.moved_s) + patience_s, since_s + PATIENCES_MAX * patience_s)
        if time.monotonic() < ends_s:
            board.wait(version, WAIT_S_MAX)
        elif board.table is not None and board.table.missing_bytes:
            raise not_covered(board.table.missing_bytes)
        else:
            raise NotCovered(
                f"Experts could not be reached for {patience_s:g} s ({why}): the swarm is "
                "re-organising or a link is down. See coeld status, and ask again.",
                0,
            )
