"""Takes this device out of service after a relapse, and back in once it has passed a test. Pure.

The device keeps its own count (coeld.swarm.perception.relapses), because only it sees all causes.
Another member's finding of a wrong result lasts until this device gossips it about itself.
"""

from collections.abc import Sequence
from typing import Final

from coeld.swarm.events import BeginTest, Effect, Report, SaveRelapses
from coeld.swarm.perception.gossiping import Perception
from coeld.swarm.slot import Slot
from coeld.wire.copying import updated
from coeld.wire.health import GOSSIPED, Condition, HealthTable, RelapseCause, RelapseRecord

CONDITIONS: Final = Condition.WRONG, Condition.CRASHED


def judge(
    perception: Perception, health: HealthTable | None, slots: Sequence[Slot], now: float
) -> list[Effect]:
    """Count a new finding of a wrong result, and advertise the count."""
    relapses, me = perception.relapses, perception.me
    if health and me.origin in health.having(Condition.WRONG) and not relapses.record.untested:
        relapses.add(RelapseCause.WRONG, now)
    is_slow = me.pace.lasting and not me.pace.busy
    relapses.tick(now, not (is_slow or any(slot.record.failing for slot in slots)))
    if health and relapses.record.untested:
        _exclude(health, relapses.record)
    if (record := relapses.record) == me.relapses:
        return []
    perception.advertise(updated(me, relapse_record=record if record.count else None))
    effects: list[Effect] = [SaveRelapses(record)]
    if record.barred and not me.relapses.barred:
        wait = f"{relapses.exclusion_s / 60:.0f} min"
        effects.append(Report(f"this device keeps failing ({record.cause}): next test in {wait}"))
    return effects


def order_test(
    perception: Perception, health: HealthTable, slots: Sequence[Slot], now: float
) -> list[Effect]:
    """Order a test that is due, once this device has loaded the share that it would compute."""
    relapses = perception.relapses
    if not relapses.wants_test(now) or health.is_accused or not perception.me.data_port:
        return []
    if slot := next((each for each in slots if each.is_ready_for_test), None):
        relapses.is_testing = True
        return [BeginTest(slot=slot.index)]
    has_model = any((each.name or each.placement) and not each.lacks_memory for each in slots)
    if has_model or relapses.record.cause == RelapseCause.WRONG:
        return []
    return tested(perception, health, True, now)  # the new engine has started, and has no work


def tested(
    perception: Perception, health: HealthTable, passed: bool | None, now: float
) -> list[Effect]:
    """Take the outcome of a test."""
    relapses, was_untested = perception.relapses, perception.relapses.record.untested
    relapses.tested(passed, now)
    if relapses.record.untested or not was_untested:
        return []
    health.clear(health.me, *CONDITIONS)
    return [Report("this device has passed its test, and is used again")]


def _exclude(health: HealthTable, record: RelapseRecord) -> None:
    is_wrong = record.cause == RelapseCause.WRONG or health.is_accused
    condition = Condition.WRONG if is_wrong else Condition.CRASHED
    if (health.me, condition) not in health.shared():
        health.note(health.me, condition, GOSSIPED[condition])
