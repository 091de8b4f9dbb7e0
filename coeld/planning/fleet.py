"""Reads the devices of a plan from a TOML file, or from a line such as 4xraspberry-pi-5.

Profiles come with coeld, each figure with its source. A link costs half of what each end's kind
costs, and carries what the narrower end carries.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from itertools import permutations
from pathlib import Path
from typing import Annotated, Final

from msgspec import Meta, Struct, structs

from coeld.errors import ConfigError
from coeld.host.memory import default_budget_bytes
from coeld.ids import NodeId
from coeld.planning.toml_file import shipped
from coeld.settings.device import RESERVE_FACTOR, DeviceSettings
from coeld.settings.engine import EngineSettings
from coeld.settings.toml_text import Line, parse_toml, read_toml
from coeld.sizing.context import CACHE_SHARE
from coeld.sizing.facts import FULL_PACE, UNSHARED, CoreShare, ModelDemand, Pace
from coeld.sizing.sections import LAYER_PERCENT
from coeld.sizing.shares import GROUP_MAX
from coeld.swarm.deployment.fleet import CUT_US, FleetLink, both_ways
from coeld.wire.layout import PARTICIPANTS_MAX
from coeld.wire.records import CUT_US_MAX, MeasuredLink
from coeld.wire.status import DaemonStatus
from coeld.wire.status_node import MemberStatus

DEVICES_MAX: Final = PARTICIPANTS_MAX
FLEET_MAX: Final = 256
"""A plan has at most this many devices, of which DEVICES_MAX can compute."""
LINKS: Final = {
    "ethernet": FleetLink(300, 110),
    "wifi": FleetLink(4000, 30),
    "fast-ethernet": FleetLink(400, 11),
}
UNKNOWN_DISK_BYTES: Final = 1 << 50
"""A disk is assumed to hold the model."""
Gigabytes = Annotated[float, Meta(ge=0.1, le=4096)]
MbPerS = Annotated[int, Meta(ge=1, le=10_000_000)]
Microseconds = Annotated[int, Meta(ge=1, le=CUT_US_MAX)]
MeasuredMbPerS = Annotated[float, Meta(ge=1, le=10_000_000)]
"""A benchmark prints fractions, which are rounded when read."""
SHORT: Final = re.compile(r"(?i)(?:(\d{1,3})\s*[x×])?(.+)")


class Ethernet(Struct, frozen=True, forbid_unknown_fields=True):
    """Holds a round trip that was measured between devices of one kind."""

    rtt_us: Microseconds
    source: Line


@dataclass(frozen=True, slots=True)
class Machine:
    """Describes one device of a plan."""

    name: str
    profile: str
    budget_bytes: int
    """Weights may take this much."""
    kernel_mb_per_s: int
    row_mb_per_s: int
    cut_us: int
    """This is the processor's time for a call, as in `Device.cut_us`."""
    link: str
    asks: bool
    measured: bool
    """This is false if the profile's speed is an estimate."""
    node: NodeId | None = None
    """Only a running device has an id."""
    links: tuple[MeasuredLink, ...] = ()
    """These are the links that it has measured. Others are assumed to be as usual for their
    kind."""

    cores: CoreShare = UNSHARED
    """This is its share of the machine that it runs on."""
    disk_mb_per_s: int = 0
    """This is 0 if it is not known."""
    disk_measured: bool = True
    offload_bytes: int = UNKNOWN_DISK_BYTES
    """Its store may hold this much; 0 means that it does not offload experts."""
    spill_bytes: int = UNKNOWN_DISK_BYTES
    """KV copies may take this much of that disk."""
    source: str = "measured by the device"
    """This names the source of its speed."""
    cut_source: str = "measured by the device"
    share: tuple[int, float] | None = None
    """This holds N, and the tokens per second of `coeld bench --share 1/N` with the plan's
    model."""
    ethernet: Ethernet | None = None
    spare_bytes: int = 0
    cache_bytes: int = 0
    """`Resources` explains these two. They are 0 if not known."""
    available_bytes: int = 0
    """coeld can have this much of its memory; 0 means not known."""
    pace: Pace = FULL_PACE
    requests_max: int = EngineSettings().requests_max
    requests_per_stage: bool = True
    """`FleetDevice` explains these three."""
    has_gpu: bool = False

    @property
    def memory_known(self) -> bool:
        """A budget above a profile's memory implies that the device is a larger one."""
        return self.available_bytes >= max(1, self.budget_bytes)

    @property
    def usual_link(self) -> FleetLink:
        """Return the link to another device of its kind."""
        known = self.ethernet if self.link == "ethernet" else None
        return LINKS[self.link]._replace(rtt_us=known.rtt_us) if known else LINKS[self.link]

    @property
    def link_kind(self) -> str:
        return "measured" if self.links else self.link


class Profile(Struct, frozen=True, forbid_unknown_fields=True):
    """Describes a kind of device, from a file that comes with coeld."""

    title: Line
    memory_gb: Gigabytes
    available_percent: Annotated[float, Meta(ge=1, le=100)]
    kernel_mb_per_s: MbPerS
    row_mb_per_s: MbPerS
    cut_us: Microseconds
    cut_source: Line
    disk_mb_per_s: MbPerS
    """This is an estimate for the disk that such a device usually has."""
    measured: bool
    """This is false if its speed is an estimate."""
    source: Line
    ethernet: Ethernet | None = None
    has_gpu: bool = False


class Devices(Struct, frozen=True, forbid_unknown_fields=True):
    """Describes some devices of one kind. Fields that are None are taken from the profile."""

    profile: Line
    count: Annotated[int, Meta(ge=1, le=FLEET_MAX)] = 1
    name: Line | None = None
    memory_gb: Gigabytes | None = None
    budget_mb: Annotated[float, Meta(ge=1, le=10_000_000)] | None = None
    kernel_mb_per_s: MeasuredMbPerS | None = None
    row_mb_per_s: MeasuredMbPerS | None = None
    cut_us: Annotated[float, Meta(ge=1, le=CUT_US_MAX)] | None = None
    disk_mb_per_s: MeasuredMbPerS | None = None
    disk_free_gb: Annotated[float, Meta(ge=0, le=1e6)] | None = None
    """So much is free once the model is installed."""
    share: Annotated[int, Meta(ge=1, le=GROUP_MAX)] | None = None
    share_tokens_per_s: Annotated[float, Meta(ge=0.001, le=1e6)] | None = None
    """`coeld bench --share 1/N` prints this, with N = `share`. It replaces `kernel_mb_per_s`."""
    offload: bool = True
    link: Line = "ethernet"
    asks: bool = True


class FleetFile(Struct, frozen=True, forbid_unknown_fields=True):
    """Holds the contents of a fleet file."""

    device: Annotated[tuple[Devices, ...], Meta(max_length=FLEET_MAX)] = ()


def profiles() -> dict[str, Profile]:
    return {name: parse_toml(text, Profile, name) for name, text in shipped("profiles").items()}


def read_fleet(text: str) -> tuple[Machine, ...]:
    """Read a file's path, or a line such as "4xraspberry-pi-5,n100". Raises ConfigError."""
    path = Path(text)
    if path.suffix.lower() == ".toml":
        return parse_fleet(read_toml(path), str(path))
    rows = []
    for part in text.split(","):
        found = SHORT.fullmatch(part.strip())
        profile = _profile_name(found[2], profiles()) if found else ""
        if found is None or not profile:
            raise ConfigError(
                f"{part!r} names no devices. Write a file ending in .toml, or COUNTxPROFILE with "
                f"the profiles {', '.join(profiles())}."
            )
        rows.append(f'[[device]]\nprofile = "{profile}"\ncount = {int(found[1] or 1)}')
    return parse_fleet("\n".join(rows), text)


def parse_fleet(text: str, source: str) -> tuple[Machine, ...]:
    """Return the devices of a fleet file. Raises ConfigError."""
    known = profiles()
    machines: list[Machine] = []
    for some in parse_toml(text, FleetFile, source, _check).device:
        profile = _profile_name(some.profile, known)
        exact = structs.replace(some, profile=profile, link=link_name(some.link))
        machine = _machine(exact, known[profile])
        if some.count == 1:
            machines.append(machine)
        else:
            machines += [
                replace(machine, name=f"{machine.name}-{i + 1}") for i in range(some.count)
            ]
    if not 1 <= len(machines) <= FLEET_MAX:
        raise ConfigError(f"{source} names {len(machines)} devices, expected 1 to {FLEET_MAX}.")
    if not any(machine.asks for machine in machines):
        raise ConfigError(f"{source}: no device asks. Leave `asks` out, or set it to true for one.")
    return tuple(machines)


def _profile_name(text: str, known: Mapping[str, Profile]) -> str:
    """Returns the profile whose name or title is `text`, such as "Raspberry Pi 5", or "". Of a
    board's variants, that is the one with the plain name."""
    for name, profile in sorted(known.items()):
        if _letters(text) in map(_letters, (name, profile.title, profile.title.split(",")[0])):
            return name
    return ""


def link_name(text: str) -> str:
    """Returns the kind of link that `text` names, such as "Wi-Fi", or ""."""
    return next((name for name in LINKS if _letters(name) == _letters(text)), "")


def _letters(text: str) -> str:
    return re.sub(r"[\W_]", "", text.lower())


def _check(fleet: FleetFile) -> None:
    known = profiles()
    for index, some in enumerate(fleet.device):
        for key, allowed, found in (
            ("profile", known, _profile_name(some.profile, known)),
            ("link", LINKS, link_name(some.link)),
        ):
            if not found:
                value, names = getattr(some, key), ", ".join(allowed)
                raise ConfigError(f"device[{index}].{key} = {value!r}: must be one of {names}.")
        for key, other in permutations(("share", "share_tokens_per_s")):
            if getattr(some, key) and not getattr(some, other):
                raise ConfigError(f"device[{index}].{key} needs {other} with it.")


def _machine(some: Devices, profile: Profile) -> Machine:
    memory_bytes = (some.memory_gb or profile.memory_gb) * 2**30
    available = memory_bytes * profile.available_percent / 100
    return Machine(
        name=some.name or some.profile,
        profile=some.profile,
        budget_bytes=int(some.budget_mb * 1e6)
        if some.budget_mb
        else default_budget_bytes(available),
        kernel_mb_per_s=round(some.kernel_mb_per_s or profile.kernel_mb_per_s),
        row_mb_per_s=round(some.row_mb_per_s or profile.row_mb_per_s),
        cut_us=round(some.cut_us or profile.cut_us),
        link=some.link,
        asks=some.asks,
        measured=profile.measured or None not in (some.kernel_mb_per_s, some.row_mb_per_s),
        disk_mb_per_s=round(some.disk_mb_per_s or profile.disk_mb_per_s),
        disk_measured=some.disk_mb_per_s is not None,
        offload_bytes=UNKNOWN_DISK_BYTES if some.offload else 0,
        spill_bytes=UNKNOWN_DISK_BYTES
        if some.disk_free_gb is None
        else _spill_bytes(round(some.disk_free_gb * 1e9)),
        source="the fleet file" if some.kernel_mb_per_s else profile.source,
        cut_source="the fleet file" if some.cut_us else profile.cut_source,
        ethernet=profile.ethernet,
        has_gpu=profile.has_gpu,
        cache_bytes=int(memory_bytes * CACHE_SHARE),
        available_bytes=int(available),
        share=(some.share or 1, some.share_tokens_per_s) if some.share_tokens_per_s else None,
    )


def swarm_machines(status: DaemonStatus, needs_engine: bool = True) -> tuple[Machine, ...]:
    """Return the devices of a running swarm whose engine serves or, without `needs_engine`, has
    measured its speed. Raises ConfigError."""
    alive = (m for m in status.node.members if m.status == "alive")
    members = [m for m in alive if (m.engine if needs_engine else m.kernel_mb_per_s)]
    if not 1 <= len(members) <= FLEET_MAX:
        raise ConfigError(
            f"the running swarm has {len(members)} devices with an engine, expected 1 to "
            f"{FLEET_MAX}. See `coeld status`."
        )
    return tuple(_running_machine(each, status.storage.reserve_bytes) for each in members)


def _running_machine(member: MemberStatus, reserve_bytes: int) -> Machine:
    """Members do not publish device.disk_free_mb, so all are assumed to have this device's."""
    disk_mb_per_s = member.disk_mb_per_s
    return Machine(
        name=member.name or member.node,
        profile=f"device like {member.name}",
        has_gpu=bool(member.gpu_name),
        budget_bytes=member.memory_budget_bytes,
        kernel_mb_per_s=max(1, member.kernel_mb_per_s),
        row_mb_per_s=member.row_mb_per_s or 8 * max(1, member.kernel_mb_per_s),
        cut_us=member.cut_us or CUT_US,
        link="ethernet",
        asks=True,
        measured=True,
        node=member.node,
        links=member.links,
        spare_bytes=member.spare_bytes,
        cache_bytes=member.cache_bytes,
        cores=member.cores,
        pace=Pace(member.speed_percent, member.busy),
        requests_max=member.requests_max,
        requests_per_stage=member.requests_per_stage,
        disk_mb_per_s=disk_mb_per_s,
        offload_bytes=member.offload_bytes if disk_mb_per_s else member.disk_free_bytes,
        spill_bytes=_spill_bytes(member.disk_free_bytes, reserve_bytes),
    )


def _spill_bytes(free_bytes: int, reserve_bytes: int = DeviceSettings().disk_reserve_bytes) -> int:
    return max(0, free_bytes - int(RESERVE_FACTOR * reserve_bytes))


def as_benched(machine: Machine, demand: ModelDemand) -> Machine:
    """Set the speed that the machine's measured share of this model shows, if it has one."""
    if machine.share is None:
        return machine
    count, tokens_per_s = machine.share
    layer_bytes = demand.attention_bytes + demand.used * demand.expert_bytes
    read_mb = (demand.trunk_bytes + (demand.layers * layer_bytes + demand.head_bytes) / count) / 1e6
    fixed_s = demand.layers * machine.cut_us * LAYER_PERCENT / 100 / 1e6
    speed = max(1, round(read_mb / max(1 / tokens_per_s - fixed_s, 0.5 / tokens_per_s)))
    source = f"coeld bench --share 1/{count}: {read_mb:,.0f} MB at {tokens_per_s:g} tok/s"
    rows = max(speed, machine.row_mb_per_s)
    return replace(machine, kernel_mb_per_s=speed, row_mb_per_s=rows, measured=True, source=source)


def link_between(a: Machine, b: Machine) -> FleetLink:
    """Return the measured link, or else one with the mean round trip and the lower bandwidth."""
    out, back = ({link.node: link for link in machine.links} for machine in (a, b))
    known = both_ways(out.get(b.node), back.get(a.node)) if a.node and b.node else None
    if known is not None:
        return known
    one, two = a.usual_link, b.usual_link
    return FleetLink((one.rtt_us + two.rtt_us) // 2, min(one.mb_per_s, two.mb_per_s))
