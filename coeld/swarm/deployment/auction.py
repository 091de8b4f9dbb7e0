"""Placement rounds: devices bid whole layouts, and the cheapest wins. Pure.

This is a combinatorial auction in which the bidders solve the allocation, as in PAUSE (Kelly and
Steinberg, Management Science, 2000). Each device's record is its offer: memory, speeds, links and
disk. A bid is a layout with its price, in the bidder's record. The winner is the maximum by
`Layout.bid_order`, so one flood of gossip decides a round, whatever the order of messages and
whoever dies meanwhile. A round closes ROUND_S after its first bid, and its best bid becomes the
winner.

Each device is in one `BidderState`. `Auction._advance` makes all transitions:

    JOINING --> STEADY --> WAITING --> GATHERING --> OPENING --> COOLDOWN
                  ^                                                 |
                  +-------------------------------------------------+

JOINING and COOLDOWN end at a fixed time. The other four follow from the triggers at every step, so
a device skips those whose wait is over, and goes back when a trigger stops holding. A device that
receives the first bid of a round answers it from STEADY, WAITING or GATHERING, and so enters
COOLDOWN as well. It publishes only a bid that beats the best.

Bids that are malformed, do not cover the model or exceed an offer are ignored, and counted in
`/status` as `ignored_bids`. If no layout fits, each device reports the missing bytes once, and
plans again only when an offer changes.
"""

import dataclasses
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import reduce
from operator import or_
from typing import Final, NamedTuple

from msgspec.structs import replace

from coeld.ids import NodeId
from coeld.swarm.deployment.drift import DriftDetector
from coeld.swarm.deployment.fleet import Fleet, fleet_of, participants
from coeld.swarm.deployment.planner import plan
from coeld.swarm.deployment.triggers import DRIFT, GRACE_S, Trigger, triggers
from coeld.swarm.snapshot import Swarm
from coeld.wire.demand import COUNTER_MAX
from coeld.wire.layout import EVENT_CHARS_MAX, PARTICIPANTS_MAX, Layout, decode_layout
from coeld.wire.offer import Offer

NEVER: Final = float("inf")
ROUND_S: Final = 0.3
"""Devices act on the best bid this long after the first bid of a generation."""
STAGGER_S: Final = 0.01
"""Participants bid this far apart, so that most see a bid they cannot beat and publish none."""
GATHER_S: Final = 3.0
"""A round waits this long at most for devices that are opening the model or measuring links."""
GATHER_SERVING_S: Final = 15.0
"""This replaces GATHER_S while the present layout can still answer requests."""
SHORTAGE_S: Final = 2.0
"""If memory is short from the start, devices wait this long for others before they offload,
requantize or report missing memory."""
SHORTAGE_OPENING_S: Final = 20.0
"""This replaces SHORTAGE_S while another device is opening the model."""


class BidderState(Enum):
    JOINING = auto()
    """The model has just been opened. The device collects records and does not bid."""
    STEADY = auto()
    """No trigger holds."""
    WAITING = auto()
    """A trigger holds, but not yet for long enough: a lost device may still come back."""
    GATHERING = auto()
    """A round is due. The device waits for others that are about to offer, for the previous round
    to close, and for its turn."""
    OPENING = auto()
    """The device tries to open a round. It stays here if no layout fits, or if it takes no part."""
    COOLDOWN = auto()
    """The device has made a bid, and makes no other for ROUND_S."""


@dataclass
class Round:
    """Remembers a round for `/auction` and the log: records soon drop the bids that have lost."""

    opened_at: float
    """Its first bid has arrived here at this time."""
    bids: dict[NodeId | None, Layout] = field(default_factory=dict)
    """This has each bidder's best bid, and this device's own even if it was not sent."""
    offers: dict[NodeId, Offer] = field(default_factory=dict)
    """The participants offered this when the best bid arrived. An offer that gossip delivers after
    that bid is added when it arrives."""

    def note(self, bid: Layout) -> None:
        if bid.bidder not in self.bids or bid.bid_order > self.bids[bid.bidder].bid_order:
            self.bids[bid.bidder] = bid
        if len(self.bids) > PARTICIPANTS_MAX:
            del self.bids[min(self.bids.values(), key=lambda each: each.bid_order).bidder]


class AuctionView(NamedTuple):
    """`Round` and `Auction` explain the fields."""

    opened_at: float
    bids: tuple[Layout, ...]
    offers: tuple[Offer, ...]
    best: Layout | None
    winner: Layout | None
    missing_bytes: int
    pending: bool
    ignored: int


class Auction:
    """Runs one device's part of the auction for one open model. Only `step` changes it."""

    def __init__(self, opens_at: float) -> None:
        """The device does not bid before `opens_at`."""
        self.state = BidderState.JOINING
        self.best: Layout | None = None
        """This is the highest valid bid so far. It differs from `winner` while a round is open."""
        self.winner: Layout | None = None
        """This is the best bid of the last round that closed."""
        self.round: Round | None = None
        """This is the round of `best`."""
        self.known: list[Layout] = []
        """These are all valid layouts in the records."""
        self.missing_bytes = 0
        """This much memory is missing, if a round is due and no layout fits."""
        self.pending = False
        """Another round is about to replace the winner."""
        self.ignored = 0
        """This counts bids that were malformed, did not cover the model, or exceeded an offer."""
        self.due = NEVER
        """`step` must be called at this time, even if no record changes."""
        self._state_ends_at = opens_at
        self._round_closes_at = -NEVER
        self._bid_generation = 0
        """The device has had its turn in this generation, and answers only later ones."""
        self._trigger_since: dict[Trigger, float] = {}
        self._triggered_at = NEVER
        """At this time the first of the present triggers has held for long enough."""
        self._drift = DriftDetector()
        self._decoded: dict[bytes, Layout | None] = {}
        self._invalid: set[bytes] = set()
        self._unplannable: Fleet | None = None
        """No layout was found for this fleet, so it is not searched again."""

    def step(self, swarm: Swarm, now: float) -> None:
        """Read the bids, bid if it is time to, and close the round if it is over."""
        self.due = NEVER
        self._read_bids(swarm, now)
        self._advance(swarm, now)
        if self.best is not self.winner:
            if now < self._round_closes_at:
                self._wake_at(self._round_closes_at)
            else:
                self.winner = self.best

    def view(self) -> AuctionView:
        last = self.round or Round(NEVER)
        bids, offers = (*last.bids.values(),), (*last.offers.values(),)
        outcome = self.best, self.winner, self.missing_bytes, self.pending
        return AuctionView(last.opened_at, bids, offers, *outcome, self.ignored)

    @property
    def outcome(self) -> Layout | None:
        """Return the winner to act on, or None while a round is open or about to replace it."""
        return self.winner if self.winner is self.best and not self.pending else None

    def carried(self, swarm: Swarm, in_use: Iterable[Layout | None]) -> tuple[bytes, ...]:
        """Return the encoded layouts that this device's record must contain."""
        layouts = filter(None, (self.best, self.winner, *in_use))
        carried = {each.fingerprint: each.data for each in layouts if self._must_carry(swarm, each)}
        return tuple(carried.values())

    # ---- transitions -----------------------------------------------------------------------

    def _advance(self, swarm: Swarm, now: float) -> None:
        """Move to the state that holds now, and bid if that state allows it."""
        may_not_bid = self.state in (BidderState.JOINING, BidderState.COOLDOWN)
        if may_not_bid and now < self._state_ends_at:
            self._wake_at(self._state_ends_at)
            return

        offers = self._offers(swarm, swarm.workload.users)
        self._update_triggers(swarm, offers, now)
        self._enter(*self._next_state(swarm, offers, now))

        if self.state is BidderState.OPENING:
            bid = self._make_bid(swarm, offers, self._next_generation(swarm), self._event(swarm))
        elif self.best and self._must_answer(self.best, now):
            bid = self._make_bid(swarm, offers, self.best.generation, self.best.event)
        else:
            bid = None
        if bid is not None:
            self._consider(swarm, bid, now)
            self._enter(BidderState.COOLDOWN, now + ROUND_S)

    def _next_state(
        self, swarm: Swarm, offers: Sequence[Offer], now: float
    ) -> tuple[BidderState, float]:
        """Return the state that the triggers call for, and the time at which it ends."""
        if not self._trigger_since:
            return BidderState.STEADY, NEVER
        if now < self._triggered_at:
            return BidderState.WAITING, self._triggered_at
        gathered_at = self._triggered_at + self._gathering_s(swarm, offers)
        opens_at = max(gathered_at, self._round_closes_at)
        if now < opens_at:
            return BidderState.GATHERING, opens_at
        return BidderState.OPENING, NEVER

    def _enter(self, state: BidderState, ends_at: float) -> None:
        self.state = state
        self._state_ends_at = ends_at
        self._wake_at(ends_at)
        match state:
            case BidderState.STEADY | BidderState.WAITING:
                self.pending = False
                self.missing_bytes = 0
            case BidderState.GATHERING:
                self.pending = not self.missing_bytes
            case BidderState.OPENING:
                self.pending = False
            case BidderState.COOLDOWN:
                self._trigger_since = {}

    def _wake_at(self, at: float) -> None:
        self.due = min(self.due, at)

    # ---- actions ---------------------------------------------------------------------------

    def _read_bids(self, swarm: Swarm, now: float) -> None:
        """Decode and check the bids in all records, and keep the best."""
        bids = dict.fromkeys(bid for record in swarm.records.values() for bid in record.model.bids)
        cache = self._decoded
        self._decoded = {bid: cache[bid] if bid in cache else _decode(bid, swarm) for bid in bids}
        valid = {
            bid: layout
            for bid, layout in self._decoded.items()
            if layout is not None and self._is_valid(layout, swarm)
        }
        invalid = bids.keys() - valid.keys()
        self.ignored += len(invalid - self._invalid)
        self._invalid = invalid
        self.known = list(valid.values())
        for layout in self.known:
            self._consider(swarm, layout, now)
        if self.best and any(
            r.model.generation == self.best.generation for r in swarm.records.values()
        ):
            # The layout is already in use, so a device that arrives late must not outbid it.
            self._bid_generation = self.best.generation

    def _consider(self, swarm: Swarm, layout: Layout, now: float) -> None:
        """Start a round at the first bid of a generation, and keep the bid if it is the best."""
        if self.best and layout.generation < self.best.generation:
            return
        if self.best is None or self.round is None or layout.generation > self.best.generation:
            has_rivals = len(layout.participants) > 1
            self._round_closes_at = now + ROUND_S if has_rivals else now
            self.round = Round(now)
        self.round.note(layout)
        if self.best is None or layout.bid_order > self.best.bid_order:
            self.best = layout
            self.missing_bytes = 0
            self.round.offers = {}
        if layout.bid_order == self.best.bid_order:
            for each in layout.participants:
                if each.device in swarm.records:
                    self.round.offers.setdefault(each.device, swarm.records[each.device])

    def _update_triggers(self, swarm: Swarm, offers: Sequence[Offer], now: float) -> None:
        """Note since when each trigger has held, and when the first calls for a round."""
        planned = self._planned_offers(swarm, offers)
        delays_s = triggers(swarm, self.best, planned)
        if self.best:
            self._drift.update(swarm, self.best, offers, planned, now)
            self._wake_at(self._drift.due)
            if self._drift.delay_s is not None:
                delays_s[DRIFT] = self._drift.delay_s
        self._trigger_since = {each: self._trigger_since.get(each, now) for each in delays_s}
        self._triggered_at = min(
            (since + delays_s[each] for each, since in self._trigger_since.items()), default=NEVER
        )

    def _make_bid(
        self, swarm: Swarm, offers: Sequence[Offer], generation: int, event: str
    ) -> Layout | None:
        """Plan this device's bid, or set `missing_bytes` if no layout fits.

        A device that takes no part makes no bid. It still plans when memory is short, so that it
        can report that the model does not fit.
        """
        self._bid_generation = generation
        fleet = fleet_of(swarm.demand, offers, swarm.workload)
        planned = frozenset(each.origin for each in self._planned_offers(swarm, offers))
        released = planned.difference(fleet.devices)
        fleet = dataclasses.replace(fleet, released=released, loaded_percent=_loaded_percent(swarm))
        takes_part = swarm.me.origin in fleet.devices
        if fleet == self._unplannable:
            layout = None
        elif takes_part or _missing_bytes(swarm, offers) > 1:
            layout = plan(fleet, swarm.me.origin, self._present(generation))
        else:
            return None
        if layout is None:
            self._unplannable = fleet
            self.missing_bytes = _missing_bytes(swarm, offers)
            return None
        return replace(layout, generation=generation, event=event) if takes_part else None

    # ---- queries, which change nothing -----------------------------------------------------

    def _offers(self, swarm: Swarm, users: int) -> Sequence[Offer]:
        """Return the records of the devices that would take part in a round for so many users."""
        incumbents = {each.device for each in self.best.participants} if self.best else set()
        return participants(swarm.demand, swarm.records.values(), incumbents, users)

    def _planned_offers(self, swarm: Swarm, offers: Sequence[Offer]) -> Sequence[Offer]:
        """Return those for the users of the best bid. Only they can join: another number of users
        opens a round only through the gain that it promises."""
        if self.best is None or self.best.workload.users == swarm.workload.users:
            return offers
        return self._offers(swarm, self.best.workload.users)

    def _present(self, generation: int) -> Layout | None:
        """Return the layout that a bid would replace. A device that has just started has seen no
        round close yet, and finds it in the records."""
        earlier = (each for each in self.known if each.generation < generation)
        return self.winner or max(earlier, key=lambda each: each.bid_order, default=None)

    def _is_valid(self, layout: Layout, swarm: Swarm) -> bool:
        """A layout that was adopted stays valid: a budget that shrinks later is a trigger."""
        adopted = self.best is not None and layout.bid_order <= self.best.bid_order
        return adopted or not swarm.overfull(layout)

    def _must_answer(self, bid: Layout, now: float) -> bool:
        """A device answers the bid of an open round in which it has not had its turn."""
        return bid.generation > self._bid_generation and now < self._round_closes_at

    def _gathering_s(self, swarm: Swarm, offers: Sequence[Offer]) -> float:
        """Return how long this device waits between a due trigger and its bid."""
        devices = [record.origin for record in offers]
        unmeasured = len(offers) > 1 and not all(record.device.probed for record in offers)
        wait_s = 0.0
        if unmeasured or swarm.opening or not swarm.complete:
            wait_s = GATHER_SERVING_S if self.best and swarm.can_run(self.best) else GATHER_S
        if self.best is None:
            if any(record.model.serving for record in swarm.records.values()):
                # Others use a layout that has not arrived here yet, and a bid would replace it.
                wait_s = GRACE_S
            elif swarm.demand.missing_bytes(map(swarm.room_bytes, devices)):
                wait_s = max(wait_s, SHORTAGE_OPENING_S if swarm.opening else SHORTAGE_S)
        turn = devices.index(swarm.me.origin) if swarm.me.origin in devices else len(devices)
        return wait_s + turn * STAGGER_S

    def _next_generation(self, swarm: Swarm) -> int:
        in_use = max(record.model.generation for record in swarm.records.values())
        latest = max(in_use, self.best.generation if self.best else 0)
        return min(COUNTER_MAX, latest + 1)

    def _event(self, swarm: Swarm) -> str:
        """Describe the triggers for the log, the oldest first."""
        oldest_first = sorted(self._trigger_since, key=lambda each: self._trigger_since[each])
        named = (self._drift.cause if each is DRIFT else each for each in oldest_first)
        return ", ".join(each.describe(swarm) for each in named)[:EVENT_CHARS_MAX]

    def _must_carry(self, swarm: Swarm, layout: Layout) -> bool:
        """Keep each layout in exactly one record, which is the bidder's at first.

        If no other record has it, every participant adds it. If several have it, only the one with
        the lowest id keeps it.
        """
        me = swarm.me.origin
        carriers = [node for node, record in swarm.records.items() if self._carries(record, layout)]
        if carriers:
            return me == min(carriers)
        return any(each.device == me for each in layout.participants)

    def _carries(self, record: Offer, layout: Layout) -> bool:
        bids = record.model.bids
        return any(bid == layout.data or self._decoded.get(bid) == layout for bid in bids)


def _missing_bytes(swarm: Swarm, offers: Sequence[Offer]) -> int:
    """Return the shortage to report. It is at least 1, because 0 would mean that the model fits."""
    return max(1, swarm.demand.missing_bytes(swarm.room_bytes(r.origin) for r in offers))


def _loaded_percent(swarm: Swarm) -> int:
    served = reduce(or_, map(swarm.serving, swarm.records), 0)
    return 100 * served.bit_count() // swarm.demand.all_lots.bit_count()


def _decode(bid: bytes, swarm: Swarm) -> Layout | None:
    try:
        return decode_layout(bid, swarm.demand.layers, swarm.demand.experts)
    except ValueError:
        return None
