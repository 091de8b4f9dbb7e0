"""With whom this device computes in step, and how much each of them does.

The market names a group. What that lacks of some layers, or this device where there is no group,
the fewest owners add. So a pass goes on with replicas before the control plane has heard of a loss.

Slow is not dead. Shares follow what devices were seen to do, and one that all would wait for is
left out for a while, which nobody is told.
"""

import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from operator import add
from typing import Final, NamedTuple

from coeld.common.errors import PeerError, PeerRefused
from coeld.common.ids import Lot, NodeId
from coeld.common.routes import Group, RouteTable
from coeld.common.shares import GROUP_MAX, WORK_MAX, layer_bits, lot_bits
from coeld.engine.distributed.board import RouteBoard

BARRED_S: Final = 0.5
"""After a device has failed it is not asked at all."""
LOST_S: Final = 3.0
"""And only for what nobody else has: as long as the swarm takes to name its successors."""
APART_S, APART_S_MAX = 60.0, 3600.0
"""The same of one that holds up the others; twice as long each further time."""
REPORTED_S: Final = 3.0
"""What a rank has said of its lots overrides the route table, which lags, for so long."""
JUDGED_US: Final = 2_000_000
"""Of decoding, before it is said whether shares are fair."""
UNEVEN: Final = 1.25
"""As much quicker than another as a device may be, beyond what their shares say."""
SLOWEST: Final = 6
"""Times slower than the quickest: a single expert takes it longer than all others take."""


class Seen(NamedTuple):
    """Of a group while it decoded; by place."""

    took_us: int
    weights: Sequence[int]
    busy_us: Sequence[int]


class Report(NamedTuple):
    """A rank's lots, and those that the route table wrongly gave it at that time."""

    has: int
    lacks: int
    until_s: float


class Partners:
    """Any thread. Sets of lots are bits (coeld.common.shares)."""

    def __init__(
        self,
        me: NodeId,
        layers: int,
        experts: int,
        board: RouteBoard,
        on_failure: Callable[[NodeId, PeerError], None],
    ) -> None:
        """`on_failure` lets the control plane suspect a device."""
        self.me, self.experts, self.board, self._on_failure = me, experts, board, on_failure
        self._layers = layers
        self.recent: dict[range, tuple[NodeId, ...]] = {}
        """The ranks of the last stage of some layers: they have its sequences' KV cache."""
        self._failed_s: dict[NodeId, float] = {}
        self._avoided_until_s: dict[NodeId, float] = {}
        self._strikes = Counter[NodeId]()
        """How often in a row each was seen to hold up the others."""
        self._speeds: Mapping[NodeId, int] = {}
        self._seen: tuple[Group, Seen] | None = None
        """And not judged yet."""
        self._known: tuple[RouteTable | None, dict[NodeId, int]] = None, {}
        self._reports: dict[NodeId, Report] = {}

    def held(self) -> dict[NodeId, int]:
        """By the other devices that can be reached."""
        held, now_s = dict(self._routed()), time.monotonic()
        for node in held.keys() & self._reports.keys():
            if now_s < (report := self._reports[node]).until_s:
                held[node] = held[node] & ~report.lacks | report.has
        return held

    def reported(self, node: NodeId, layers: range, lots: int) -> None:
        """A rank has said which lots of these layers it offers."""
        lacks = self._routed().get(node, 0) & layer_bits(layers, self.experts) & ~lots
        self._reports[node] = Report(lots, lacks, time.monotonic() + REPORTED_S)

    def _routed(self) -> dict[NodeId, int]:
        table, known = self.board.table, self._known
        if table is not None and known[0] is not table:
            lots: dict[NodeId, list[Lot]] = {n: [] for n in table.addresses if n != self.me}
            for lot, nodes in table.owners.items():
                for node in lots.keys() & nodes:
                    lots[node].append(lot)
            known = self._known = table, {n: lot_bits(lots[n], self.experts) for n in lots}
        return known[1]

    def group_for(
        self, layers: range, own: int, among: Collection[NodeId] | None = None
    ) -> Group | None:
        """The ranks for some layers, if this device holds the lots `own`; see `choose`."""
        table, bits, held = self.board.table, layer_bits(layers, self.experts), self.held()
        named = table.group if table else None
        if named and len(layers) < self._layers:  # these may be other devices' business
            named = named if all(held.get(n, 0) & bits for n in named.devices[1:]) else None
        return self.choose(bits & ~own, named, among)

    def choose(
        self, lacking: int, named: Group | None, among: Collection[NodeId] | None = None
    ) -> Group | None:
        """This device, those of a `named` group, and owners of what is `lacking` even so; only
        `among` some, if that is said. None: something has no owner that can be asked."""
        now_s, held = time.monotonic(), self.held()
        able = [n for n in held if among is None or n in among]
        able = [n for n in able if now_s - self._failed_s.get(n, -BARRED_S) >= BARRED_S]
        liked = [node for node in able if now_s >= self._avoided_until_s.get(node, 0.0)]
        chosen = [node for node in (named.devices if named else ()) if node in liked]
        for node in chosen:
            lacking &= ~held[node]
        for some in (liked, able):
            while useful := {n: (held[n] & lacking).bit_count() for n in some if held[n] & lacking}:
                chosen.append(max(useful, key=useful.__getitem__))
                lacking &= ~held[chosen[-1]]
        if lacking or len(chosen) >= GROUP_MAX:
            return None
        return self._sharing((self.me, *sorted(chosen)), named)

    def _sharing(self, devices: tuple[NodeId, ...], named: Group | None) -> Group:
        works = self._speeds
        if not works.keys() >= {*devices}:
            works = dict(zip(*named, strict=True)) if named else {}
        least = min(works.values(), default=1)
        return Group(devices, tuple(works.get(node, least) for node in devices))

    def failed(self, node: NodeId, error: PeerError) -> None:
        self._failed_s[node] = time.monotonic()
        self.avoid(node, LOST_S)
        if not isinstance(error, PeerRefused):  # who refuses is alive
            self._on_failure(node, error)

    def avoid(self, node: NodeId, for_s: float) -> None:
        """Ask it only for what nobody else has."""
        until_s = time.monotonic() + for_s
        self._avoided_until_s[node] = max(until_s, self._avoided_until_s.get(node, 0.0))

    def decoded(self, group: Group, token: Seen, suffices: bool) -> None:
        """Add up tokens until there are enough to `judge` by."""
        seen, before = token, self._seen
        if before is not None and before[0] == group:
            took_us, weights, busy_us = before[1]
            lists = [*map(add, weights, token.weights)], [*map(add, busy_us, token.busy_us)]
            seen = Seen(took_us + token.took_us, *lists)
        self._seen = (group, seen) if seen.took_us < JUDGED_US else None
        if seen.took_us >= JUDGED_US:
            self.judge(group, seen, suffices)

    def judge(self, group: Group, seen: Seen, suffices: bool) -> None:
        """Learn from what a group did. `suffices`: this device could do without the others."""
        done = zip(group.devices, seen.weights, seen.busy_us, strict=True)
        speeds = {node: min(max(1, n // max(1, us)), WORK_MAX) for node, n, us in done if n}
        ratios = [speeds[node] / work for node, work in zip(*group, strict=True) if node in speeds]
        if max(ratios) > UNEVEN * min(ratios):
            self._speeds = dict.fromkeys(group.devices, min(speeds.values())) | speeds
        vain = suffices and sum(seen.weights) < speeds.get(self.me, 0) * seen.took_us
        idle = (node for node in group.devices if node not in speeds and node != self.me)
        speeds |= {node: self._speeds[node] for node in idle if node in self._speeds}
        for node in speeds.keys() - {self.me}:  # one that is dealt no work is still waited for
            slow = vain or SLOWEST * speeds[node] < max(speeds.values())
            strikes = self._strikes[node] = self._strikes[node] + 1 if slow else 0
            if strikes > 1:  # once may be anything
                self.avoid(node, min(APART_S_MAX, APART_S * 2 ** min(strikes - 2, 16)))
