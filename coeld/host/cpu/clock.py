"""Reads the processor's temperature, and how far its clock is throttled.

The kernel's cooling and a governor's limits appear as cpufreq's `scaling_max_freq`, per policy.
An x86 processor that slows itself down adds up that time in `thermal_throttle`. It does not tell
its clock, so real passes show the effect. A Raspberry Pi's firmware throttles without telling
cpufreq, so its effect is estimated from the temperature and from the under-voltage alarm of the
sensor `rpi_volt`. The firmware's `get_throttled` is not read, because the kernel then logs a
backtrace. Sources: kernel.org, admin-guide/pm/cpufreq.rst, driver-api/thermal/sysfs-api.rst and
hwmon/raspberrypi-hwmon.rst; raspberrypi.com, frequency management and thermal control.
"""

import re
import time
from dataclasses import dataclass
from os.path import basename
from pathlib import Path
from typing import Final

from coeld.host.cpu.topology import CPU, little_cpus
from coeld.host.small_files import ROOT, matching, number, text
from coeld.wire.status_host import TOO_HOT, UNDER_VOLTAGE

PI_VOLTAGE: Final = "rpi_volt"
PI_LIMIT_CELSIUS: Final = 80
"""The Pi's firmware lowers the clock from this temperature on. The kernel has no trip point for
it."""
PI_HOTTEST_CELSIUS: Final = 85
PI_HOTTEST_PACE: Final = 0.6
"""The clock falls progressively until PI_HOTTEST_CELSIUS, to about this share of the full one."""
PI_UNDER_VOLTAGE_PACE: Final = 0.5
THROTTLED_SHARE_MIN: Final = 0.1
THROTTLED_MS_MIN: Final = 200
"""An x86 processor is too hot if it was throttled for this part of the time between two readings,
and for at least this long. Shorter spikes occur at any temperature."""
UNREAD: Final = -1 << 30
SANE_MC: Final = (-50_000, 200_000)
"""Bounds a plausible reading in millidegrees, since unconnected sensors report arbitrary values."""
AMD_SENSORS: Final = ("k10temp", "zenpower")
"""These hwmon sensors measure an AMD processor, which has no thermal zone."""
SURFACE_ALERT: Final = "hot-surface-alert"
"""This Jetson cooling device only warns of a hot case and throttles nothing."""
JUNCTION_ZONES: Final = ("tj-thermal", "tj-therm")
"""These Jetson zones repeat the maximum of the others, without their trip points."""


@dataclass(frozen=True, slots=True)
class Heat:
    """Holds one reading of temperature and clock. 0 and None mean unknown."""

    celsius: int | None
    """Gives the temperature of the hottest sensor."""
    where: str
    limit_celsius: int | None
    """The kernel or firmware throttles from this temperature of that sensor on."""
    clock_mhz: int
    """Gives the clock that is allowed now, as a mean over the cores that compute."""
    clock_full_mhz: int
    complaints: tuple[str, ...]
    """Lists the reasons why the processor is throttled now."""
    firmware_pace: float
    """Estimates the share of the full clock that a Pi's firmware allows. It is 1 elsewhere."""


class HeatSensor:
    """Reads the temperature, and detects throttling by the growth of the processor's counters."""

    def __init__(self, root: Path = ROOT) -> None:
        self._root = root
        self._throttled_ms, self._read_s = _throttled_ms(root), time.monotonic()
        self._little = little_cpus(root)
        model = text(root / "sys/firmware/devicetree/base/model")  # a container hides it
        self._is_pi = model.startswith("Raspberry Pi") or bool(_hwmon(root, PI_VOLTAGE))

    def read(self) -> Heat:
        has_throttled = self._has_throttled()
        complaints: tuple[str, ...] = (UNDER_VOLTAGE,) if _has_under_voltage(self._root) else ()
        celsius, where, limit = _hottest(self._root)
        allowed, full = self._mean_mhz("scaling_max_freq"), self._mean_mhz("cpuinfo_max_freq")
        pace = PI_UNDER_VOLTAGE_PACE if UNDER_VOLTAGE in complaints else 1.0
        if self._is_pi:
            limit = min(limit or PI_LIMIT_CELSIUS, PI_LIMIT_CELSIUS)
            pace = min(pace, _pi_pace(celsius or 0))
        # Other machines may pass a limit without any effect, so their clock has to confirm it.
        is_hot = bool(celsius and limit and celsius >= limit) and (self._is_pi or allowed < full)
        if complaints:
            allowed = min(allowed, self._mean_mhz("scaling_cur_freq"))
        if is_hot or has_throttled:
            complaints += (TOO_HOT,)
        return Heat(celsius, where, limit, allowed, full, complaints, pace)

    def _has_throttled(self) -> bool:
        before_ms, before_s = self._throttled_ms, self._read_s
        self._throttled_ms, self._read_s = _throttled_ms(self._root), time.monotonic()
        grown_ms = (ms - before_ms.get(file, ms) for file, ms in self._throttled_ms.items())
        least_ms = max(THROTTLED_MS_MIN, THROTTLED_SHARE_MIN * 1000 * (self._read_s - before_s))
        return max(grown_ms, default=0) >= least_ms

    def _mean_mhz(self, file: str) -> int:
        """Leaves out little cores, which coeld does not use, and cores that are switched off."""
        total, cores = 0, 0
        for policy in matching(self._root, f"{CPU}/cpufreq/policy*"):
            cpus = {*map(int, re.findall(r"\d+", text(f"{policy}/related_cpus")))}
            if khz := number(f"{policy}/{file}") or number(f"{policy}/cpuinfo_max_freq"):
                count = len(cpus - self._little) if cpus else 1
                total += khz * count
                cores += count
        return total // cores // 1000 if cores else 0


def allowed_mhz(root: Path = ROOT) -> int:
    """Returns the clock that the kernel and the firmware allow now, or 0 if it is unknown."""
    heat = HeatSensor(root).read()
    return min(heat.clock_mhz, round(heat.clock_full_mhz * heat.firmware_pace))


def _hwmon(root: Path, *names: str) -> list[str]:
    """Return the folders of the hwmon sensors that have one of these names."""
    sensors = matching(root, "sys/class/hwmon/hwmon*")
    return [sensor for sensor in sensors if text(f"{sensor}/name") in names]


def _has_under_voltage(root: Path) -> bool:
    return any(number(f"{sensor}/in0_lcrit_alarm") for sensor in _hwmon(root, PI_VOLTAGE))


def _pi_pace(celsius: int) -> float:
    progress = (celsius - PI_LIMIT_CELSIUS) / (PI_HOTTEST_CELSIUS - PI_LIMIT_CELSIUS)
    return 1 - (1 - PI_HOTTEST_PACE) * min(1, max(0, progress))


def _throttled_ms(root: Path) -> dict[str, int]:
    """Return for how long each core and package of an x86 processor has throttled itself."""
    files = matching(root, f"{CPU}/cpu[0-9]*/thermal_throttle/*_throttle_total_time_ms")
    return {file: number(file) for file in files}


def _hottest(root: Path) -> tuple[int | None, str, int | None]:
    """Returns the temperature, name and limit of the hottest sensor: of an AMD processor's, or else
    of the thermal zones, or else of all hwmon sensors."""
    amd = _hwmon(root, *AMD_SENSORS)
    zones = [] if amd else matching(root, "sys/class/thermal/thermal_zone*")
    found = [(number(f"{zone}/temp", UNREAD), text(f"{zone}/type"), zone) for zone in zones]
    found = found or [
        (number(at, UNREAD), text(f"{sensor}/name"), f"{at.removesuffix('input')}max")
        for sensor in amd or matching(root, "sys/class/hwmon/hwmon*")
        for at in matching(sensor, "temp*_input")
    ]
    sane = [one for one in found if SANE_MC[0] <= one[0] <= SANE_MC[1]]
    if not sane:
        return None, "", None
    hottest, where, path = max([one for one in sane if one[1] not in JUNCTION_ZONES] or sane)
    limit = _passive(path) if zones else number(path)
    return round(hottest / 1000), where, round(limit / 1000) if limit > 0 else None


def _passive(zone: str) -> int:
    """Returns the temperature at which throttling starts, in millidegrees, or 0 if unknown.

    That is the lowest passive trip point bound to a cooling device. Without bindings it is the
    highest, because lower ones may be mere notifications.
    """
    bound, unbound = [], []
    for kind in matching(zone, "trip_point_*_type"):
        trip = basename(kind).split("_")[2]
        if text(kind) == "passive" and (limit := number(f"{zone}/trip_point_{trip}_temp")) > 0:
            devices = _cooling_devices(zone, trip)
            if not devices:
                unbound.append(limit)
            elif devices != {SURFACE_ALERT}:
                bound.append(limit)
    return min(bound, default=max(unbound, default=0))


def _cooling_devices(zone: str, trip: str) -> set[str]:
    """Returns the types of the cooling devices bound to a trip point."""
    bindings = (path for path in matching(zone, "cdev*_trip_point") if text(path) == trip)
    return {text(path.removesuffix("_trip_point") + "/type") for path in bindings}
