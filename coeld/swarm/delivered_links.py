"""Turns the waits of real passes into the links that a device gossips. Pure.

Probes see a link in a quiet moment, from kernel to kernel. Real work can only be slower, so a link
is gossiped as probed, unless its work has shown it to be clearly slower:

| this figure | is the median of |
|---|---|
| the round trip, if the link is fast enough for a group | the all-reduces of decode |
| the round trip of any other link | the calls of decode |
| the bandwidth | the calls and all-reduces of prompts |

On a fast link, a call's time is mostly that of waking threads, which says nothing about a group.

A link that has had no such work gets the median correction of all devices, so that it does not look
better for being idle. But then it might never get work. So the corrected links without work go on
*trial* at growing intervals, which only count while the swarm works: they are gossiped as probed
again. A layout needs both ends of several links, so all devices join a trial.
"""

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from statistics import median_low
from typing import Final

from coeld.ids import NodeId
from coeld.sizing.facts import FULL_PACE
from coeld.swarm.delivered import TRIAL_S, TRIAL_WAITS_S, WORKING_S
from coeld.swarm.deployment.fleet import CUT_US, FAST_LINK_US, LAN, FleetLink
from coeld.swarm.deployment.network_cost import ALL_REDUCE_PERCENT, call_work_ns
from coeld.swarm.health.pace import shares_cpus
from coeld.swarm.perception.gossiping import Perception
from coeld.swarm.perception.thresholds import moved, with_links
from coeld.swarm.slot import Slot
from coeld.wire.copying import updated
from coeld.wire.delivery import NO_LINK_DELIVERY, LearnedLink, LinkDelivery
from coeld.wire.health import GOOD_SERVICE_S
from coeld.wire.ipc.node import LinkTimed
from coeld.wire.records import LINKS_MAX, RTT_US_MAX, DeviceRecord, MeasuredLink

NEVER: Final = float("inf")
RTT_SAMPLES: Final = 30, 100
"""A median needs the first number of samples, and is taken over at most the second. These span 60 s
and 200 s of decode."""
SPEED_SAMPLES: Final = 7, 31
"""Most prompts give a single sample."""
BAND: Final = 1 / 1.15, 1.15
"""Smaller changes of a median are not gossiped."""
RTT_FACTOR_MIN: Final = 1.25
SPEED_FACTOR_MIN: Final = 1.5
"""A link is corrected only if it is at least so many times slower than its probes."""
PATH_BAND: Final = 1 / 3, 3
"""If the probes leave this band, the link is another one: a cable may have replaced Wi-Fi."""
LINK_TRIAL_WAITS_S: Final = TRIAL_WAITS_S[1:]
"""Links have no early first trial, because theirs always takes two new layouts."""


class Figure:
    """Learns a link's round trip or its bandwidth."""

    def __init__(self, usual: int, samples: tuple[int, int]) -> None:
        self.usual = usual
        """This is 0 until it has been measured."""
        self.is_on_trial = False
        self._needed, self._samples = samples[0], deque[int](maxlen=samples[1])

    def add(self, sample: int) -> bool:
        """Return whether this sample has changed the figure, or ended its trial."""
        self._samples.append(sample)
        if len(self._samples) < self._needed:
            return False
        usual = median_low(self._samples)
        if not (self.is_on_trial or moved(self.usual, usual, *BAND)):
            return False
        self.usual, self.is_on_trial = usual, False
        return True

    def begin_trial(self) -> None:
        self.is_on_trial = True
        self._samples.clear()


class WorkedLink:
    """Holds what real work has shown of the link to one device."""

    def __init__(self, learned: LearnedLink) -> None:
        self.probed = FleetLink(learned.probed_rtt_us, learned.probed_mb_per_s)
        self.rtt = Figure(learned.rtt_us, RTT_SAMPLES)
        self.speed = Figure(learned.mb_per_s, SPEED_SAMPLES)
        self.worked_at = -NEVER

    @property
    def learned(self) -> LearnedLink:
        return LearnedLink(*self.probed, self.rtt.usual, self.speed.usual)

    def is_probed_as(self, probed: FleetLink) -> bool:
        is_near = not any(
            moved(*both, *PATH_BAND) for both in zip(self.probed, probed, strict=True)
        )
        return is_near and _is_fast(probed) == _is_fast(self.probed)

    def extra_us(self, probed: FleetLink) -> int | None:
        """Return how much longer a round trip takes than in probes, or None if that is unknown."""
        if not self.rtt.usual:
            return None
        is_slower = self.rtt.usual >= RTT_FACTOR_MIN * probed.rtt_us and not self.rtt.is_on_trial
        return self.rtt.usual - probed.rtt_us if is_slower else 0

    def speed_percent(self, probed: FleetLink) -> int | None:
        if not (usual := self.speed.usual):
            return None
        is_slower = SPEED_FACTOR_MIN * usual <= probed.mb_per_s and not self.speed.is_on_trial
        return max(1, round(100 * usual / probed.mb_per_s)) if is_slower else 100


class TrialTimer:
    """Says when the links without work are on trial."""

    def __init__(self) -> None:
        self.is_on_trial = False
        self._is_counting = self._has_idle_links = self._others_tried = False
        self._at = self._counted_s = 0.0
        """The present trial, wait or time without anything to try has lasted this long."""
        self._trials = 0

    def update(self, has_idle_links: bool, works: bool, others_try: bool, now: float) -> None:
        """`has_idle_links` says that a corrected link has no work, and `works` that the swarm has
        some."""
        self._counted_s += now - self._at if self._is_counting else 0
        joins = others_try and not self._others_tried
        self._at, self._is_counting, self._others_tried = now, works, others_try
        if self.is_on_trial:
            if self._counted_s >= TRIAL_S:
                self.is_on_trial, self._counted_s = False, 0.0
            return
        if has_idle_links != self._has_idle_links:
            self._has_idle_links, self._counted_s = has_idle_links, 0.0
        wait_s = LINK_TRIAL_WAITS_S[min(self._trials, len(LINK_TRIAL_WAITS_S) - 1)]
        if has_idle_links and (joins or self._counted_s >= wait_s):
            self.is_on_trial, self._counted_s, self._trials = True, 0.0, self._trials + 1
        elif not has_idle_links and self._counted_s >= GOOD_SERVICE_S:
            self._trials = 0


class DeliveredLinks:
    """Writes this device's links into its record."""

    def __init__(self, perception: Perception, slots: Sequence[Slot]) -> None:
        self._perception, self._slots = perception, slots
        self._probes: dict[NodeId, MeasuredLink] = {}
        """These would be gossiped without corrections."""
        self._links: dict[NodeId, WorkedLink] = {}
        self._corrected: dict[NodeId, FleetLink] = {}
        self._trial = TrialTimer()
        self.learned: dict[NodeId, LearnedLink] = {}
        """This is to be saved. It is replaced, never changed."""
        self.due = NEVER
        """`update` must be called at this time, even if no record changes."""

    def restore(self, saved: Mapping[NodeId, LearnedLink]) -> None:
        self._links = {node: WorkedLink(each) for node, each in saved.items()}
        self.learned = dict(saved)

    def probed(self, measured: Iterable[MeasuredLink]) -> None:
        """Take the agent's probes. An `update` has to follow."""
        me, present = self._perception.me, {self._perception.me.origin, *self._peers()}
        record = with_links(updated(me, links=(*self._probes.values(),)), measured, present, LAN)
        self._probes = {link.node: link for link in record.links}
        record = updated(record, links=self._gossiped())
        self._perception.advertise(record, urgent=record.probed != me.probed)

    def add(self, timed: LinkTimed, now: float) -> bool:
        """Return whether `update` is due because of this sample."""
        me, node, probed = self._perception.me, timed.node, self._probe(timed.node)
        peer = next((each for each in self._perception.present() if each.origin == node), None)
        if peer is None or _is_disturbed(me, peer):
            return False
        link = self._worked(node) or WorkedLink(LearnedLink(*probed))
        link.worked_at = now
        self._links.pop(node, None)
        self._links[node] = link
        if len(self._links) > LINKS_MAX:
            del self._links[next(iter(self._links))]
        shown = _shown(timed, self._corrected.get(node, probed), me.cut_us, peer.cut_us)
        if timed.is_prompt:
            is_news = link.speed.add(min(shown.mb_per_s, probed.mb_per_s))
        elif timed.is_all_reduce == _is_fast(probed):
            is_news = link.rtt.add(max(shown.rtt_us, probed.rtt_us))
        else:
            return False
        if is_news:
            self.learned = {node: each.learned for node, each in self._links.items()}
        return is_news

    def update(self, now: float) -> None:
        """Begin or end a trial, and advertise the links. A link's first correction is urgent: after
        a power cut, the first round would otherwise take the link to be as fast as its probes."""
        me, *others = present = self._perception.present()
        deliveries = [each.link_delivery for each in others if each.link_delivery]
        if not (deliveries or self._links or self._corrected or me.link_delivery):
            self.due = NEVER
            return
        peers = self._peers()
        self._update_trial(present, any(each.is_on_trial for each in deliveries), now)
        own = self._delivery(peers)
        usual = NO_LINK_DELIVERY if own.is_on_trial else _usual([own, *deliveries])
        offers = ((node, self._offer(node, usual)) for node in peers)
        before = self._corrected
        self._corrected = {node: link for node, link in offers if link != self._probe(node)}
        self.due = (
            now + WORKING_S if _works(present) and (self._corrected or own.is_on_trial) else NEVER
        )
        delivery = None if own == NO_LINK_DELIVERY else own
        record = updated(me, links=self._gossiped(), link_delivery=delivery)
        self._perception.advertise(record, urgent=bool(self._corrected.keys() - before.keys()))

    def _update_trial(self, present: Sequence[DeviceRecord], others_try: bool, now: float) -> None:
        working = {node for node, link in self._links.items() if now < link.worked_at + WORKING_S}
        was_on_trial = self._trial.is_on_trial
        self._trial.update(bool(self._corrected.keys() - working), _works(present), others_try, now)
        if self._trial.is_on_trial != was_on_trial:
            for node, link in self._links.items():
                for figure in link.rtt, link.speed:
                    if was_on_trial:
                        figure.is_on_trial = False
                    elif node not in working:
                        figure.begin_trial()

    def _peers(self) -> set[NodeId]:
        """Return the other devices that share an open model with this one."""
        return {
            offer.origin
            for slot in self._slots
            if slot.record.hash
            for offer in slot.offers()[1:]
            if offer.model.hash == slot.record.hash
        }

    def _probe(self, node: NodeId) -> FleetLink:
        return FleetLink(link.rtt_us, link.mb_per_s) if (link := self._probes.get(node)) else LAN

    def _worked(self, node: NodeId) -> WorkedLink | None:
        link = self._links.get(node)
        return link if link and link.is_probed_as(self._probe(node)) else None

    def _delivery(self, peers: Iterable[NodeId]) -> LinkDelivery:
        links = [(link, self._probe(node)) for node in peers if (link := self._worked(node))]
        return LinkDelivery(
            _median(link.extra_us(probed) for link, probed in links if _is_fast(probed)),
            _median(link.extra_us(probed) for link, probed in links if not _is_fast(probed)),
            _median(link.speed_percent(probed) for link, probed in links),
            self._trial.is_on_trial,
        )

    def _offer(self, node: NodeId, usual: LinkDelivery) -> FleetLink:
        """The `usual` corrections stand in for those that were not measured on this link."""
        probed, link = self._probe(node), self._worked(node)
        extra_us = link.extra_us(probed) if link else None
        if extra_us is None:
            extra_us = usual.all_reduce_extra_us if _is_fast(probed) else usual.call_extra_us
        percent = (link and link.speed_percent(probed)) or min(100, usual.speed_percent or 100)
        rtt_us = min(RTT_US_MAX, probed.rtt_us + (extra_us or 0))
        return FleetLink(rtt_us, max(1, round(probed.mb_per_s * percent / 100)))

    def _gossiped(self) -> tuple[MeasuredLink, ...]:
        links = dict(self._probes)
        for node, (rtt_us, mb_per_s) in sorted(self._corrected.items()):
            if node in links or len(links) < LINKS_MAX:
                p99_us = max(rtt_us, links[node].rtt_p99_us if node in links else 0)
                links[node] = MeasuredLink(node, rtt_us, p99_us, mb_per_s)
        return tuple(sorted(links.values()))


def _shown(timed: LinkTimed, known: FleetLink, own_cut_us: int, peer_cut_us: int) -> FleetLink:
    """Invert the cost model. Return the round trip that explains a message's time at the `known`
    bandwidth, and the bandwidth that explains it at the `known` round trip."""
    cuts_us = own_cut_us or CUT_US, peer_cut_us or CUT_US
    if timed.is_all_reduce:  # the time to send is counted as computing
        trips, work_us = 0.5, max(cuts_us) * ALL_REDUCE_PERCENT / 100
    else:
        trips, work_us = 1.0, call_work_ns(*cuts_us) / 1000
    network_us = timed.wait_us - work_us
    rtt_us = (network_us - timed.carried_bytes / known.mb_per_s) / trips
    mb_per_s = timed.carried_bytes / max(1.0, network_us - trips * known.rtt_us)
    return FleetLink(min(RTT_US_MAX, round(rtt_us)), max(1, round(mb_per_s)))


def _is_fast(link: FleetLink) -> bool:
    return link.rtt_us <= FAST_LINK_US


def _is_disturbed(me: DeviceRecord, peer: DeviceRecord) -> bool:
    """A wait for a processor, or behind weights, is not the link's, and is priced elsewhere."""
    is_unfit = any(each.pace != FULL_PACE or each.is_loading for each in (me, peer))
    return is_unfit or shares_cpus(me, [peer])


def _works(devices: Iterable[DeviceRecord]) -> bool:
    return any(m.delivery and m.delivery.is_working for each in devices for m in each.models)


def _usual(deliveries: Sequence[LinkDelivery]) -> LinkDelivery:
    return LinkDelivery(
        _median(each.all_reduce_extra_us for each in deliveries),
        _median(each.call_extra_us for each in deliveries),
        _median(each.speed_percent for each in deliveries),
    )


def _median(figures: Iterable[int | None]) -> int | None:
    known = [each for each in figures if each is not None]
    return median_low(known) if known else None
