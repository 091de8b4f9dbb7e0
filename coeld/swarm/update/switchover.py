"""Decides which layout is in use, which of its devices are replaced by their standby, and what this
device must hold for that. Pure.

The winner of a round replaces the layout in use once all its holders have prepared it: each has
loaded its share, or has it on disk and lacks the memory to load it beside the present one. Until
then the old layout answers. If that cannot, the winner takes over at once.

A device that is gone, paused or still loading after a restart is *absent*: its standby blocks are
in use until it serves its share again. A device is also absent while the others are faster
without it.
"""

from collections.abc import Callable, Iterable
from typing import NamedTuple

from coeld.ids import NodeId
from coeld.sizing.lot_sets import LotSet
from coeld.swarm.snapshot import Swarm
from coeld.swarm.update.grace import reserved_bytes
from coeld.swarm.update.holdings import Wish
from coeld.wire.layout import Layout, Standing

Nodes = frozenset[NodeId]


class Failover(NamedTuple):
    absent: frozenset[NodeId] = frozenset()
    """The standby blocks of these devices are in use."""
    leaving: frozenset[NodeId] = frozenset()
    """These holders are paused, and compute until their standby blocks are loaded."""
    slow: frozenset[NodeId] = frozenset()
    """These absent holders are left out for their speed."""


def failover(swarm: Swarm, layout: Layout) -> Failover:
    """A device that is gone, cannot load its share or awaits a test is replaced at once. One that
    is paused, or is loading its share again, is replaced while the standby blocks are served."""
    absent = set(swarm.gone(layout))
    leaving: set[NodeId] = set()
    lacking = swarm.lacking(layout)
    needed = {each.device for each in layout.participants if each.standing is Standing.LAST_RESORT}
    for node in sorted(layout.holders - absent, key=lambda n: (n not in swarm.wrong, n)):
        offer, without = swarm.records[node], absent | leaving | {node}
        paused = (
            offer.device.sparing and node not in needed and swarm.can_run(layout, without, False)
        )
        unfit = offer.device.relapses.untested or (offer.model.failing and node in lacking)
        failing = unfit and swarm.can_run(layout, without)
        if failing or ((paused or node in lacking) and swarm.is_replaced(layout, node, absent)):
            absent.add(node)
        elif paused:
            leaving.add(node)
    return Failover(frozenset(absent), frozenset(leaving))


def served(swarm: Swarm, layout: Layout, absent: frozenset[NodeId]) -> LotSet:
    """Return the lots that are served by the devices which should compute them."""
    owned = swarm.shares(layout, absent) or swarm.shares(layout)
    return sum(lots & swarm.serving(node, layout) for node, lots in owned.items())


class Switchover:
    def __init__(self, left_out: Callable[[Swarm, Layout, Nodes, Nodes], Nodes]) -> None:
        """`left_out` takes the devices that are replaced already and those that are to stay out,
        and returns further holders without which requests end sooner."""
        self._left_out = left_out
        self._judged: object = None
        """The slow holders were chosen for this layout, these absent devices and these paces."""
        self.layout: Layout | None = None
        """This layout is in use."""
        self.next: Layout | None = None
        """This layout is being prepared."""
        self.failover = Failover()
        self.served: LotSet = 0
        self._was_complete = False
        """The layout in use has been served entirely at some time."""
        self._has_answered = False
        """Some layout has been served entirely."""

    def update(self, swarm: Swarm, winner: Layout | None, known: Iterable[Layout]) -> None:
        """Adopt or prepare the winner, which is None while a round is open. A device that has just
        started may find one of the `known` layouts in use."""
        if self.layout is None:
            candidates = (each for each in known if winner or not swarm.gone(each))
            working = (each for each in candidates if self._is_complete(swarm, each))
            if first := max(working, key=lambda each: each.bid_order, default=winner):
                self._use(swarm, first)
        if winner is not None:
            self.next = None if winner == self.layout else winner
        if self.layout is not None and self.next is not None and winner is not None:
            works = self._was_complete and swarm.can_run(self.layout)
            if not works or self._is_prepared(swarm, self.next):
                self.layout = self.next
                self.next = None
                self._was_complete = False
        if self.layout is not None:
            self._use(swarm, self.layout)

    def wish(self, swarm: Swarm, is_burst_replica: bool = False) -> Wish:
        """Return what this device should hold. It keeps its own share while it is replaced."""
        me, layout, following = swarm.me.origin, self.layout, self.next
        room_bytes = swarm.room_bytes(me)
        offloads = swarm.me.device.offload_bytes > 0
        servable_bytes = swarm.room_bytes(me, offloading=True) if offloads else 0
        if layout is None:
            return Wish(room_bytes, servable_bytes)
        absent, complete = self.failover.absent - {me}, self.served == swarm.demand.all_lots
        needed = (swarm.shares(layout, absent) or swarm.shares(layout)).get(me, 0)
        upcoming = 0
        if following:
            for without in swarm.outlooks(following):
                upcoming |= swarm.shares(following, without).get(me, 0)
        requantized = following.requantized_lots if following else layout.requantized_lots
        roomy = me in layout.holders and room_bytes >= swarm.demand.bytes_of(swarm.demand.all_lots)
        is_replica = is_burst_replica or me in layout.replicas
        copies_all = is_replica or (roomy and not layout.requantized)
        computed = swarm.demand.all_lots if is_replica else needed
        return Wish(
            room_bytes,
            servable_bytes,
            needed=needed,
            requantized=layout.requantized_lots,
            upcoming=upcoming | layout.standby_lots(me, self.failover.leaving),
            upcoming_requantized=requantized,
            at_risk=layout.standby_lots(me, swarm.suspects | swarm.late),
            standby=swarm.demand.all_lots if copies_all else layout.standby_lots(me),
            urgent=self._has_answered and not complete,
            settled=complete and following is None,
            cache_bytes=dict(layout.cache_bytes).get(me, 0),
            pool_bytes=reserved_bytes(swarm, layout) if offloads else 0,
            computed=computed,
            draft_head_bytes=swarm.demand.draft_share_bytes(computed),
        )

    def _use(self, swarm: Swarm, layout: Layout) -> None:
        absent, leaving, _ = failover(swarm, layout)
        paces = {n: swarm.records[n].device.pace for n in layout.holders if n in swarm.records}
        before, self._judged = self._judged, (layout, absent | leaving, paces)
        kept = self.failover.slow if before == self._judged else frozenset()
        slow = self._left_out(swarm, layout, absent | leaving, kept)
        self.layout, self.failover = layout, Failover(absent | slow, leaving, slow)
        self.served = served(swarm, layout, self.failover.absent)
        self._was_complete |= self.served == swarm.demand.all_lots
        self._has_answered |= self._was_complete

    def _is_complete(self, swarm: Swarm, layout: Layout) -> bool:
        return served(swarm, layout, failover(swarm, layout).absent) == swarm.demand.all_lots

    def _is_prepared(self, swarm: Swarm, layout: Layout) -> bool:
        """A layout may need an untested device, which could otherwise never be tested. But if it
        has also lost one, the next round replaces it."""
        waiting = {n for without in swarm.outlooks(layout) for n in swarm.lacking(layout, without)}
        prepared = (swarm.records[node].model.prepared == layout.fingerprint for node in waiting)
        unusable = swarm.untested if swarm.gone(layout) else ()
        return swarm.can_run(layout, unusable) and all(prepared)
