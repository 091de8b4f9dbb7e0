"""Lists the models that are being installed, for `installs` in /status."""

from collections.abc import Mapping, Sequence

from coeld.agent.catalogue.installer import Installation
from coeld.swarm.models.installs import pending, whose_turn
from coeld.wire.records import DeviceRecord
from coeld.wire.status import InstallStatus


def installs(
    present: Sequence[DeviceRecord], own: Installation | None, importing: Mapping[str, float | None]
) -> list[InstallStatus]:
    """`present` begins with this device, `own` is its latest installation, and `importing` has the
    imports that run in its store, such as that of `coeld model add`."""
    found = {name: _entry(name, whose_turn(name, present), None) for name in pending(present)}
    if own and not own.ended.is_set():
        found[own.name] = _entry(own.name, present[0], None)
    found |= {name: _entry(name, present[0], progress) for name, progress in importing.items()}
    return [*found.values()]


def _entry(name: str, device: DeviceRecord | None, progress: float | None) -> InstallStatus:
    where = (device.name or device.origin) if device else None
    return InstallStatus(name, where, progress)
