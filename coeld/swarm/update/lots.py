"""From the lots this device holds to the lots it won: make before break, never above the budget.

A lot that others won is kept until they all serve it, for who loads slowly should take no replica
away, and for `linger_s` more: requests whose caches lie along this device go over to another route
meanwhile. Where its room is needed it goes as soon as any other serves it, and a replica gives way
to what is none, so that full devices do not wait for each other in a circle, and one layer after
the other is exchanged. When memory is short for a lot that nobody serves, room is made in this
order: lots won by others that others serve, own replicas that others serve, and only then lots won
by others that nobody else serves yet (a hole is traded for a hole that is ours to fill). Loading
and draining lots count against the budget, because their bytes are in memory.

A lot may be held in fewer bits than it is stored in (coeld.swarm.deployment.widths). One that
changes its width is read again beside itself and answers meanwhile, so both forms count. What gets
narrower goes before what is loaded, because it makes room, and what gets wider after it. Where not
even one lot fits beside itself, some of one layer are dropped first. Pure.
"""

from bisect import bisect
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import accumulate, chain
from typing import Final, NamedTuple

from coeld.common.ids import Lot, NodeId
from coeld.common.records import Record
from coeld.swarm.events import DropLots, Effect, LoadLots

Size = Callable[[Lot, bool], int]
"""Bytes of a lot, as it is stored or narrow."""

BATCH_BYTES: Final = 256 << 20
"""That are loaded together, but one lot at least: larger batches compile fewer plans, smaller ones
serve the first lots sooner."""
LINGER_S: Final = 3.0
"""Until requests whose caches lie along this device have gone over to another route."""
RETRY_S: Final = 1.0
RETRY_MAX_S: Final = 60.0
"""Until lots that could not be loaded are tried again: at first, and at last."""


class Wish(NamedTuple):
    """What the other stages want of this device, and what they know of others."""

    won: Mapping[Lot, int]
    """Lots won here, and which copy."""
    elsewhere: Collection[Lot]
    """Lots that another present device serves."""
    capacity_bytes: int
    fill_bytes: int
    """What loading may fill up to: less than `capacity_bytes` where layers are kept whole, so that
    room is made and filled by whole layers and no layer is torn on the way."""
    urgent: bool
    """The auction rested long enough to load lots that nobody serves."""
    settled: bool
    """It rested long enough for moves and replicas too."""
    narrow: Collection[int] = ()
    """Layers whose lots are to be held in fewer bits than they are stored in."""
    now: float = 0.0
    replaced: Collection[Lot] = ()
    """Of `elsewhere`, lots that all who won them serve."""


class Migration:
    """What this device holds, what is on its way, and what is to be done next."""

    def __init__(self, batch_bytes: int, linger_s: float = 0.0) -> None:
        self._batch_bytes, self._linger_s = batch_bytes, linger_s
        self.stale_reports = 0
        """Lots that an engine told of which it was not asked for: by an engine before."""
        self.engine_lost()

    def engine_lost(self) -> None:
        """Nothing is in memory any more."""
        self._serving: set[Lot] = set()
        self._changing: set[Lot] = set()
        """Of these, what is being read again in the other width."""
        self._loading: set[Lot] = set()
        self._draining: set[Lot] = set()
        self._narrow: set[Lot] = set()
        """Of all, what is in fewer bits than stored; of what is changing, what it still is."""
        self._spare_since: dict[Lot, float] = {}
        """When it was first seen that others serve what another won."""
        self._waiting: set[Lot] = set()
        """Of these, what may go as soon as all who won it serve it, or its room is needed."""
        self._failures: dict[Lot, tuple[int, float]] = {}
        self._why = ""

    @property
    def serving(self) -> tuple[Lot, ...]:
        return tuple(sorted(self._serving))

    @property
    def loading(self) -> tuple[Lot, ...]:
        return tuple(sorted(self._loading))

    @property
    def busy(self) -> bool:
        """Is a batch being read?"""
        return bool(self._loading or self._changing)

    @property
    def rests(self) -> bool:
        """Is nothing loading and nothing draining?"""
        return not (self.busy or self._draining)

    @property
    def narrow_layers(self) -> set[int]:
        """Layers of which something is here in fewer bits than stored, or is about to be."""
        return {lot.layer for lot in self._narrow | self._changing}

    def bytes(self, size: Size) -> int:
        """What is in memory, or will be in a moment."""
        held = chain(self._serving, self._loading, self._draining)
        second_forms = sum(size(lot, lot not in self._narrow) for lot in self._changing)
        return second_forms + sum(size(lot, lot in self._narrow) for lot in held)

    def has_parts(self, experts: int) -> bool:
        """Of layers. Devices that exchange such for whole ones need all their room for it."""
        return any(n < experts for n in Counter(lot.layer for lot in self._serving).values())

    def staying(self, experts: int) -> set[int]:
        """Layers that are served whole, of which nothing is spare."""
        counts = Counter(lot.layer for lot in self._serving)
        spare = {lot.layer for lot in self._spare_since}
        return {layer for layer, count in counts.items() if count >= experts} - spare

    @property
    def due(self) -> float:
        """When the next lot that is spare may go."""
        lingers = [at for lot, at in self._spare_since.items() if lot not in self._waiting]
        return min(lingers, default=float("inf")) + self._linger_s

    # ---- what the engine tells -------------------------------------------------------------

    def loaded(self, lots: Iterable[Lot]) -> None:
        known = self._known(lots, self._loading | self._changing)
        self._narrow ^= known & self._changing
        self._serving |= known
        self._loading -= known
        self._changing -= known
        for lot in known:
            self._failures.pop(lot, None)

    def dropped(self, lots: Iterable[Lot]) -> None:
        known = self._known(lots, self._draining)
        self._draining -= known
        self._narrow -= known

    def failed(self, lots: Iterable[Lot], now: float, why: str = "") -> float:
        """These lots did not load, or were offloaded and could not be read; returns the longest
        time until they are tried again, 0 if none was here."""
        known, longest = self._known(lots, self._loading | self._serving), 0.0
        self._serving -= known - self._changing
        for lot in known:
            times = self._failures.get(lot, (0, 0.0))[0]
            wait_s = min(RETRY_MAX_S, RETRY_S * 2**times)
            self._failures[lot] = (times + 1, now + wait_s)
            longest = max(longest, wait_s)
        self._narrow -= known & self._loading
        self._loading -= known
        self._changing -= known
        self._why = why if known else self._why
        return longest

    def _known(self, lots: Iterable[Lot], expected: set[Lot]) -> set[Lot]:
        told = set(lots)
        self.stale_reports += len(told - expected)
        return told & expected

    def barred(self, now: float) -> set[Lot]:
        """Lots that failed to load and are not tried again yet."""
        return {lot for lot, (_, until) in self._failures.items() if until > now}

    def retry_at(self, now: float) -> float:
        """When the next barred lot may be tried again."""
        waiting = [until for _, until in self._failures.values() if until > now]
        return min(waiting, default=float("inf"))

    def trouble(self, now: float) -> str:
        """Why the last lots failed that are not tried again yet; "" when there are none."""
        return self._why if self.barred(now) else ""

    # ---- what to do next -------------------------------------------------------------------

    def plan(self, wish: Wish, size: Size) -> list[Effect]:
        """The next drops and the next batch of loads, already applied to the states.

        One batch is in flight at a time, so what is decided while it loads is decided on facts.
        """
        used = self.bytes(size)
        room = wish.fill_bytes - used
        holes, rest = self._wanted(wish)
        narrower, wider = self._changes(wish)
        drop = self._surplus(wish, bool(narrower or wider))
        self._make_room(wish, used - wish.capacity_bytes, 4, drop, size)
        if holes and not narrower:
            self._make_room(wish, _bytes(holes, wish, size) - room, 3, drop, size)
        elif rest and not holes and not self.busy:
            layer = [lot for lot in rest if lot.layer == rest[0].layer]
            worst = int(wish.won[rest[0]] == 0)
            self._make_room(wish, _bytes(layer, wish, size) - room, worst, drop, size)
        load: list[Lot] = []
        wanted = narrower or holes or rest or wider
        if wanted and not self.busy:
            load = self._batch(wanted, wish.narrow, room, size)
            changes = wanted[0] in self._serving
            if changes and not load and not drop and not self._draining:
                drop = _instead(wanted, room, size, wish.narrow)
            (self._changing if changes else self._loading).update(load)
        self._serving.difference_update(drop)
        self._draining.update(drop)
        narrow = bool(load) and load[0].layer in wish.narrow
        if narrow:
            self._narrow |= self._loading
        effects: list[Effect] = [DropLots(tuple(sorted(drop)))] if drop else []
        return [*effects, LoadLots(tuple(load), narrow)] if load else effects

    def _changes(self, wish: Wish) -> tuple[list[Lot], list[Lot]]:
        """Lots won here that are to become narrower, and those that are to become wider."""
        mine = sorted((self._serving - self._changing).intersection(wish.won))
        narrower = [lot for lot in mine if lot.layer in wish.narrow and lot not in self._narrow]
        wider = [lot for lot in mine if lot.layer not in wish.narrow and lot in self._narrow]
        return narrower if wish.urgent else [], wider if wish.settled else []

    def _batch(
        self, lots: Sequence[Lot], narrow: Collection[int], room: int, size: Size
    ) -> list[Lot]:
        """The first lots of one width that fit: a batch, or more to complete a layer, for layers
        are served whole. What is smaller goes first where nothing else fits: full devices that
        exchange layers would wait for each other."""
        first = lots[0].layer in narrow
        for width in (first, not first):
            alike = [lot for lot in lots if (lot.layer in narrow) == width]
            totals = [*accumulate(size(lot, width) for lot in alike)]
            fits = bisect(totals, room)
            count = min(fits, max(1, bisect(totals, self._batch_bytes)))
            while 0 < count < fits and alike[count].layer == alike[count - 1].layer:
                count += 1
            if count:
                return alike[:count]
        return []

    def _wanted(self, wish: Wish) -> tuple[list[Lot], list[Lot]]:
        """Lots to load now: first those that nobody serves, else moves and replicas."""
        free = sorted(wish.won.keys() - self._serving - self._loading - self._draining)
        holes = [lot for lot in free if lot not in wish.elsewhere and wish.won[lot] == 0]
        if not wish.settled:
            return (holes if wish.urgent else []), []
        moves = [lot for lot in free if lot in wish.elsewhere and wish.won[lot] == 0]
        return holes, moves + [lot for lot in free if wish.won[lot] > 0]

    def _surplus(self, wish: Wish, all_spare: bool) -> list[Lot]:
        """Lots that may go at once. `all_spare`: without lingering, nor waiting until everybody who
        won them serves them."""
        serving = sorted(self._serving - self._changing)
        spare = [lot for lot in serving if lot not in wish.won and lot in wish.elsewhere]
        since = {lot: self._spare_since.get(lot, wish.now) for lot in spare}
        ready = [lot for lot in spare if all_spare or since[lot] + self._linger_s <= wish.now]
        drop = [lot for lot in ready if wish.settled and (all_spare or lot in wish.replaced)]
        self._waiting = set(ready).difference(drop) if wish.settled else set()
        self._spare_since = {lot: since[lot] for lot in since.keys() - drop}
        return drop

    def _make_room(self, wish: Wish, need: int, worst: int, drop: list[Lot], size: Size) -> None:
        """Drop more lots, until `need` bytes are on their way out or none is left whose loss hurts
        no more than `worst`; those missed least first, and of what others serve whole layers."""

        def pain(lot: Lot) -> int:
            if lot in wish.elsewhere:
                return 0 if lot not in wish.won else 1 if wish.won[lot] > 0 else 2
            return 3 if lot not in wish.won else 4

        need -= sum(size(lot, lot in self._narrow) for lot in (*self._draining, *drop))
        if need <= 0:
            return
        begun, going = None, set(drop)
        for how, lot in sorted((pain(lot), lot) for lot in self._serving - self._changing):
            if how > worst or (need <= 0 and begun != (lot.layer, how < 2)):
                return
            if lot not in going:
                drop.append(lot)
                need -= size(lot, lot in self._narrow)
                begun = lot.layer, True


def _bytes(lots: Iterable[Lot], wish: Wish, size: Size) -> int:
    """What these take in memory once they are loaded as wished."""
    return sum(size(lot, lot.layer in wish.narrow) for lot in lots)


def _instead(lots: Sequence[Lot], room: int, size: Size, narrow: Collection[int]) -> list[Lot]:
    """Lots of one layer to drop, that they may be read in their other width."""
    layer = [lot for lot in lots if lot.layer == lots[0].layer]
    if lots[0].layer in narrow:
        return layer
    growth = accumulate(size(lot, False) - size(lot, True) for lot in layer)
    return layer[: bisect([*growth], room)]


# ---- is it worth it? ---------------------------------------------------------------------------

HORIZON_S: Final = 600
"""How long a placement is expected to last."""
MOVE_MB_PER_S: Final = 20
"""A slow disk or a busy link: what moving is assumed to reach."""
GAIN_MIN_PERCENT: Final = 5
"""A smaller gain never moves anything, because predictions are no better than that."""


def worth_moving(kept_ns: int, fresh_ns: int, moved_bytes: int) -> bool:
    """Compares times per token: what is kept, what is better, and bytes that have to move.

    Moving slows answers meanwhile, so what is saved within a horizon of steady answering has to pay
    for the time that the bytes take (Prism, arXiv 2508.12851: C(new) + T(move) < C(old)). Lots that
    nobody serves are no moves: they are loaded anyway.
    """
    gain = kept_ns - fresh_ns
    if gain * 100 < kept_ns * GAIN_MIN_PERCENT:
        return False
    return gain * HORIZON_S * MOVE_MB_PER_S * 1_000_000 >= moved_bytes * kept_ns


# ---- what a full disk lets go ------------------------------------------------------------------


class Blob(NamedTuple):
    """Weights of experts that are on this disk; equal experts share a blob."""

    sha256: str
    bytes: int
    lots: Sequence[Lot]


class Wanted(NamedTuple):
    """What the swarm does with the model's lots, as far as records tell."""

    kept: Collection[Lot]
    """Lots that this disk is needed for: served, loading or claimed here."""
    servers: Mapping[Lot, int]
    """How many devices with other disks serve a lot; not named: none."""

    def copies(self, lots: Iterable[Lot]) -> int:
        """How often the least held of these lots is certainly on other disks."""
        return min(self.servers.get(lot, 0) for lot in lots)

    def to_delete(self, blobs: Iterable[Blob], excess_bytes: int) -> list[Blob]:
        """Blobs to delete, in this order, so that `excess_bytes` become free, or as many as may.

        Only copies of what others hold for certain: who serves a lot does not delete it while it
        serves. What two others serve goes before what one serves, and of equals the last. `blobs`
        come in an order of this device's own, so that small disks keep different parts.
        """
        able = [blob for blob in blobs if not any(lot in self.kept for lot in blob.lots)]
        able.sort(key=lambda blob: self.copies(blob.lots))
        chosen: list[Blob] = []
        while able and excess_bytes > 0 and self.copies(able[-1].lots) > 0:
            chosen.append(able.pop())
            excess_bytes -= chosen[-1].bytes
        return chosen


def wanted(
    ours: Iterable[Lot], records: Iterable[Record], suspects: Collection[NodeId], host: str
) -> Wanted:
    """What `records` tell of lots on disks, beside `ours`. Devices at one address, `host`, may
    share a store: their needs count as ours, their copies do not."""
    kept, others = set(ours), Counter[Lot]()
    for record in records:
        if record.blob_host == host:
            kept.update(record.serving, (claim.lot for claim in record.claims))
        elif record.origin not in suspects:
            others.update(record.serving)
    return Wanted(kept, others)
