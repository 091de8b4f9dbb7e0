"""The commands that `coeld doctor` prints change a setting now, and again after a reboot."""

import os
import subprocess
from pathlib import Path

import pytest

from coeld.diagnosis.host_remedies import at_each_boot
from coeld.diagnosis.host_tuning import suggestions, swarm_suggestions
from coeld.host import retransmission
from coeld.host.adapters import Adapter
from lab.installing.machine import Machine, debian, impossible
from tests.fakes.cpus import imitate
from tests.harness.swarm_status import typed

SYSTEMD = {"run/systemd/system/any": ""}
SUDO = """#!/bin/sh
[ "$1" = tee ] || { echo "$*" >> "$ROOT/ran"; exit; }
for path; do :; done
mkdir -p "$ROOT${path%/*}"
[ "$2" = -a ] && exec cat >> "$ROOT$path"
exec cat > "$ROOT$path"
"""
"""Writes files below $ROOT, and records other commands."""
NETWORK = """[Unit]
Before=network-online.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=ip link add eth0 up type veth peer name switch
ExecStart=ip link set switch up
ExecStart=sh -c 'ip address add $$(cat /etc/lease) dev eth0 metric 100'
[Install]
WantedBy=multi-user.target
"""


def paste(command: str, root: Path) -> list[str]:
    """Runs a command in a shell, and returns what it has run as root."""
    (root / "sudo").write_text(SUDO)
    (root / "sudo").chmod(0o755)
    env = {"PATH": f"{root}:{os.environ['PATH']}", "ROOT": str(root)}
    subprocess.run(["sh", "-c", command], env=env, check=True)
    return (root / "ran").read_text().splitlines()


def remedy(adapter: Adapter, root: Path) -> str:
    (check,) = suggestions([adapter], root)
    return check.found.splitlines()[1]


@pytest.mark.parametrize("driver", ["macb", "bcmgenet"])
def test_a_raspberry_pi_turns_eee_off_in_its_firmware_settings(tmp_path, driver) -> None:
    imitate(tmp_path, SYSTEMD | {"boot/firmware/config.txt": ""})
    (config := tmp_path / "boot/firmware/config.txt").write_text("[cm4]\notg_mode=1")
    ran = paste(remedy(Adapter("eth0", eee=True, driver=driver), tmp_path), tmp_path)
    assert ran == ["ethtool --set-eee eth0 eee off"]
    assert config.read_text() == "[cm4]\notg_mode=1\n[all]\ndtparam=eee=off\n"


def test_a_usb_adapter_on_a_raspberry_pi_gets_a_unit(tmp_path) -> None:
    imitate(tmp_path, SYSTEMD | {"boot/firmware/config.txt": ""})
    ran = paste(remedy(Adapter("eth1", eee=True, driver="r8152"), tmp_path), tmp_path)
    assert ran == ["systemctl enable --now tune-eee-eth1.service"]
    unit = (tmp_path / "etc/systemd/system/tune-eee-eth1.service").read_text()
    assert 'ExecStart=/bin/sh -c "ethtool --set-eee eth1 eee off"\n' in unit


def test_network_manager_is_told_to_keep_power_saving_off(tmp_path) -> None:
    imitate(tmp_path, SYSTEMD | {"run/NetworkManager/any": ""})
    ran = paste(remedy(Adapter("wlan0", wireless=True, power_save=True), tmp_path), tmp_path)
    assert ran[-1] == "iw dev wlan0 set power_save off"
    (config,) = (tmp_path / "etc/NetworkManager/conf.d").iterdir()
    assert config.read_text() == "[connection]\nwifi.powersave=2\n"


def test_without_systemd_the_command_says_that_it_does_not_last(tmp_path) -> None:
    command = at_each_boot("any", "echo 1 > /sys/any", tmp_path)
    assert paste(command, tmp_path) == ["sh -c echo 1 > /sys/any"]
    assert "boot script" in command


def test_the_driver_whose_delay_cannot_be_changed_is_named(tmp_path) -> None:
    found = swarm_suggestions([Adapter("eno1", driver="r8168")], typed({}), tmp_path)
    assert any("eno1, r8168, delays interrupts" in check.found for check in found)


@pytest.mark.slow
@pytest.mark.skipif(bool(impossible()), reason=impossible())
def test_a_remedy_holds_after_a_reboot_with_another_address(tmp_path, monkeypatch) -> None:
    machine = Machine(debian("bookworm", tmp_path, "sshd"))
    (machine.root / "etc/systemd/system/cable.service").write_text(NETWORK)
    (machine.root / "etc/lease").write_text("10.0.0.2/24")
    monkeypatch.setattr(retransmission, "TCP_RTO_MIN_US", 9999)  # this kernel refuses it
    monkeypatch.setattr("coeld.diagnosis.host_tuning._output", machine.run)

    def commands() -> list[str]:
        found = swarm_suggestions([Adapter("eth0")], typed({}), imitate(tmp_path, SYSTEMD))
        return [check.found.splitlines()[1] for check in found]

    try:
        machine.boot()
        machine.run("systemctl", "enable", "--now", "cable")
        (command,) = commands()
        machine.run("bash", "-c", command)
        assert commands() == []
        machine.stop()
        (machine.root / "etc/lease").write_text("10.0.7.9/24")
        machine.boot()
        assert "src 10.0.7.9 metric 100 rto_min lock 8ms" in machine.run("ip", "route")
    finally:
        machine.stop()
