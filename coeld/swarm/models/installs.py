"""Decides which device downloads a model that `model.install` names. Pure.

Every device computes the same choice from the same records, so no master is needed. A device that
is at work keeps its turn. If two are, because their swarms have merged, the one that is further on
keeps it. Otherwise a device that can resume goes first, and then the lowest id.
"""

from collections.abc import Iterable, Iterator, Sequence

from coeld.wire.demand import Install, InstallState
from coeld.wire.records import DeviceRecord


def is_done(name: str, records: Sequence[DeviceRecord]) -> bool:
    """Return whether the swarm has the model, or has had it."""
    listed = any(model.name == name for record in records for model in record.installed)
    return listed or any(each.state is InstallState.DONE for each, _ in _installs(name, records))


def whose_turn(name: str, records: Iterable[DeviceRecord]) -> DeviceRecord | None:
    """Return the device that is to install the model; None while all have failed."""
    ranked = {
        (each.state is InstallState.WAITING, -each.staged_bytes, record.origin): record
        for each, record in _installs(name, records)
        if each.state in (InstallState.WAITING, InstallState.RUNNING)
    }
    return ranked[min(ranked)] if ranked else None


def pending(records: Sequence[DeviceRecord]) -> dict[str, str]:
    """Describe, by name, the models that the swarm is still to install."""
    found = {}
    for name in dict.fromkeys(each.name for record in records for each in record.installs):
        if is_done(name, records):
            continue
        if device := whose_turn(name, records):
            where = device.name or device.origin
            found[name] = f"{name} is being installed on {where}. Ask again when that is done."
        else:
            where = ", ".join(r.name or r.origin for _, r in _installs(name, records))
            found[name] = f"installing {name} has failed, and is retried. See the log of {where}."
    return found


def _installs(name: str, records: Iterable[DeviceRecord]) -> Iterator[tuple[Install, DeviceRecord]]:
    return ((each, r) for r in records for each in r.installs if each.name == name)
