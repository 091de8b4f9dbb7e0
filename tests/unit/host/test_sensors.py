"""Sensors on recorded trees of /sys and /proc. None of these machines was at hand.

Formats: kernel.org (psi.rst, cgroup-v2.rst, admin-guide/pm/cpufreq.rst, thermal/sysfs-api.rst,
ABI/testing/sysfs-class-power, hwmon/raspberrypi-hwmon.rst); docs.nvidia.com (Jetson Linux developer
guide, NVML API reference).
"""

import os
import subprocess
import time
import tomllib
from dataclasses import replace
from pathlib import Path

import pytest
from msgspec import to_builtins

from coeld.agent.api.monitoring.metrics import exposition
from coeld.diagnosis.checks import machine
from coeld.host.address import local_addresses
from coeld.host.battery import Battery, read_battery, spares
from coeld.host.cgroups import cpu_cores, memory_limit
from coeld.host.cpu.clock import HeatSensor, allowed_mhz
from coeld.host.cpu.topology import largest_cache_bytes
from coeld.host.disk import read_mb_per_s
from coeld.host.gpu import PACKAGES, GpuSensor, install_command
from coeld.host.heap import resident_bytes
from coeld.host.memory import anonymous_bytes, read_memory
from coeld.host.sensors import Sensors, Speeds, within
from coeld.wire.status_host import Gpu
from tests.harness.sensor_sources import FakeNvml, thermal_zone, tree
from tests.harness.swarm_status import typed

MEMINFO = "MemTotal:        8000000 kB\nMemFree:  100 kB\nMemAvailable:    5000000 kB\n"
CPU = "sys/devices/system/cpu"
POLICY = f"{CPU}/cpufreq/policy0"
PI = {
    f"{POLICY}/cpuinfo_max_freq": "2400000\n",
    f"{POLICY}/scaling_max_freq": "2400000\n",
    f"{POLICY}/scaling_cur_freq": "1500000\n",
    f"{POLICY}/related_cpus": "0 1 2 3\n",
    "sys/class/thermal/thermal_zone0/type": "cpu-thermal\n",
    "sys/class/thermal/thermal_zone0/temp": "61350\n",
    "sys/class/thermal/thermal_zone0/trip_point_0_type": "critical\n",
    "sys/class/thermal/thermal_zone0/trip_point_0_temp": "110000\n",
    "sys/class/thermal/thermal_zone0/trip_point_1_type": "passive\n",
    "sys/class/thermal/thermal_zone0/trip_point_1_temp": "85000\n",
    "sys/class/hwmon/hwmon3/name": "rpi_volt\n",
    "sys/class/hwmon/hwmon3/in0_lcrit_alarm": "0\n",
}
LAPTOP = {
    "sys/class/power_supply/AC/type": "Mains\n",
    "sys/class/power_supply/AC/online": "0\n",
    "sys/class/power_supply/BAT0/type": "Battery\n",
    "sys/class/power_supply/BAT0/status": "Discharging\n",
    "sys/class/power_supply/BAT0/capacity": "28\n",
    "sys/class/power_supply/BAT1/type": "Battery\n",
    "sys/class/power_supply/BAT1/status": "Unknown\n",
    "sys/class/power_supply/BAT1/capacity": "5\n",
    "sys/class/power_supply/hidpp_battery_0/type": "Battery\n",
    "sys/class/power_supply/hidpp_battery_0/scope": "Device\n",
    "sys/class/power_supply/hidpp_battery_0/status": "Discharging\n",
    "sys/class/power_supply/hidpp_battery_0/capacity": "90\n",
}


def sensors(root: Path, budget_mb: int = 0, least: int = 30) -> Sensors:
    return Sensors(budget_mb, least, root / "store", root)


# ---- control groups ------------------------------------------------------------------------


def test_the_tightest_quota_of_either_version_is_the_cores_allowed(tmp_path: Path) -> None:
    assert cpu_cores(tmp_path / "missing") == 0
    files = {
        "proc/self/cgroup": "3:cpu,cpuacct:/box\n0::/a/b\n",
        "sys/fs/cgroup/a/b/cpu.max": "max 100000\n",
        "sys/fs/cgroup/cpu/box/cpu.cfs_quota_us": "-1\n",
        "sys/fs/cgroup/cpu/box/cpu.cfs_period_us": "100000\n",
    }
    tree(tmp_path, files)
    assert cpu_cores(tmp_path) == 0
    tree(tmp_path, {"sys/fs/cgroup/a/cpu.max": "150000 100000\n"})
    assert cpu_cores(tmp_path) == 1.5
    tree(tmp_path, {"sys/fs/cgroup/cpu/box/cpu.cfs_quota_us": "30000\n"})
    assert cpu_cores(tmp_path) == 0.3


# ---- memory --------------------------------------------------------------------------------


def test_version_2_takes_the_tightest_limit_on_the_way_up(tmp_path: Path) -> None:
    files = {
        "proc/self/cgroup": "0::/a/b\n",
        "sys/fs/cgroup/a/memory.max": "1000\n",
        "sys/fs/cgroup/a/memory.current": "600\n",
        "sys/fs/cgroup/a/memory.stat": "anon 1\ninactive_file 70\nactive_file 30\n",
        "sys/fs/cgroup/a/b/memory.max": "max\n",
        "sys/fs/cgroup/a/b/memory.current": "500\n",
    }
    tree(tmp_path, files)
    assert memory_limit(tmp_path) == (1000, 500)


def test_above_memory_high_a_process_crawls_so_it_is_a_limit(tmp_path: Path) -> None:
    files = {"memory.max": "3000\n", "memory.high": "1000\n", "memory.current": "600\n"}
    tree(tmp_path, {f"sys/fs/cgroup/a/{name}": text for name, text in files.items()})
    tree(tmp_path, {"proc/self/cgroup": "0::/a\n"})
    assert memory_limit(tmp_path) == (1000, 600)


def test_version_1_is_read_in_its_own_hierarchy(tmp_path: Path) -> None:
    files = {
        "proc/self/cgroup": "5:cpu,cpuacct:/x\n4:memory:/box\n",
        "sys/fs/cgroup/memory/box/memory.limit_in_bytes": "2000\n",
        "sys/fs/cgroup/memory/box/memory.usage_in_bytes": "900\n",
        "sys/fs/cgroup/memory/box/memory.stat": "total_inactive_file 300\ntotal_active_file 100\n",
        "sys/fs/cgroup/memory/memory.limit_in_bytes": "9223372036854771712\n",
    }
    tree(tmp_path, files)
    assert memory_limit(tmp_path) == (2000, 500)


def test_no_limit_and_no_files_at_all(tmp_path: Path) -> None:
    tree(tmp_path, {"proc/self/cgroup": "0::/\n", "sys/fs/cgroup/memory.max": "max\n"})
    assert memory_limit(tmp_path) == (0, 0)
    assert memory_limit(tmp_path / "missing") == (0, 0)
    assert read_memory(tmp_path / "missing").available_bytes == 0


def test_a_limit_makes_the_machine_smaller_and_the_worse_pressure_counts(tmp_path: Path) -> None:
    psi = "some avg10=9.00 avg60=99.00 avg300=9.00 total=9\nfull avg10=1.00 avg60={} avg300=1.00\n"
    files = {
        "proc/meminfo": MEMINFO,
        "proc/pressure/memory": psi.format("3.20"),
        "proc/self/cgroup": "0::/coeld\n",
        "sys/fs/cgroup/coeld/memory.max": "3000000000\n",
        "sys/fs/cgroup/coeld/memory.current": "2500000000\n",
        "sys/fs/cgroup/coeld/memory.pressure": psi.format("41.70"),
    }
    tree(tmp_path, files)
    found = read_memory(tmp_path)
    assert (found.total_bytes, found.available_bytes) == (3_000_000_000, 500_000_000)
    assert found.pressure_percent == 42
    tree(tmp_path, {"sys/fs/cgroup/coeld/memory.pressure": "full avg60=inf\n"})
    assert read_memory(tmp_path).pressure_percent == 3


def test_a_configured_budget_holds_while_there_is_memory_and_a_measured_one_follows_it(
    tmp_path: Path,
) -> None:
    status = "RssAnon:\t 600000 kB\nVmSwap:\t 400000 kB\n"
    tree(tmp_path, {"proc/meminfo": MEMINFO, "proc/7/status": status})
    assert anonymous_bytes(7, tmp_path) == 1_024_000_000
    configured, measured = sensors(tmp_path, 4000), sensors(tmp_path)
    assert configured.sample().memory_budget_bytes == 4_000_000_000
    first = measured.sample().memory_budget_bytes
    assert first == 4_120_000_000
    tree(tmp_path, {"proc/meminfo": MEMINFO.replace("5000000", "4000000")})  # the engine took it
    for _ in range(20):
        assert measured.sample(engine_pid=7).memory_budget_bytes == pytest.approx(first)
    tree(tmp_path, {"proc/meminfo": MEMINFO.replace("5000000", "1000000")})  # others took it
    for _ in range(30):
        measured.sample(engine_pid=7)
        configured.sample(engine_pid=7)
    assert measured.sample(engine_pid=7).memory_budget_bytes == pytest.approx(0.75 * 2.048e9, 0.01)
    assert configured.sample(engine_pid=7).memory_budget_bytes == pytest.approx(2.048e9, 0.01)


# ---- heat ----------------------------------------------------------------------------------


def test_a_pi_with_a_weak_power_supply_runs_at_its_present_clock(tmp_path: Path) -> None:
    tree(tmp_path, PI)
    calm = HeatSensor(tmp_path).read()
    assert (calm.celsius, calm.where, calm.limit_celsius) == (61, "cpu-thermal", 80)
    assert (calm.clock_mhz, calm.clock_full_mhz, calm.complaints) == (2400, 2400, ())
    tree(tmp_path, {"sys/class/hwmon/hwmon3/in0_lcrit_alarm": "1\n"})
    weak = HeatSensor(tmp_path).read()
    assert weak.complaints == ("under-voltage",)
    assert (weak.clock_mhz, weak.clock_full_mhz) == (1500, 2400)


def test_the_firmwares_flags_are_not_read_since_the_kernel_logs_a_backtrace(tmp_path: Path) -> None:
    tree(tmp_path, PI | {"sys/devices/platform/soc/soc:firmware/get_throttled": "50005\n"})
    assert HeatSensor(tmp_path).read().complaints == ()


def test_an_amd_processor_goes_before_the_thermal_zones_of_other_parts(tmp_path: Path) -> None:
    files = {
        "thermal/thermal_zone0/type": "iwlwifi_1\n",
        "thermal/thermal_zone0/temp": "38000\n",
        "hwmon/hwmon0/name": "nvme\n",
        "hwmon/hwmon0/temp1_input": "99000\n",
        "hwmon/hwmon1/name": "k10temp\n",
        "hwmon/hwmon1/temp1_input": "95000\n",
    }
    tree(tmp_path / "sys/class", files)
    heat = HeatSensor(tmp_path).read()
    assert (heat.celsius, heat.where, heat.limit_celsius) == (95, "k10temp", None)


def test_the_kernels_own_limit_is_a_mean_over_the_cores(tmp_path: Path) -> None:
    for policy, cores, full, now in ((0, "0 1 2 3", 1800, 1800), (4, "4 5", 2400, 1200)):
        files = {"cpuinfo_max_freq": full * 1000, "scaling_max_freq": now * 1000}
        folder = f"{CPU}/cpufreq/policy{policy}"
        tree(tmp_path, {f"{folder}/{name}": f"{value}\n" for name, value in files.items()})
        tree(tmp_path, {f"{folder}/related_cpus": cores})
    heat = HeatSensor(tmp_path).read()
    assert (heat.clock_mhz, heat.clock_full_mhz) == (1600, 2000)
    assert allowed_mhz(tmp_path) == 1600


def test_an_x86_processor_is_too_hot_only_if_it_is_throttled_for_long(tmp_path: Path) -> None:
    files = [f"{CPU}/cpu{n}/thermal_throttle/package_throttle_total_time_ms" for n in range(8)]
    tree(tmp_path, PI | dict.fromkeys(files, "7\n"))
    sensor, found = HeatSensor(tmp_path), []
    for total_ms in 7, 9, 109, 60_000, 60_000:
        tree(tmp_path, dict.fromkeys(files, f"{total_ms}\n"))
        found.append(sensor.read())
    assert [each.complaints for each in found] == [(), (), (), ("too hot",), ()]
    assert {each.clock_mhz for each in found} == {2400}, "an idle CPU's clock says nothing"


def test_the_largest_caches_of_all_chiplets_add_up(tmp_path: Path) -> None:
    assert largest_cache_bytes(tmp_path) == 0
    for cpu in range(4):
        for level, size, cpus in (2, "1024K", f"{cpu}"), (3, "32768K", ("0-1", "2-3")[cpu // 2]):
            files = {"level": f"{level}", "size": size, "shared_cpu_list": cpus}
            folder = f"{CPU}/cpu{cpu}/cache/index{level}"
            tree(tmp_path, {f"{folder}/{name}": value for name, value in files.items()})
    assert largest_cache_bytes(tmp_path) == 64 << 20


def test_without_zones_hwmon_is_read_and_sensors_that_lie_are_not(tmp_path: Path) -> None:
    assert HeatSensor(tmp_path).read().celsius is None
    tree(
        tmp_path,
        {
            "sys/class/hwmon/hwmon0/name": "k10temp\n",
            "sys/class/hwmon/hwmon0/temp1_input": "48125\n",
            "sys/class/hwmon/hwmon0/temp1_max": "70000\n",
            "sys/class/hwmon/hwmon0/temp2_input": "-273150\n",
            "sys/class/hwmon/hwmon1/temp1_input": "6553500\n",
            "sys/class/hwmon/hwmon1/temp2_input": "warm\n",
        },
    )
    heat = HeatSensor(tmp_path).read()
    assert (heat.celsius, heat.where, heat.limit_celsius) == (48, "k10temp", 70)


def test_a_clock_that_is_held_back_is_a_slowdown_that_counts_once(tmp_path: Path) -> None:
    tree(tmp_path, {**PI, "proc/meminfo": MEMINFO})
    one = sensors(tmp_path)
    speeds = Speeds(8000, 40_000, 600, 2400)
    assert one.sample(speeds).pace.percent == 100
    tree(tmp_path, {f"{POLICY}/scaling_max_freq": "1200000\n"})
    fresh = one.sample(speeds)
    assert (fresh.kernel_mb_per_s, fresh.row_mb_per_s, fresh.pace.percent) == (8000, 40_000, 50)
    assert one.sample(speeds._replace(work_factor=0.45)).pace == (45, False, False)
    assert one.sample(speeds._replace(clock_mhz=1200)).pace.percent == 100  # as when measured
    assert one.sample(speeds._replace(clock_mhz=0)).pace.percent == 100
    assert one.status().heat.clock_mhz == 1200


# ---- battery -------------------------------------------------------------------------------


def test_the_fullest_battery_of_the_machine_itself_counts(tmp_path: Path) -> None:
    assert read_battery(tmp_path) is None
    tree(tmp_path, LAPTOP)
    assert read_battery(tmp_path) == Battery(28, discharging=True)
    tree(tmp_path, {"sys/class/power_supply/AC/online": "1\n"})
    assert read_battery(tmp_path) == Battery(28, discharging=False)


def test_a_battery_is_spared_below_the_threshold_until_it_is_charged_a_little_more() -> None:
    low = Battery(29, discharging=True)
    assert spares(low, 30, before=False)
    assert not spares(replace(low, percent=30), 30, before=False)
    assert spares(replace(low, percent=34), 30, before=True)
    assert not spares(replace(low, percent=35), 30, before=True)
    assert not spares(replace(low, discharging=False), 30, before=True)
    assert not spares(low, 0, before=False)
    assert not spares(None, 100, before=True)


def test_a_low_battery_is_told_and_shown(tmp_path: Path) -> None:
    tree(tmp_path, {**LAPTOP, "proc/meminfo": MEMINFO})
    one = sensors(tmp_path)
    assert one.sample().sparing
    assert to_builtins(one.status().battery) == {"percent": 28, "discharging": True, "spared": True}
    assert not sensors(tmp_path, least=20).sample().sparing


# ---- graphics ------------------------------------------------------------------------------


def test_what_nvml_does_not_know_of_a_device_is_left_out(tmp_path: Path) -> None:
    first, second = GpuSensor(tmp_path, FakeNvml()).read()
    assert first == Gpu("RTX 4060", 37, 8_000_000_000, 5_000_000_000, 55, 2460)
    assert second == Gpu("Tesla M40", None, None, None, None, None)
    assert GpuSensor(tmp_path, FakeNvml(driver=False)).read() == []


def test_a_jetson_is_read_from_its_drivers_files(tmp_path: Path) -> None:
    assert GpuSensor(tmp_path).read() == []
    tree(
        tmp_path,
        {
            "proc/device-tree/model": "NVIDIA Jetson Orin Nano Developer Kit\0",
            "sys/devices/platform/gpu.0/load": "624\n",
            "sys/class/devfreq/17000000.gpu/cur_freq": "624750000\n",
            "sys/class/thermal/thermal_zone1/type": "gpu-thermal\n",
            "sys/class/thermal/thermal_zone1/temp": "47218\n",
        },
    )
    (gpu,) = GpuSensor(tmp_path).read()
    assert gpu == Gpu("NVIDIA Jetson Orin Nano Developer Kit", 62, None, None, 47, 624)
    assert GpuSensor(tmp_path, FakeNvml()).read()[0] == gpu  # NVML must not blank these


def test_the_printed_pip_line_works_when_pasted(monkeypatch) -> None:
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]
    assert [*PACKAGES] == project["optional-dependencies"]["gpu"]
    subprocess.run(
        ["/bin/sh", "-c", f"{install_command()} --no-index --dry-run"], env={}, check=True
    )
    monkeypatch.setenv("STATE_DIRECTORY", "/var/lib/coeld")
    assert install_command() == "sudo coeld service install --gpu auto"


# ---- disk ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("hours", "clocks"),
    [
        ("22:00-07:00", {"21:59": False, "22:00": True, "06:59": True, "07:00": False}),
        ("08:00-17:30", {"07:59": False, "08:00": True, "17:30": False}),
        ("", {"12:00": True}),
    ],
)
def test_hours_may_pass_midnight(hours: str, clocks: dict[str, bool]) -> None:
    assert {clock: within(hours, time.strptime(clock, "%H:%M")) for clock in clocks} == clocks


def test_a_disk_is_measured_on_its_largest_file(tmp_path: Path) -> None:
    assert read_mb_per_s(tmp_path) == 0, "no store yet"
    (tmp_path / "blobs").mkdir()
    (tmp_path / "blobs" / "small").write_bytes(b"x" * 1000)
    assert read_mb_per_s(tmp_path) == 0
    (tmp_path / "blobs" / "large").write_bytes(bytes((5 << 20) + 17))
    assert read_mb_per_s(tmp_path) > 0


def test_this_machine_is_sampled_also_for_whoever_asks_before_the_first_time() -> None:
    one = Sensors(0, 30, Path("/nonexistent"))
    assert one.status().memory.total_bytes > 0
    fresh = one.sample(Speeds(1234, 5678))
    assert (fresh.kernel_mb_per_s, fresh.row_mb_per_s) == (1234, 5678)
    assert 0 < fresh.memory_budget_bytes < read_memory().total_bytes
    assert 0 <= fresh.cpu_load_percent <= 100
    assert to_builtins(one.status()).keys() == {"memory", "heat", "battery", "disk", "gpus"}


@pytest.mark.parametrize(
    ("passive", "limit"),
    [
        ({99: "cpufreq-cpu0", 70: "hot-surface-alert"}, 99),
        ({99: "", 70: ""}, 99),
        ({70: "hot-surface-alert"}, None),
        ({70: "", 85: "cpufreq-cpu0", 95: "cpufreq-cpu4"}, 85),
    ],
)
def test_only_a_trip_point_that_throttles_is_a_limit(
    tmp_path: Path, passive: dict[int, str], limit: int | None
) -> None:
    thermal_zone(tmp_path, "cpu-thermal", 66, passive)
    heat = HeatSensor(tmp_path).read()
    assert (heat.limit_celsius, heat.complaints) == (limit, ())


def test_an_orin_with_powered_off_zones_keeps_its_work_below_its_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    thermal_zone(tmp_path, "cpu-thermal", 95, {99: "cpufreq-cpu0", 70: "hot-surface-alert"})
    thermal_zone(tmp_path, "tj-thermal", 95, {})
    off, real_read = thermal_zone(tmp_path, "cv0-thermal", 120, {}) / "temp", os.read

    def fake_read(file: int, size: int) -> bytes:
        if os.path.samestat(os.fstat(file), off.stat()):
            raise BlockingIOError
        return real_read(file, size)

    monkeypatch.setattr(os, "read", fake_read)
    heat = sensors(tmp_path).status().heat
    assert (heat.celsius, heat.limit_celsius, heat.eased) == (95, 99, False)


@pytest.mark.parametrize("psi", [True, False])
def test_unknown_memory_pressure_is_not_reported_as_zero(tmp_path: Path, psi: bool) -> None:
    tree(tmp_path, {"proc/pressure/memory": "full avg10=0.00 avg60=0.00\n"} if psi else {})
    found = sensors(tmp_path).status()
    memory = next(machine(found))
    assert ("psi=1" not in memory.found, memory.advice) == (psi, "")
    assert ("memory_pressure_ratio 0" in exposition(typed({"sensors": to_builtins(found)}))) == psi


def test_what_is_polled_interns_no_strings(tmp_path: Path, monkeypatch) -> None:
    groups = {"proc/self/cgroup": "0::/a\n", "sys/fs/cgroup/a/memory.max": "4000000000\n"}
    tree(tmp_path, PI | LAPTOP | groups | {"proc/meminfo": MEMINFO, "store/format": ""})
    sampled, interned = sensors(tmp_path), []
    sampled.sample(engine_pid=1)
    with monkeypatch.context() as patch:
        patch.setattr("sys.intern", lambda text: interned.append(text) or text)
        sampled.sample(engine_pid=1)
        sampled.status()
        local_addresses()
        resident_bytes()
    assert interned == []
