"""What a hot or under-powered board advertises, logs and reports, on imitated trees of /sys."""

import json
import sys
from pathlib import Path

import pytest

from coeld.diagnosis.checks import machine
from coeld.host.cpu.clock import allowed_mhz
from coeld.host.gpu import GpuSensor
from coeld.host.sensors import RECENT_SAMPLES, Sensors, Speeds
from coeld.ui.cli import main
from coeld.wire.status import Check
from lab.daemons.agents import Daemon, running
from lab.daemons.pi_sensors import PiSensors
from tests.fakes.cpus import RK3588, imitate
from tests.harness.sensor_sources import FakeNvml, thermal_zone


def policy(cpus: range, full_mhz: int, allowed_mhz: int = 0) -> dict[str, str]:
    folder, allowed = f"sys/devices/system/cpu/cpufreq/policy{cpus[0]}", allowed_mhz or full_mhz
    return {
        f"{folder}/related_cpus": " ".join(map(str, cpus)),
        f"{folder}/cpuinfo_max_freq": f"{full_mhz}000",
        f"{folder}/scaling_max_freq": f"{allowed}000",
        f"{folder}/scaling_cur_freq": f"{allowed}000",
    }


def percent(sensors: Sensors, measured_mhz: int) -> int:
    return sensors.sample(Speeds(100, 100, 100, measured_mhz)).pace.percent


def heat_checks(sensors: Sensors) -> list[Check]:
    return [check for check in machine(sensors.status()) if check.name in ("heat", "throttled")]


class Pi:
    """Its cpufreq shows the full clock whatever the firmware does."""

    def __init__(self, root: Path) -> None:
        self.files = PiSensors(imitate(root, policy(range(4), 2400)))
        self.sensors = Sensors(0, 0, root, root)

    def offers(self, celsius: int, samples: int = 1, under_voltage: bool = False) -> int:
        self.files.set(celsius, under_voltage)
        return [percent(self.sensors, 2400) for _ in range(samples)][-1]


@pytest.fixture
def pi(tmp_path: Path) -> Pi:
    return Pi(tmp_path)


def test_a_warm_pi_keeps_its_full_speed_and_is_not_blamed(pi: Pi, caplog) -> None:
    assert [pi.offers(celsius, 2) for celsius in (68, 75, 79, 78)] == [100] * 4
    found = "78 °C, slows down at 80 °C, clock 2,400 of 2,400 MHz"
    assert heat_checks(pi.sensors) == [Check("heat", found)]
    assert not caplog.records


def test_a_pi_slows_down_in_proportion_from_80_degrees(pi: Pi) -> None:
    assert [pi.offers(celsius) for celsius in (80, 81, 83, 85, 90)] == [100, 92, 76, 60, 60]


@pytest.mark.parametrize("celsius", [75, 78])
def test_a_pi_recovers_when_it_has_stayed_below_its_limit(pi: Pi, celsius: int) -> None:
    pi.offers(86)
    assert [pi.offers(celsius, RECENT_SAMPLES - 1), pi.offers(celsius)] == [60, 100]
    assert not pi.sensors.status().heat.eased


def test_speeds_that_were_measured_on_a_hot_pi_are_not_lowered_again(pi: Pi) -> None:
    pi.files.set(86)
    assert percent(pi.sensors, allowed_mhz(pi.files.folder)) == 100


def test_a_hot_pi_gets_advice_and_shows_no_clock(pi: Pi) -> None:
    pi.offers(86)
    (check,) = heat_checks(pi.sensors)
    assert check.found == "86 °C, slows down at 80 °C, too hot, takes less work"
    assert "add a fan" in check.advice


def test_a_pi_is_recognised_in_a_container_which_hides_its_model(tmp_path: Path) -> None:
    PiSensors(tmp_path, 86)
    (tmp_path / "sys/firmware/devicetree/base/model").unlink()
    assert percent(Sensors(0, 0, tmp_path, tmp_path), 0) == 60


def test_each_episode_is_logged_once_and_stays_visible_with_its_remedy(pi: Pi, caplog) -> None:
    for _ in range(2):
        assert [pi.offers(55, 3, under_voltage=True), pi.offers(55)] == [50, 50]
        pi.offers(55, under_voltage=True)
        assert pi.offers(55, RECENT_SAMPLES) == 100
    pi.offers(86, 3)
    pi.offers(60, RECENT_SAMPLES)
    now, power, heat = heat_checks(pi.sensors)
    assert not now.advice
    assert power.found.startswith("2 times since coeld started (under-voltage), last ")
    assert heat.found.startswith("once since coeld started (too hot, up to 86 °C), last ")
    assert ("power supply" in power.advice, "add a fan" in heat.advice) == (True, True)
    assert ["power supply" in message for message in caplog.messages] == [True, True, False]


@pytest.mark.parametrize(
    ("celsius", "allowed", "offered", "advised"),
    [(97, 1728, 100, False), (100, 1728, 100, False), (50, 864, 50, False), (100, 864, 50, True)],
)
def test_other_boards_offer_the_clock_that_the_kernel_allows(
    tmp_path: Path, celsius: int, allowed: int, offered: int, advised: bool
) -> None:
    imitate(tmp_path, policy(range(6), 1728, allowed))
    thermal_zone(tmp_path, "cpu-thermal", celsius, {99: "cpufreq-cpu0"})
    sensors = Sensors(0, 0, tmp_path, tmp_path)
    assert percent(sensors, 1728) == offered
    assert [bool(check.advice) for check in heat_checks(sensors)] == [advised]


def test_only_the_clock_of_the_big_cores_counts(tmp_path: Path) -> None:
    imitate(tmp_path, RK3588 | policy(range(4), 1800) | policy(range(4, 8), 2256))
    sensors, measured_mhz = Sensors(0, 0, tmp_path, tmp_path), allowed_mhz(tmp_path)
    imitate(tmp_path, policy(range(4), 1800, 600))
    assert percent(sensors, measured_mhz) == 100
    imitate(tmp_path, policy(range(4, 8), 2256, 1200))
    assert percent(sensors, measured_mhz) == 53


@pytest.mark.parametrize("device", ["nvidiactl", "nvmap"])
def test_nvml_is_opened_only_with_its_device_file(tmp_path: Path, monkeypatch, device: str) -> None:
    nvml, opened = FakeNvml(), []
    monkeypatch.setattr(nvml, "nvmlInit", lambda: opened.append(True))
    monkeypatch.setitem(sys.modules, "pynvml", nvml)
    jetson = {"proc/device-tree/model": "Orin", "sys/devices/platform/gpu.0/load": "0"}
    imitate(tmp_path, {"proc/driver/nvidia/version": "540"} | (jetson if device == "nvmap" else {}))
    GpuSensor(tmp_path)
    assert not opened
    GpuSensor(imitate(tmp_path, {f"dev/{device}": ""}))
    assert opened


def test_a_daemon_logs_what_its_board_suffered_and_both_commands_show_it_later(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    board, daemon = PiSensors(tmp_path / "board"), Daemon(tmp_path / "pi", tmp_path / "store")
    board.set(86, under_voltage=True)
    with running(daemon, command=(*board.coeld, "up", "--config")):
        daemon.wait(lambda status: status["sensors"]["heat"]["eased"])
        board.set(60)
        daemon.wait(lambda status: not status["sensors"]["heat"]["complaints"])
        main(["doctor", "--json", "--socket", str(daemon.socket)])
        doctor = [
            each for each in json.loads(capsys.readouterr().out) if each["name"] == "throttled"
        ]
        main(["status", "--socket", str(daemon.socket)])
    for said in daemon.log, str(doctor), " ".join(capsys.readouterr().out.split()):
        for part in "under-voltage", "power supply", "86 °C", "add a fan":
            assert part in said
