"""Lists the events that open a placement round. Noise in measurements is none of them. Pure.

| event | the round is due |
|---|---|
| there is no layout, a device joins or resumes, or its links are first measured | at once |
| a device is gone, keeps failing or has less memory, and the layout cannot run | at once |
| that happens while standby blocks or offloading cover it, or a device is paused | after GRACE_S |
| an idle device has lost several others, and the layout cannot run | after DEBOUNCE_S |
| an idle device has lost most others, and is probably cut off itself | after GRACE_S |
| measurements or the workload promise enough of a gain (`drift`) | after DRIFT_S |
| they do, and the layout offloads, requantizes or has a group over slow links | after GRACE_S |
| a device that was planned as slow has its full speed again | after DRIFT_S |
| any of that happens while this device is paused and reaches no other | at its next request |
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from coeld.ids import NodeId
from coeld.swarm.deployment.fleet import standing_of
from coeld.swarm.snapshot import Swarm
from coeld.wire.layout import Layout, Standing
from coeld.wire.offer import Offer

GRACE_S: Final = 30.0
"""Standby blocks replace a device for this long before the model is placed anew. Most restarts take
less, and then no weights move."""
DEBOUNCE_S: Final = 3.0
"""A device that is cut off loses its peers one by one within this time, and later finds them again
in the same way. A layout for the few that it sees meanwhile would move weights for nothing."""
DRIFT_S: Final = 300.0
DRIFT_GAIN_PERCENT: Final = 20
"""New measurements must promise this gain for DRIFT_S without a break."""


class Trigger(NamedTuple):
    template: str
    """This text goes to the log, with the device's name in place of "{}"."""
    device: NodeId | None = None

    def describe(self, swarm: Swarm) -> str:
        return self.template.format(swarm.name(self.device)) if self.device else self.template


START: Final = Trigger("start")
DRIFT: Final = Trigger("speeds, links, memory or the workload changed")
NO_STANDBY: Final = Trigger("the standbys do not suffice")


def triggers(swarm: Swarm, layout: Layout | None, offers: Sequence[Offer]) -> dict[Trigger, float]:
    """Return the triggers that hold now, and for how many seconds each must hold. `offers` are the
    records of the devices that would take part."""
    if swarm.dormant:
        return {}
    if layout is None:
        return {START: 0.0}
    before = {each.device: each.standing for each in layout.participants}
    return dict(
        [*_arrivals(offers, before), *_losses(swarm, layout, before), *_recoveries(layout, offers)]
    )


def _recoveries(layout: Layout, offers: Sequence[Offer]) -> Iterator[tuple[Trigger, float]]:
    slowed = {each.device for each in layout.participants if each.pace_percent < 100}
    for record in offers:
        if record.origin in slowed and record.device.pace.percent == 100:
            yield Trigger("{} has its full speed again", record.origin), DRIFT_S


def _arrivals(
    offers: Sequence[Offer], before: Mapping[NodeId, Standing]
) -> Iterator[tuple[Trigger, float]]:
    for record in offers:
        then = before.get(record.origin)
        now = standing_of(record)
        if then is None:
            yield Trigger("{} joined", record.origin), 0.0
        elif then is Standing.LAST_RESORT and now is not then:
            yield Trigger("{} is available again", record.origin), 0.0
        elif then is Standing.UNMEASURED and now is Standing.READY:
            yield Trigger("the links of {} were measured", record.origin), 0.0


def _losses(
    swarm: Swarm, layout: Layout, before: Mapping[NodeId, Standing]
) -> Iterator[tuple[Trigger, float]]:
    """A device that has lost most others is probably cut off itself, or was suspended. Unless it is
    asked it keeps its share, with which it is of use as soon as it is back."""
    gone = len(swarm.gone(layout))
    cut_off = swarm.idle and 2 * gone > len(layout.devices)
    waits = cut_off or (swarm.idle and gone > 1)
    if waits and not cut_off and not swarm.can_run(layout):
        yield NO_STANDBY, DEBOUNCE_S

    def delay_s(*without: NodeId) -> float:
        return GRACE_S if waits or swarm.can_run(layout, {*without, *swarm.untested}) else 0.0

    for node in sorted(layout.devices):
        record = swarm.records.get(node)
        if record is None:
            yield Trigger("{} is gone", node), delay_s()
        elif before[node] is not Standing.LAST_RESORT and record.model.failing:
            yield Trigger("{} cannot load its weights", node), delay_s(node)
        elif before[node] is not Standing.LAST_RESORT and record.device.relapses.unplaced:
            yield Trigger("{} keeps failing", node), delay_s(node)
        elif before[node] is not Standing.LAST_RESORT and record.device.sparing:
            yield Trigger("{} is paused", node), GRACE_S
    for node in swarm.overfull(layout, offloading=layout.offloading):
        offloading_covers_it = not swarm.overfull(layout)
        yield (
            Trigger("{} has less memory for this model", node),
            GRACE_S if offloading_covers_it else 0.0,
        )
