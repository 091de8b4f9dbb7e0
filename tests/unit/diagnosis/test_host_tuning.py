"""The host settings that `coeld doctor` names, on imitated machines."""

import json
import re
import socket
import subprocess
from pathlib import Path

import pytest

from coeld.diagnosis.host_checks import swap
from coeld.diagnosis.host_tuning import suggestions
from coeld.host import retransmission
from coeld.host.adapters import Adapter
from coeld.ui.cli import main
from tests.fakes.cpus import imitate
from tests.harness.swarm_status import member, typed

POLICY = "sys/devices/system/cpu/cpufreq/policy0"
PI_4, PI_5 = "raspberrypi,4-model-b\0brcm,bcm2711\0", "raspberrypi,5-model-b\0brcm,bcm2712\0"
ORIN_NX = "nvidia,p3768-0000+p3767-0000\0nvidia,p3767-0000\0nvidia,tegra234\0"
NUMA = "numa_policy=interleave numa=fake=8"


def commands(root: Path, *adapters: Adapter) -> list[str]:
    """Returns each suggestion's command; of one that installs a unit, the unit's script."""
    found = list(suggestions(adapters, imitate(root, {"run/systemd/system/any": ""})))
    assert all(not check.advice and "\n   Source: " in check.found for check in found)
    lines = [check.found.splitlines()[1].strip() for check in found]
    assert not [line for line in lines if re.search(r", |\.$|^[A-Z]", line)], "prose in a command"
    return [re.sub(r'.*ExecStart=/bin/sh -c "(.*?)".*', r"\1", line) for line in lines]


@pytest.mark.parametrize(
    ("governor", "driver", "named"),
    [
        ("ondemand", "cpufreq-dt", True),
        ("powersave", "cpufreq-dt", True),
        ("performance", "cpufreq-dt", False),
        ("powersave", "intel_pstate", False),
        ("powersave", "amd-pstate-epp", False),
    ],
)
def test_a_governor_that_lowers_the_clock_is_named(tmp_path, governor, driver, named) -> None:
    imitate(tmp_path, {f"{POLICY}/scaling_governor": governor, f"{POLICY}/scaling_driver": driver})
    imitate(tmp_path, {f"{POLICY}/affected_cpus": "0 1 2 3\n"})
    assert [command[:16] for command in commands(tmp_path)] == ["echo performance"] * named


def test_the_governor_of_a_cluster_that_is_offline_is_left_alone(tmp_path) -> None:
    clusters = {POLICY: "0 1 2 3\n", POLICY.replace("policy0", "policy4"): "\n"}
    for policy, cpus in clusters.items():
        files = {"affected_cpus": cpus, "scaling_governor": "schedutil\n"}
        imitate(tmp_path / policy, files)
    (command,) = commands(tmp_path)
    script = command.replace("$$", "$").replace("/sys/", f"{tmp_path}/sys/")
    subprocess.run(["sh", "-c", script], check=True)
    governors = [(tmp_path / policy / "scaling_governor").read_text() for policy in clusters]
    assert governors == ["performance\n", "schedutil\n"]
    assert commands(tmp_path) == []


@pytest.mark.parametrize(
    ("enabled", "ttl_ms", "named"),
    [("0x0003", 50, True), ("0x0007", 1000, True), ("0x0003", 0, False), ("0x0000", 50, False)],
)
def test_a_kernel_that_kills_while_memory_is_free_is_named(
    tmp_path, enabled, ttl_ms, named
) -> None:
    imitate(tmp_path / "sys/kernel/mm/lru_gen", {"enabled": enabled, "min_ttl_ms": f"{ttl_ms}\n"})
    assert commands(tmp_path) == ["echo 0 > /sys/kernel/mm/lru_gen/min_ttl_ms"] * named


@pytest.mark.parametrize(
    ("board", "command_line", "eeprom", "wanted"),
    [
        (PI_5, NUMA, "BOOT_UART=1", ""),
        (PI_5, NUMA, "SDRAM_BANKLOW=1", ""),
        (PI_5, NUMA, "SDRAM_BANKLOW=3", "SDRAM_BANKLOW=1"),
        (PI_5, NUMA, None, ""),
        (PI_5, "numa_policy=interleave", None, "SDRAM_BANKLOW=1"),
        (PI_4, "numa_policy=interleave", "", "SDRAM_BANKLOW=3"),
        (PI_5, "quiet", "SDRAM_BANKLOW=3", ""),  # right for a kernel without NUMA
        ("rockchip,rk3588\0", "numa_policy=interleave", None, ""),
    ],
)
def test_the_bank_setting_is_named_where_it_would_help(
    tmp_path, monkeypatch, board, command_line, eeprom, wanted
) -> None:
    files = {"sys/firmware/devicetree/base/compatible": board, "proc/cmdline": command_line}
    imitate(tmp_path, files)
    monkeypatch.setenv("PATH", str(tmp_path))
    if eeprom is not None:
        (tmp_path / "rpi-eeprom-config").write_text(f"#!/bin/sh\necho '[all]\n{eeprom}'\n")
        (tmp_path / "rpi-eeprom-config").chmod(0o755)
    assert commands(tmp_path) == ["sudo rpi-eeprom-config --edit"] * bool(wanted)
    assert all(wanted in check.found for check in suggestions((), tmp_path))


def test_each_slow_setting_of_a_link_has_its_command(tmp_path) -> None:
    wifi = Adapter("wlan0", wireless=True, power_save=True)
    slow, *rest = commands(tmp_path, Adapter("eth0", False, 100, 49, eee=True), wifi)
    assert slow == "ethtool eth0"
    assert rest == ["ethtool -C eth0 rx-usecs 4", "ethtool --set-eee eth0 eee off"]
    assert commands(tmp_path, wifi) == ["iw dev wlan0 set power_save off"]
    assert commands(tmp_path, Adapter("eth0", False, 1000, 4), Adapter("virtual")) == []


def stmmac(mhz: int):
    return lambda us: us * mhz // 256 * 256 // mhz if 0x10 <= us * mhz // 256 <= 0xFF else None


@pytest.mark.parametrize(
    ("driver", "before_us", "advised", "set_us"),
    [
        ("macb", 49, 4, lambda us: us * 1000 // 800 * 800 // 1000),
        ("bcmgenet", 57, 4, lambda us: -(-us * 1000 // 8192) * 8192 // 1000),
        ("nvethernet", 512, 6, lambda us: us if us >= 6 else None),
        ("igc", 50, 10, lambda us: us if us >= 10 else None),
        ("r8152", 85, 4000, lambda ns: ns // 1000),
        ("st_gmac", 327, 33, stmmac(125)),
        ("st_gmac", 819, 82, stmmac(50)),
        ("st_gmac", 136, 33, stmmac(300)),
    ],
)
def test_the_driver_accepts_the_advised_delay_and_that_ends_the_advice(
    tmp_path, driver, before_us, advised, set_us
) -> None:
    """`set_us` models the driver: what it reports afterwards, or None if it refuses."""
    before = Adapter("eth0", coalesce_us=before_us, driver=driver)
    assert commands(tmp_path, before) == [f"ethtool -C eth0 rx-usecs {advised}"]
    assert (after_us := set_us(advised)) is not None
    assert commands(tmp_path, Adapter("eth0", coalesce_us=after_us, driver=driver)) == []


@pytest.mark.parametrize(
    ("board", "online", "smt", "wanted"),
    [
        (ORIN_NX, "0-3", "notimplemented", "sudo nvpmodel -q"),
        (ORIN_NX, "0-7", "notimplemented", ""),
        ("", "0-5", "on", "chcpu --enable 6,7"),
        ("", "0-3", "off", ""),
    ],
)
def test_offline_cores_are_named(tmp_path, board, online, smt, wanted) -> None:
    cpus = {"present": "0-7", "possible": "0-31", "online": online, "smt/control": smt}
    imitate(tmp_path, {f"sys/devices/system/cpu/{name}": value for name, value in cpus.items()})
    imitate(tmp_path, {"sys/firmware/devicetree/base/compatible": board})
    assert [command.startswith(wanted) for command in commands(tmp_path)] == [True] * bool(wanted)


@pytest.mark.parametrize("limit", ["8388608", "unlimited"])
def test_a_swapped_engine_gets_advice_on_locking_only_if_it_is_limited(tmp_path, limit) -> None:
    limits = f"Max locked memory         {limit:21}{limit:21}bytes"
    (check,) = swap(imitate(tmp_path, {"status": "VmSwap:\t  900000 kB", "limits": limits}))
    assert "a smaller model" in check.advice
    assert ("/etc/security/limits.d/" in check.advice) == (limit != "unlimited")


def test_doctor_lists_suggestions_without_a_daemon(tmp_path, monkeypatch, capsys) -> None:
    adapters = [Adapter("end0", eee=True)]
    monkeypatch.setattr("coeld.ui.commands.doctor.connected_adapters", lambda: adapters)
    monkeypatch.setenv("COELD_STORE", str(tmp_path))
    main(["doctor", "--json", "--socket", str(tmp_path / "none")])
    assert "--set-eee end0" in json.loads(capsys.readouterr().out)[-1]["found"]


@pytest.mark.parametrize(("governor", "named"), [("dmc_ondemand", True), ("performance", False)])
def test_a_governor_that_lowers_the_memory_clock_is_named(tmp_path, governor, named) -> None:
    imitate(tmp_path, {"sys/class/devfreq/dmc/governor": governor})
    wanted = "echo performance > /sys/class/devfreq/dmc/governor"
    assert commands(tmp_path) == [wanted] * named


@pytest.mark.parametrize(
    ("unit", "journal", "named"),
    [("etc", "run", True), ("usr/lib", "run", True), ("etc", "var", False), ("none", "run", False)],
)
def test_a_service_whose_log_is_only_in_memory_is_named(tmp_path, unit, journal, named) -> None:
    files = (
        f"{unit}/systemd/system/coeld.service",
        f"{journal}/log/journal/{'a' * 32}/system.journal",
    )
    imitate(tmp_path, dict.fromkeys(files, ""))
    assert ["Storage=persistent" in command for command in commands(tmp_path)] == [True] * named


@pytest.fixture
def doctor(tmp_path, monkeypatch, capsys):
    """Return doctor's output on a device with this adapter, whose peers were late so often."""

    def run(adapter: Adapter, *late: int, state: str = "alive") -> str:
        others = [member(n, name=f"pi{n}", status=state) for n in range(2, len(late) + 2)]
        counts = [{"late": count // 2, "stalls": count - count // 2} for count in late]
        peers = {one["node"]: each for one, each in zip(others, counts, strict=True)}
        status = {
            "node": {"me": member(1)["node"], "members": [member(1), *others]},
            "engine": {"stats": {"peers": peers}},
            "agent": {"state_dir": str(tmp_path), "store_dir": str(tmp_path / "store")},
        }
        monkeypatch.setattr("coeld.ui.commands.doctor.get_status", lambda *_: typed(status))
        monkeypatch.setattr("coeld.ui.commands.doctor.connected_adapters", lambda: [adapter])
        main(["doctor", "--socket", str(tmp_path / "none")])
        return capsys.readouterr().out

    return run


def test_repeated_silences_point_to_the_offloads_of_macb(doctor) -> None:
    macb = Adapter("end0", driver="macb", scatter_gather=True)
    said = doctor(macb, 2, 0, 1)
    assert "ok suggestion: the connection to pi2, pi4 fell silent 3 times" in said
    assert "ethtool -K end0 sg off tso off" in said
    assert "sg off" not in doctor(macb, 1, 1)
    assert "sg off" not in doctor(macb, 0, 9, state="dead")
    assert "sg off" not in doctor(Adapter("end0", driver="macb"), 2, 1)
    said = doctor(Adapter("eno1", driver="igc", scatter_gather=True), 2, 3)
    assert "Run this on pi3 if" in said
    assert "ethtool -K eth0 sg off tso off" in said


def test_a_kernel_that_resends_late_is_named_until_the_route_corrects_it(
    doctor, tmp_path, monkeypatch
) -> None:
    route = "10.0.0.0/24 dev eth0 proto kernel scope link src 10.0.0.2 metric 100"
    others = "default via 10.0.0.1 dev eth0\n10.1.0.0/24 dev wlan0 proto kernel scope link"
    monkeypatch.setenv("PATH", str(tmp_path))

    def suggested(option: int, routes: str, *late: int) -> list[str]:
        monkeypatch.setattr(retransmission, "TCP_RTO_MIN_US", option)
        (tmp_path / "ip").write_text(f"#!/bin/sh\necho '{routes}'\n")
        (tmp_path / "ip").chmod(0o755)
        return re.findall("Install Linux 6.15 or newer(.*)", doctor(Adapter("eth0"), *late))

    accepted, refused = socket.TCP_NODELAY, 9999
    assert suggested(refused, f"{others}\n{route} ", 0) == [", or run this."]
    assert suggested(refused, "", 0) == ["."]
    assert suggested(refused, f"{route} rto_min lock 8ms", 0) == []
    assert suggested(refused, route) == [], "a device alone sends nothing"
    assert suggested(accepted, route, 0) == []


@pytest.mark.parametrize(("board", "khz"), [(ORIN_NX, 1344000), (ORIN_NX, 1728000), ("", 1344000)])
def test_a_jetson_whose_power_mode_caps_the_clock_is_told_so(tmp_path, board, khz) -> None:
    clocks = {f"{POLICY}/scaling_max_freq": str(khz), f"{POLICY}/cpuinfo_max_freq": "1728000"}
    imitate(tmp_path, clocks | {"sys/firmware/devicetree/base/compatible": board})
    assert commands(tmp_path) == ["sudo nvpmodel -q"] * (board == ORIN_NX and khz < 1728000)
