"""Decides which lots this device keeps in memory, and orders the loads and drops for that. Pure.

Residency is a local decision. Memory goes first to the device's share of the layout in use, then to
its share of the next one, then to its standby blocks. Standby lots that do not fit are *cold*:
their attention is in memory and their experts are read from disk, so they can compute at once.
Its share of a draft head comes after cold standby lots and before resident ones.

Resident standby experts also even out the load of a group. Without memory even for cold lots, they
are loaded at the first suspicion of their owner. With `memory.offload = false` there are no cold
lots, and what is not resident is loaded then. A holder with room for the whole model loads all of
it, and answers alone when more devices fail than the standby covers.
"""

from bisect import bisect
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from coeld.ids import Lot
from coeld.sizing.facts import ModelDemand
from coeld.sizing.lot_sets import LotForm, LotSet, lot_set, members
from coeld.swarm.events import Effect
from coeld.wire.health import backoff_s
from coeld.wire.ipc.node import DropLots, LoadLots

NEVER: Final = float("inf")
BATCH_BYTES: Final = 256 << 20
"""So much is fetched and loaded at a time. An urgent load waits for at most one batch."""
LINGER_S: Final = 5.0
"""Unused lots stay so long if their memory is free, because requests are still switching over."""
RETRY_S: Final = 1.0
RETRY_S_MAX: Final = 60.0
"""The pause before a failed load is retried doubles with each failure, between these bounds."""


class Wish(NamedTuple):
    room_bytes: int
    """It has so much memory for lots."""
    servable_bytes: int
    """It can serve so many bytes of lots with their experts on disk; 0 if it does not offload."""
    needed: LotSet = 0
    """This is its share of the layout in use, with the blocks of absent devices."""
    requantized: LotSet = 0
    upcoming: LotSet = 0
    """This is its share of the next layout, with the blocks of devices that are pausing."""
    upcoming_requantized: LotSet = 0
    at_risk: LotSet = 0
    """It is the standby for these lots of suspected devices."""
    standby: LotSet = 0
    urgent: bool = False
    """Answers may be waiting for `needed`."""
    settled: bool = False
    """The model is served, and no other layout is being prepared."""
    cache_bytes: int = 0
    """Standby lots leave so much of the room to the KV cache."""
    pool_bytes: int = 0
    """Resident standby lots leave so much for reading ahead, which may be the KV cache's room."""
    computed: LotSet = 0
    """These lots come before the draft head: `needed`, or on a replica all."""
    draft_head_bytes: int = 0
    """The share of the head that goes with them takes this much."""


class Goal(NamedTuple):
    warm: LotSet = 0
    """These are resident, or offloaded by the engine if `needed` exceeds the memory."""
    requantized: LotSet = 0
    cold: LotSet = 0


class Holdings:
    def __init__(self, demand: ModelDemand) -> None:
        self._demand = demand
        self._held = dict.fromkeys(LotForm, 0)
        """Each lot is in at most one form."""
        self._loading: list[tuple[LotSet, LotForm]] = []
        self._wish, self.goal = Wish(0, 0), Goal()
        self._unused_since = NEVER
        self._barred: LotSet = 0
        """These lots failed to load, and wait for their retry."""
        self._failures = 0
        self._failed_shares = 0
        """Counts how often in a row it has become a last resort, each time for longer."""
        self._why = ""
        self._retry_at = self._failing_until = -NEVER
        self.stale_reports = 0
        """It counts lots that the engine reported without having been asked for them."""
        self.due = NEVER
        self.draft_head: LotSet = 0
        """Memory is set aside for the share of the draft head that goes with these lots."""

    @property
    def serving(self) -> LotSet:
        """Cold lots count once they are needed."""
        return self._warm | self._held[LotForm.COLD] & self._wish.needed

    @property
    def requantized(self) -> LotSet:
        return self._held[LotForm.REQUANTIZED]

    @property
    def claimed(self) -> int:
        """Count the lots served or pending. It equals those served once nothing is pending."""
        goal, warm = self.goal, self._warm
        pending = goal.warm ^ warm | self._wish.upcoming & ~warm | goal.cold & ~self._in_engine
        return self.serving.bit_count() + (pending & ~self._barred).bit_count()

    @property
    def busy(self) -> bool:
        return bool(self._loading)

    @property
    def bytes(self) -> int:
        """Return the bytes that are in memory or being loaded."""
        loading = sum(lots for lots, form in self._loading if form >= LotForm.RESIDENT)
        cold = self._held[LotForm.COLD] & ~loading
        return self._demand.bytes_of(self._warm | loading, self.requantized) + self._carried(cold)

    @property
    def read_ahead_bytes(self) -> int:
        """Return the memory into which standby experts can be read before their holder fails."""
        wish, goal, size = self._wish, self.goal, self._demand.bytes_of
        if wish.servable_bytes:  # the expert pool borrows what the KV cache does not use
            taken = size(goal.warm, goal.requantized) + self._carried(goal.cold)
        else:  # they displace other standby lots
            taken = size(wish.needed, wish.requantized) + wish.cache_bytes
        return max(0, wish.room_bytes - taken)

    @property
    def is_blocked(self) -> bool:
        """Return whether all upcoming lots are loaded or on disk, and some must wait for memory."""
        wish, matching = self._wish, ~(self.requantized ^ self._wish.upcoming_requantized)
        waiting = wish.upcoming & ~(self._warm & matching)
        loadable = waiting & self.goal.warm & ~self._warm
        return bool(waiting) and not loadable and not waiting & ~self._on_disk

    @property
    def kept_on_disk(self) -> LotSet:
        return self.goal.warm | self.goal.cold | self._wish.upcoming | self._in_engine

    def is_urgent(self, published: LotSet) -> bool:
        """Return whether to publish at once, because lots were lost or a share is complete."""
        shares = self._wish.needed, self._wish.upcoming
        completed = any(lots & ~published and not lots & ~self.serving for lots in shares)
        return completed or bool(published & ~self.serving & self._barred)

    def is_failing(self, now: float) -> bool:
        return now < self._failing_until

    def load_error(self, now: float) -> str:
        """Return why lots could not be loaded lately, or "" if all could."""
        return self._why if self._barred or self.is_failing(now) else ""

    def loaded(self, lots: Iterable[Lot]) -> None:
        reported = lot_set(lots, self._demand.experts)
        self.stale_reports += (reported & ~self._in_flight).bit_count()
        for some, form in self._finish(reported):
            self._put(some, form)
            if some and form is not LotForm.STORED and not self._barred:
                self._failures = 0
                if some & self._wish.needed:
                    self._failing_until = -NEVER
                    self._failed_shares *= bool(self._wish.needed & ~self.serving)

    def failed(self, lots: Iterable[Lot], why: str, now: float, is_fetch: bool = False) -> float:
        """Note lots that did not load or could not be read, and return the seconds until a
        retry. A failed fetch is usually not this device's fault, and lengthens nothing."""
        reported = lot_set(lots, self._demand.experts)
        self._finish(reported)
        self._put(reported, None)
        self._barred |= reported
        self._failures += 1
        self._why = why
        self._retry_at = now + min(RETRY_S_MAX, RETRY_S * 2 ** min(self._failures - 1, 16))
        if reported & (self._wish.needed | self._wish.upcoming):
            self._failed_shares = (
                1 if is_fetch else self._failed_shares + (not self.is_failing(now))
            )
            # It outlasts the next attempt, or each attempt would open two placement rounds.
            wait_s = max(backoff_s(1 + self._failed_shares), 2 * (self._retry_at - now))
            self._failing_until = now + wait_s
        return self._retry_at - now

    def forget_failures(self) -> None:
        """Retry at once, because the cause of the failures is gone."""
        self._failures = 0
        self._retry_at = self._failing_until = -NEVER

    def plan(self, wish: Wish, now: float, may_load: bool = True) -> list[Effect]:
        """Return the next drops and loads. The engine performs them in order."""
        if now >= self._retry_at:
            self._barred = 0
        wish = self.beside_draft_head(wish)
        self._wish, self.goal = wish, self.allocate(wish)
        effects = self._release(now)
        if may_load and (order := self._next_load()):
            effects.append(self._load(*order))
        timers = self._retry_at, self._failing_until, self._unused_since + LINGER_S
        self.due = min((at for at in timers if at > now), default=NEVER)
        return effects

    def beside_draft_head(self, wish: Wish) -> Wish:
        """Set memory aside for the draft head if it fits, and return the wish with the rest."""
        left = wish.room_bytes - wish.draft_head_bytes
        fits = wish.draft_head_bytes > 0 and self._least_bytes(wish) <= left
        self.draft_head = wish.computed if fits else 0
        return wish._replace(room_bytes=left) if fits else wish

    @property
    def _warm(self) -> LotSet:
        return self._held[LotForm.RESIDENT] | self._held[LotForm.REQUANTIZED]

    @property
    def _in_engine(self) -> LotSet:
        return self._warm | self._held[LotForm.COLD]

    @property
    def _on_disk(self) -> LotSet:
        return self._in_engine | self._held[LotForm.STORED]

    @property
    def _in_flight(self) -> LotSet:
        return sum(lots for lots, _form in self._loading)

    def _carried(self, lots: LotSet) -> int:
        return lots.bit_count() * self._demand.carried_bytes

    def _least_bytes(self, wish: Wish) -> int:
        """Return the memory for its shares, and for its standby lots in their smallest form."""
        demand, own = self._demand, wish.needed | wish.upcoming | wish.computed
        standby = wish.standby & ~own
        cold = self._carried(standby) + demand.pool_bytes_min
        return demand.bytes_of(own, wish.requantized) + min(cold, demand.bytes_of(standby))

    def allocate(self, wish: Wish) -> Goal:
        coming = wish.upcoming & ~wish.needed
        requantized = wish.requantized & ~coming | wish.upcoming_requantized & coming

        def size(lots: LotSet) -> int:
            return self._demand.bytes_of(lots, requantized)

        warm = self._fitting(wish.needed, max(wish.room_bytes, wish.servable_bytes), size)
        warm |= self._fitting(coming, wish.room_bytes - size(warm), size)
        cold = 0
        wish = wish._replace(room_bytes=wish.room_bytes - wish.cache_bytes)
        if wish.servable_bytes and size(warm | wish.standby) > wish.room_bytes:
            cold = self._cold_standby(wish, warm, wish.room_bytes - size(warm))
            pool_bytes = max(self._demand.pool_bytes_min, wish.pool_bytes - wish.cache_bytes)
            left = wish.room_bytes - size(warm) - self._carried(cold) - pool_bytes
            warm |= self._fitting(cold, left, lambda lots: size(lots) - self._carried(lots))
        else:
            for lots in wish.at_risk, wish.standby:
                warm |= self._fitting(lots & ~warm, wish.room_bytes - size(warm), size)
        return Goal(warm, warm & requantized, cold & ~warm)

    def _cold_standby(self, wish: Wish, warm: LotSet, memory_bytes: int) -> LotSet:
        """Choose the cold standby lots that fit. Those of a suspect may exceed the memory."""
        size, able = self._demand.bytes_of, ~warm & ~wish.requantized
        cold = self._fitting(wish.at_risk & able, wish.servable_bytes - size(warm), size)
        left = memory_bytes - self._carried(cold) - self._demand.pool_bytes_min
        more = self._fitting(wish.standby & able & ~cold, left, self._carried)
        return cold | self._fitting(more, wish.servable_bytes - size(warm | cold), size)

    def _fitting(self, lots: LotSet, room_bytes: int, size: Callable[[LotSet], int]) -> LotSet:
        """Return as many of the lots as fit, preferring those that are loaded already."""
        found = 0
        for some in self._warm | self._in_flight, self._held[LotForm.COLD], lots:
            found |= _first(lots & some & ~found, room_bytes - size(found), size)
        return found

    def _release(self, now: float) -> list[Effect]:
        """Drop lots in the wrong form at once, and unused ones when their memory is wanted."""
        goal, idle = self.goal, ~self._in_flight
        unused = self._in_engine & ~goal.warm & ~goal.cold & idle
        lingers = unused and self._wish.settled
        self._unused_since = min(self._unused_since, now) if lingers else NEVER
        free = self._wish.room_bytes - self._demand.bytes_of(goal.warm, goal.requantized)
        free -= self._carried(goal.cold) + self._demand.pool_bytes_min * bool(goal.cold)
        if now < self._unused_since + LINGER_S:
            unused &= ~_first(unused & self._warm, free, self._demand.bytes_of)
        other_bits = goal.warm & self._in_engine & (goal.requantized ^ self.requantized)
        drop = (unused | other_bits | goal.cold & self.requantized) & idle
        self._put(drop, LotForm.STORED)
        self._held[LotForm.STORED] &= self._wish.upcoming  # the disk may lose the others
        effects: list[Effect] = [DropLots(self._lots(drop))] if drop else []
        cooled = goal.cold & self._warm & idle
        return [*effects, self._load(cooled, LotForm.COLD)] if cooled else effects

    def _next_load(self) -> tuple[LotSet, LotForm] | None:
        """Choose the next load: one batch at a time, but lots that are needed now do not wait."""
        wish, goal, free = self._wish, self.goal, ~self._in_flight & ~self._barred
        cold_first = wish.needed & ~goal.requantized if wish.urgent and wish.servable_bytes else 0
        if lots := (cold_first & goal.warm | wish.at_risk & goal.cold) & ~self._in_engine & free:
            return lots, LotForm.COLD
        pressing = wish.needed | wish.at_risk
        unwanted = (lots & ~goal.warm for lots, form in self._loading if form >= LotForm.RESIDENT)
        if self._in_flight & pressing or any(unwanted):  # these take memory until they arrive
            return None
        if order := self._warming(pressing & free):
            return order
        if self.busy:
            return None
        to_fetch = wish.upcoming & ~goal.warm & ~self._on_disk & free
        to_cool = goal.cold & ~self._in_engine & free if wish.settled else 0
        later = [self._warming(wish.upcoming & free), self._batch(to_fetch, LotForm.STORED)]
        later += [self._batch(to_cool, LotForm.COLD), self._warming(free if wish.settled else 0)]
        return next(filter(None, later), None)

    def _warming(self, among: LotSet) -> tuple[LotSet, LotForm] | None:
        """If the engine has to offload, it gets all cold lots at once and decides itself."""
        goal = self.goal
        lots = among & goal.warm & ~self._warm
        exceeds = self._demand.bytes_of(goal.warm, goal.requantized) > self._wish.room_bytes
        if exceeds and (cold := lots & self._held[LotForm.COLD]):
            return cold, LotForm.RESIDENT
        stored = self._batch(lots & ~goal.requantized, LotForm.RESIDENT)
        return stored or self._batch(lots, LotForm.REQUANTIZED)

    def _batch(self, lots: LotSet, form: LotForm) -> tuple[LotSet, LotForm] | None:
        batch = _first(lots, BATCH_BYTES, self._demand.bytes_of) or lots & -lots
        return (batch, form) if batch else None

    def _load(self, lots: LotSet, form: LotForm) -> LoadLots:
        self._loading.append((lots, form))
        return LoadLots(self._lots(lots), form)

    def _finish(self, reported: LotSet) -> list[tuple[LotSet, LotForm]]:
        done = [(some & reported, form) for some, form in self._loading]
        self._loading = [(left, form) for some, form in self._loading if (left := some & ~reported)]
        return done

    def _put(self, lots: LotSet, form: LotForm | None) -> None:
        self._held = {
            f: held | lots if f is form else held & ~lots for f, held in self._held.items()
        }

    def _lots(self, lots: LotSet) -> tuple[Lot, ...]:
        return tuple(members(lots, self._demand.experts))


def _first(lots: LotSet, room_bytes: int, size: Callable[[LotSet], int]) -> LotSet:
    """Return the lowest lots that fit."""
    if size(lots) <= room_bytes:
        return lots
    count = bisect(range(lots.bit_length()), room_bytes, key=lambda n: size(lots & (2 << n) - 1))
    return lots & (1 << count) - 1
