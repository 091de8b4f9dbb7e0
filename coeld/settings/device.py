"""Defines [device] and [memory]: this device's name and paths, and the resources it offers."""

from typing import Annotated, Final

from msgspec import Meta, Struct, structs

from coeld.settings.kinds import Hours, Megabytes, Text
from coeld.wire.device_names import plain_name

RESERVE_FACTOR: Final = 1.1
"""KV caches stop short of the disk's reserve, so that a growing log does not use it at once."""


class DeviceSettings(Struct, frozen=True):
    """This device's name, paths and limits."""

    name: Text = ""
    """The name shown for this device. "" = the host name."""
    state_dir: Text = ""
    """Directory for this daemon's identity and lock; each daemon needs its own. "" =
    $STATE_DIRECTORY under systemd, else $XDG_STATE_HOME/coeld (~/.local/state/coeld)."""
    store_dir: Text = ""
    """Directory for models; several daemons of one machine may share it. "" = $COELD_STORE, else
    $STATE_DIRECTORY/store under systemd, else ~/.local/share/coeld/store. For the service, run
    `sudo coeld service install` after changing it."""
    disk_free_mb: Megabytes = 2000
    """Megabytes (10^6 bytes) that imports, downloads and KV caches on disk leave free, for keys,
    logs and other programs. With less free, the verdict is `degraded`. While twice as much is
    free, this device also stores weights that it does not serve, as a copy in case other devices
    fail."""
    battery_percent: Annotated[int, Meta(ge=0, le=100)] = 30
    """On a battery with less charge than this, the device takes only parts that no other can hold.
    Higher spares the battery more. 0 = never spare it."""
    hours: Hours = ""
    """Local hours in which this device works for others, such as "22:00-07:00". At other times it
    takes only parts that no other can hold. "" = always."""
    disk_mb: Megabytes = 0
    """Megabytes (10^6 bytes) that the store may use. Above that, copies of weights that other
    devices serve are deleted, but never weights that this device needs or that no other serves. 0 =
    only disk_free_mb applies, and such copies are deleted only to store an alias's fallback."""

    def __post_init__(self) -> None:
        structs.force_setattr(self, "name", plain_name(self.name))

    @property
    def disk_reserve_bytes(self) -> int:
        return self.disk_free_mb * 1_000_000


class MemorySettings(Struct, frozen=True):
    """How much memory this device offers, and what happens when it is too little."""

    budget_mb: Annotated[int, Meta(ge=0, le=10_000_000)] = 0
    """Megabytes (10^6 bytes) of weights that this device may hold, trunk and experts together; less
    while less memory is available. 0 = the memory that coeld has or could get (within the cgroup's
    limit), minus a reserve for KV caches, buffers and other programs: 1000, or a quarter on small
    devices."""
    offload: bool = True
    """While the swarm lacks memory for the model, this device keeps its most used experts in memory
    and reads the others from the store when they are chosen: answers are the same, but slower.
    false = serve only what fits in memory."""
    narrow: bool = False
    """true = while the swarm lacks memory for all 8-bit experts, and its disks are too slow to
    offload them, it requantizes as many layers as it must to 4 bits: answers get worse, and their
    usage and `coeld status` say how many experts are affected. That needs true on every device with
    the model. false = offload however slow that is, or else refuse."""
