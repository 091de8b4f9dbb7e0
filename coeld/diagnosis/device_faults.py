"""Words what is wrong with a device that hangs or has relapsed, and what its owner can do."""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from coeld.wire.health import FAULTS, Condition, RelapseCause
from coeld.wire.status import DaemonStatus
from coeld.wire.status_node import MemberStatus


class DeviceFault(NamedTuple):
    template: str
    """This sentence has "{}" in place of the devices' names."""
    advice: str


RETEST: Final = "Then restart coeld there, so that it is tested at once."
WRONG_ADVICE: Final = (
    "Run `coeld doctor --fix` there, and check the power supply, cooling and overclocking."
)
ONCE: Final = {
    Condition.WRONG: DeviceFault("Wrong results were computed on {}.", WRONG_ADVICE),
    Condition.HUNG: DeviceFault(
        "The engine of {} makes no progress.",
        "It may be waiting for its card. If this lasts for a minute, coeld restarts it.",
    ),
    Condition.CRASHED: DeviceFault(
        "The engine of {} has failed, and is being restarted and tested.",
        "The log there says why it failed.",
    ),
}
REPEATED: Final = {
    RelapseCause.WRONG: DeviceFault(
        "Wrong results keep being computed on {}.", f"{WRONG_ADVICE} {RETEST}"
    ),
    RelapseCause.DIED: DeviceFault(
        "The engine of {} keeps dying.",
        "If `dmesg` there shows that memory ran out, end other programs or choose a smaller "
        f"model. Otherwise check the power supply. {RETEST}",
    ),
    RelapseCause.HUNG: DeviceFault(
        "The engine of {} keeps hanging.",
        f"If `dmesg` there shows errors of the card or disk, replace it. {RETEST}",
    ),
}
SLOWING: Final = DeviceFault(
    "The processor of {} keeps slowing down.",
    "Check the cooling and the power supply there. Then restart coeld there, so that it is used "
    "fully at once.",
)


def device_faults(status: DaemonStatus) -> Iterator[tuple[DeviceFault, Sequence[MemberStatus]]]:
    """Yield each kind of fault with the running devices that have it, the repeated ones first."""
    faults = {one.node: _fault(one, status) for one in status.node.members if one.is_present}
    for fault in *REPEATED.values(), *ONCE.values(), SLOWING:
        if devices := [one for one in status.node.members if faults.get(one.node) == fault]:
            yield fault, devices


def is_failing(device: MemberStatus, status: DaemonStatus) -> bool:
    """Return whether a fault of its engine keeps the device from working."""
    has_fault = any(row.node == device.node and row.condition in FAULTS for row in status.health)
    return has_fault or device.keeps_dying or _has_relapsed(device)


def _has_relapsed(device: MemberStatus) -> bool:
    return device.relapses > 1 and device.untested


def _fault(device: MemberStatus, status: DaemonStatus) -> DeviceFault | None:
    if _has_relapsed(device):
        return next((f for cause, f in REPEATED.items() if cause == device.relapse_cause), None)
    if device.keeps_dying:  # it passes its short test, and dies under real prompts
        return REPEATED[RelapseCause.DIED]
    conditions = {row.condition for row in status.health if row.node == device.node}
    faults = (fault for condition, fault in ONCE.items() if condition in conditions)
    return next(faults, SLOWING if device.keeps_slowing else None)
