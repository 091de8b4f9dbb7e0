"""Takes this device out of service after a relapse, and back in once it has passed a test. Pure.

The device keeps its own count (coeld.swarm.health.relapses), because only it sees all causes.
Another member's finding of a wrong result lasts until this device gossips it about itself.

Standbys cover a short bar, and a new layout a long one. If the model would be much slower that
way, the device is tested at once; after a wrong result, only if the model could not run at all.
"""

import math
from collections.abc import Sequence
from typing import Final

from coeld.swarm.deployment.spare import slowdown_on_standbys, slowdown_when_replanned
from coeld.swarm.events import Effect, Report, SaveRelapses
from coeld.swarm.health.relapses import Relapses
from coeld.swarm.perception.gossiping import Perception
from coeld.swarm.slot import Slot
from coeld.wire.copying import updated
from coeld.wire.health import (
    BACKOFF_STEPS,
    GOSSIPED,
    NO_RELAPSES,
    Condition,
    HealthTable,
    RelapseCause,
    RelapseRecord,
)
from coeld.wire.ipc.node import RunSelfTest

SLOWDOWN_MAX: Final = 2.0


class Probation:
    def __init__(self, perception: Perception, relapses: Relapses, slots: Sequence[Slot]) -> None:
        self._perception, self._relapses, self._slots = perception, relapses, slots
        self._weighed_for: object = None

    def judge(self, health: HealthTable | None, others: RelapseRecord, now: float) -> list[Effect]:
        """Count a new finding of a wrong result, and advertise the count. `others` holds the fields
        that the other rules decide."""
        relapses, me = self._relapses, self._perception.me
        if health and me.origin in health.having(Condition.WRONG) and not relapses.record.is_wrong:
            relapses.add(RelapseCause.WRONG, now)
        relapses.tick(now)
        record = relapses.record
        condition = Condition.WRONG if record.is_wrong else Condition.CRASHED
        if health and record.untested and (me.origin, condition) not in health.shared():
            health.note(me.origin, condition, GOSSIPED[condition])
        is_waiting = relapses.is_barred(now) and not relapses.is_wanted
        unplaced = is_waiting and self._leaves_layouts()
        record = updated(
            others,
            count=record.count,
            cause=record.cause,
            untested=record.untested,
            unplaced=unplaced,
        )
        if record == me.relapses:
            return []
        shown = None if record == NO_RELAPSES else record
        self._perception.advertise(updated(me, relapse_record=shown))
        effects: list[Effect] = [SaveRelapses(relapses.record, relapses.counted_at)]
        if is_waiting and (record.count > me.relapses.count or not me.relapses.untested):
            wait = f"next test within {relapses.bar_s / 60:.0f} min"
            effects.append(Report(f"this device keeps failing ({record.cause}): {wait}"))
        return effects

    def _leaves_layouts(self) -> bool:
        """Return whether this barred device gives up its shares. If it is needed, want its test."""
        record, me = self._relapses.record, self._perception.me
        layouts = [s.placement.switchover.layout if s.placement else None for s in self._slots]
        inputs = self._perception.market, layouts, self._relapses.failed_at
        if inputs == self._weighed_for:
            return me.relapses.unplaced
        self._weighed_for, limit = inputs, math.inf if record.is_wrong else SLOWDOWN_MAX
        leaves = me.relapses.unplaced or record.count >= BACKOFF_STEPS
        for slot, layout in zip(self._slots, layouts, strict=True):
            if not (swarm := slot.swarm):
                continue
            without = {me.origin, *(swarm.wrong if record.is_wrong else swarm.untested)}
            if record.is_wrong and without.issuperset(swarm.records):
                continue  # no device could check its test
            if not leaves and layout and slowdown_on_standbys(swarm, layout, without) >= limit:
                leaves = record.is_wrong
                if not leaves:
                    self._relapses.request_test()
            if leaves and slowdown_when_replanned(swarm, without) >= limit:
                self._relapses.request_test()
        return leaves and not self._relapses.is_wanted

    def order_test(self, health: HealthTable, now: float) -> list[Effect]:
        """Order a test that is due, once this device has loaded the share that it would compute."""
        relapses, slots = self._relapses, self._slots
        if not relapses.wants_test(now) or health.is_accused or not self._perception.me.data_port:
            return []
        if ready := [each for each in slots if each.is_ready_for_test]:
            relapses.begin_test()
            return [RunSelfTest(slot=min(ready, key=lambda each: each.computes_nan).index)]
        has_model = any((each.name or each.placement) and not each.lacks_memory for each in slots)
        if has_model or relapses.record.is_wrong:
            return []
        return self.tested(health, True, now)  # the new engine has started, and has no work

    def tested(self, health: HealthTable, passed: bool | None, now: float) -> list[Effect]:
        """A NaN or a disagreement in a test may be the fault of the model or of another rank. So it
        counts only against a device that others have found wrong, and can still check."""
        if passed is False:
            is_wrong = health.me in health.having(Condition.WRONG)
            passed = not (is_wrong and self._perception.present()[1:])
        self._relapses.tested(passed, now)
        if not passed:
            return []
        health.clear(health.me, Condition.WRONG, Condition.CRASHED)
        return [Report("this device has passed its test, and is used again")]
