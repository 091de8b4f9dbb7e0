"""The host settings that `coeld doctor` names, on imitated machines."""

import json
from pathlib import Path

import pytest

from coeld.common.host.adapters import Adapter
from coeld.ui.cli import main
from coeld.ui.host_tuning import suggestions
from tests.fakes.cpus import imitate

POLICY = "sys/devices/system/cpu/cpufreq/policy0"
PI_4, PI_5 = "raspberrypi,4-model-b\0brcm,bcm2711\0", "raspberrypi,5-model-b\0brcm,bcm2712\0"
NUMA = "numa_policy=interleave numa=fake=8"


def commands(root: Path, *adapters: Adapter) -> list[str]:
    found = list(suggestions(adapters, root))
    assert all(not check.advice and "\n   Source: " in check.found for check in found)
    return [check.found.splitlines()[1].strip() for check in found]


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
    assert [command[:16] for command in commands(tmp_path)] == ["echo performance"] * named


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
    assert [wanted in command for command in commands(tmp_path)] == [True] * bool(wanted)


def test_each_slow_setting_of_a_link_has_its_command(tmp_path) -> None:
    wifi = Adapter("wlan0", wireless=True, power_save=True)
    slow, *rest = commands(tmp_path, Adapter("eth0", False, 100, 49, eee=True), wifi)
    assert "gigabit switch" in slow
    assert rest == ["sudo ethtool -C eth0 rx-usecs 4", "sudo ethtool --set-eee eth0 eee off"]
    assert commands(tmp_path, wifi) == ["sudo iw dev wlan0 set power_save off"]
    assert commands(tmp_path, Adapter("eth0", False, 1000, 4), Adapter("virtual")) == []


def test_doctor_lists_suggestions_without_a_daemon(tmp_path, monkeypatch, capsys) -> None:
    adapters = [Adapter("end0", eee=True)]
    monkeypatch.setattr("coeld.ui.doctor_command.connected_adapters", lambda: adapters)
    monkeypatch.setenv("COELD_STORE", str(tmp_path))
    main(["doctor", "--json", "--socket", str(tmp_path / "none")])
    assert "--set-eee end0" in json.loads(capsys.readouterr().out)[-1]["found"]
