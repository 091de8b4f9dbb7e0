"""Finds what is wrong with a device in its `/status`, and what to do about it. Pure."""

import math
from collections.abc import Iterable, Iterator
from typing import Final

from msgspec import structs

from coeld import __version__
from coeld.diagnosis.absence import OWN_NETWORK, is_cut_off
from coeld.diagnosis.advice import ONE_WAY, has_other_key, is_refused, remedy, tried
from coeld.diagnosis.device_faults import device_faults
from coeld.diagnosis.devices import incompatible
from coeld.diagnosis.releases import UPDATE_HERE, mixed_releases
from coeld.diagnosis.verdict import UNLOADED
from coeld.settings.network import joined_address
from coeld.units import size_text
from coeld.wire.ipc.gpu import FAILED_STATES, GpuStatus
from coeld.wire.status import Check, DaemonStatus, EngineStatus, Verdict
from coeld.wire.status_host import (
    REMEDIES,
    TOO_HOT,
    HeatStatus,
    SensorsStatus,
    Throttling,
    throttle_causes,
)
from coeld.wire.status_network import OtherSwarm, PathStatus

PRESSED_PERCENT: Final = 10
"""From here on the budget shrinks as well (coeld.swarm.perception.thresholds)."""
DISK_FREE_MIN: Final = 200_000_000
"""Less is reported, since logs and state files need some, and a full disk stops updates."""
RESTART: Final = "Restart the daemon: it runs another version of coeld than this command."
WAIT: Final = "Nothing is wrong: check again soon."


def checks(status: DaemonStatus) -> Iterator[Check]:
    """Yield all checks, in the order in which things depend on each other."""
    verdict = shown_verdict(status)
    yield from _engine(status.engine)
    yield from machine(status.sensors, status.engine.gpu)
    yield from _budget(status)
    if edit := status.storage.rejected_edit:
        yield rejected_edit_check(edit)
    yield from pause(status)
    yield from network(status)
    yield from shared_name(status)
    yield from versions(status)
    for fault, devices in device_faults(status):
        for device in devices:
            name = device.name or device.node
            if name not in verdict.summary:
                yield Check("fault", fault.template.format(name)[:-1], fault.advice)
    for problem in status.node.troubles:
        yield Check("placement", "has a problem", problem)
    yield Check("swarm", verdict.headline, WAIT if verdict.state == "starting" else verdict.remedy)


def rejected_edit_check(advice: str) -> Check:
    return Check("aliases", "have an edit that is not applied", advice)


def shown_verdict(status: DaemonStatus) -> Verdict:
    """Return the daemon's verdict, without its advice to install what is installed already."""
    advice = status.verdict.advice.replace(UPDATE_HERE, _update_here(status))
    return structs.replace(status.verdict, advice=advice)


def _update_here(status: DaemonStatus) -> str:
    return UPDATE_HERE if status.versions.coeld == __version__ else RESTART


def versions(status: DaemonStatus) -> Iterator[Check]:
    """List the releases of coeld, if the running devices have more than one. Compatible releases
    get no advice, because nothing is wrong."""
    if mixed := mixed_releases(status):
        yield Check("versions", f"differ: {mixed}. They work together; upgrade when convenient")
    older = {one.node for one in status.bus.older}
    for one in incompatible(status):
        age = "an older" if one.node in older else "a newer"
        theirs = one.coeld_version or f"{age} one"
        if one.protocol and not one.coeld_version:
            theirs += f" (protocol {one.protocol})"
        yield Check(
            "versions",
            f"are incompatible: this device has {status.versions.coeld}, "
            f"{one.name or one.node} at {one.host} has {theirs}",
            "Update coeld there." if one.node in older else _update_here(status),
        )


def shared_name(status: DaemonStatus) -> Iterator[Check]:
    shared = status.shared_name
    if shared and shared.taken_by and incompatible(status):  # that may be one of them
        yield Check("address", f"{shared.name} leads to {shared.taken_by}")
    elif shared and shared.taken_by:
        advice = "Give this swarm a name of its own: set api.mdns_name on all its devices."
        yield Check("address", f"{shared.name} is taken by {shared.taken_by}", advice)
    elif shared and shared.holder:
        url = f"http://{shared.name}:{shared.port}"
        yield Check("address", f"{url} leads to {shared.holder}")


def _engine(engine: EngineStatus) -> Iterator[Check]:
    """The verdict explains an engine that has no model, or cannot load it."""
    if engine.trouble == UNLOADED:
        yield Check("engine", UNLOADED)
    elif not engine.trouble:
        yield Check("engine", f"has loaded {engine.model}")
    if warning := engine.kernels.warning:
        yield Check("kernels", "slower ones are used", warning)


def machine(sensors: SensorsStatus, gpu: GpuStatus | None = None) -> Iterator[Check]:
    """Check memory, heat, battery, disk and GPU, where this machine has them. `gpu` is the engine's
    status."""
    memory, battery, disk = sensors.memory, sensors.battery, sensors.disk
    found = f"{memory.available_bytes / 1e6:,.0f} of {memory.total_bytes / 1e6:,.0f} MB free"
    advice = ""
    if memory.pressure_percent >= PRESSED_PERCENT:
        found += f", programs wait for memory {memory.pressure_percent} % of the time"
        advice = "Memory is short: stop other programs, or choose a smaller model."
    if not memory.pressure_known:
        found += ", pressure unknown (needs a kernel with PSI, booted with psi=1)"
    yield Check("memory", found, advice)
    yield from _heat(sensors.heat)
    if battery:
        low = "Plug this device in. Until then it takes only what no other device can hold."
        how = ", low" if battery.spared else "" if battery.discharging else ", plugged in"
        yield Check("battery", f"{battery.percent} %{how}", low if battery.spared else "")
    speed = f", reads {disk.read_mb_per_s:,} MB/s" if disk.read_mb_per_s else ""
    full = disk.free_bytes < DISK_FREE_MIN
    advice = "The store's disk is nearly full: no weights can be fetched." if full else ""
    if disk.blocked:
        advice = "The service cannot write to its store or fetch weights. Run: "
        advice += "sudo coeld service install"
    yield Check("disk", f"{size_text(disk.free_bytes)} free{speed}", advice)
    yield from _gpu([each.name for each in sensors.gpus], gpu or GpuStatus())


def _budget(status: DaemonStatus) -> Iterator[Check]:
    """Name a configured budget, which explains a lack of memory on a machine that has plenty."""
    if not status.agent.budget_is_measured:
        limit = f"{status.node.this_device.memory_budget_bytes / 1e6:,.0f} MB"
        yield Check("budget", f"coeld may use {limit} of memory (memory.budget_mb in agent.toml)")


def _gpu(names: list[str], gpu: GpuStatus) -> Iterator[Check]:
    if names or gpu.state != "off":
        found = ": ".join(filter(None, (", ".join(names), gpu.describe())))
        advice = 'The CPU computes instead. See docs/gpu.md, or write `gpu = "off"` under [engine].'
        yield Check("gpu", found, advice if gpu.state in FAILED_STATES else "")


def _heat(heat: HeatStatus) -> Iterator[Check]:
    parts = []
    if heat.celsius is not None:
        parts.append(f"{heat.celsius} °C")
    if heat.limit_celsius:
        parts.append(f"slows down at {heat.limit_celsius} °C")
    if heat.clock_mhz and heat.clock_full_mhz:
        parts.append(f"clock {heat.clock_mhz:,} of {heat.clock_full_mhz:,} MHz")
    parts += heat.complaints
    if heat.eased:
        parts.append("takes less work")
    now = throttle_causes(heat.complaints)
    if parts:
        yield Check("heat", ", ".join(parts), " ".join(REMEDIES[cause] for cause in now))
    for past in heat.throttled:
        if past.cause not in now:
            advice = f"{REMEDIES.get(past.cause, '')} Restarting coeld clears this report.".lstrip()
            yield Check("throttled", _past_throttling(past, heat.peak_celsius), advice)


def _past_throttling(past: Throttling, peak_celsius: int | None) -> str:
    times = "once" if past.episodes == 1 else f"{past.episodes} times"
    minutes = math.ceil(past.last_s_ago / 60)
    ago = f"{max(1, minutes)} min" if minutes < 120 else f"{minutes // 60} h"
    peak = f", up to {peak_celsius} °C" if past.cause == TOO_HOT and peak_celsius else ""
    return f"{times} since coeld started ({past.cause}{peak}), last {ago} ago"


def pause(status: DaemonStatus) -> Iterator[Check]:
    """Report a pause. It is wanted, so there is no advice."""
    if (state := status.pause).paused:
        limit = f"for {math.ceil(state.left_s / 60)} min, or " if state.left_s else ""
        yield Check("paused", f"{limit}until `coeld resume`")


def is_alone(status: DaemonStatus) -> bool:
    return sum(member.status == "alive" for member in status.node.members) <= 1


def network(status: DaemonStatus) -> Iterator[Check]:
    """Check addresses, paths and brokers, and name other swarms that a lone device might be meant
    for."""
    bus, alone, reach = status.bus, is_alone(status), status.network
    for host, setting in reach.absent.items():
        advice = (
            f"It is used as soon as an adapter has it: start that network, or correct {setting}."
        )
        yield Check("address", f"{host} is not an address of this device now", advice)
    members = {each.node for each in reach.members}
    # If a member has another key, the verdict says what to do.
    paths = (p for p in reach.paths if not (has_other_key(p) and p.node in members))
    yield from _paths(paths, status)
    covered = {each.address for path in reach.paths for each in path.tried}
    for link in bus.links:
        what = "broker" if link.external else "neighbour"
        if joined_address(link.host.partition("%")[0], link.port) in covered:
            continue
        if link.trouble and (alone or link.external):
            yield Check(what, f"{link.host}:{link.port} cannot be used", link.trouble)
    is_locked_out = reach.excluded_by or any(map(has_other_key, reach.paths))
    if alone and not is_locked_out:
        yield from _other_swarms(bus.apart, reach.encrypted)
        if advice := reach.advice if not reach.token_trouble else "":
            yield Check("network", advice)


def _other_swarms(apart: Iterable[OtherSwarm], has_key: bool) -> Iterator[Check]:
    how = (
        "To add it to this one, unless you have removed it: `coeld invite` here, "
        "then `coeld leave` and `coeld join CODE` there"
        if has_key
        else "To work with it: `coeld invite` there and `coeld join CODE` here; without keys, the "
        "same swarm.name"
    )
    for one in apart:
        yield Check("neighbour", f"{one.host} is in another swarm, {one.swarm!r}. {how}")


def _paths(paths: Iterable[PathStatus], status: DaemonStatus) -> Iterator[Check]:
    """Name the devices that this one cannot reach, and those that cannot reach it."""
    stopped = [member.node for member in status.node.members if member.status == "left"]
    cut_off = is_cut_off(status)
    for path in paths:
        name = path.name or path.node
        if path.address is None and path.node not in stopped:
            advice = OWN_NETWORK if cut_off and not is_refused(path) else remedy(path)
            yield Check("device", f"{name} cannot be reached ({tried(path)})", advice)
        elif path.address and path.reaches_us is False:
            yield Check("device", f"{name} answers, but cannot reach this device", ONE_WAY)
