"""Builds the shell commands with which an owner changes a host setting, now and for later boots.

coeld only prints them. The files that they write belong to the owner, and stay when coeld is
removed.
"""

import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import Final

AFTER_BOOT: Final = ("Wants=network-online.target", "After=network-online.target multi-user.target")
"""Drivers reset their settings when an interface comes up, and distributions set the governor in a
service of their own. So a unit must run after both."""
BEFORE_COELD: Final = ("Before=coeld.service",)
PI_CONFIG: Final = "boot/firmware/config.txt"
WIFI_CONFIG: Final = "/etc/NetworkManager/conf.d/wifi-powersave-off.conf"
"""This name sorts after Ubuntu's default-wifi-powersave-on.conf, and so overrides it."""


def at_each_boot(name: str, script: str, root: Path, order: Sequence[str] = AFTER_BOOT) -> str:
    """Returns a command that runs a shell script as root, and installs it as a systemd unit."""
    if not (root / "run/systemd/system").is_dir():
        return f"sudo sh -c {shlex.quote(script)}  # no systemd here: add it to a boot script too"
    escaped = script.replace("\\", "\\\\").replace('"', '\\"').replace("$", "$$").replace("%", "%%")
    unit = f"tune-{name}.service"
    lines = (
        *("[Unit]", *order),
        *("[Service]", "Type=oneshot", f'ExecStart=/bin/sh -c "{escaped}"'),
        *("[Install]", "WantedBy=multi-user.target"),
    )
    return f"{_written(f'/etc/systemd/system/{unit}', lines)} && sudo systemctl enable --now {unit}"


def eee_off(interface: str, is_built_into_pi: bool, root: Path) -> str:
    """A Raspberry Pi's firmware turns it off before the link first comes up."""
    now = f"ethtool --set-eee {interface} eee off"
    if is_built_into_pi and (root / PI_CONFIG).exists():
        lines = "", "[all]", "dtparam=eee=off"
        return f"{_written(f'-a /{PI_CONFIG}', lines)} && sudo {now}"
    return at_each_boot(f"eee-{interface}", now, root)


def wifi_power_save_off(interface: str, root: Path) -> str:
    """NetworkManager applies its own setting whenever it connects."""
    now = f"iw dev {interface} set power_save off"
    if (root / "run/NetworkManager").is_dir():
        lines = "[connection]", "wifi.powersave=2"
        return f"{_written(WIFI_CONFIG, lines)} && sudo nmcli general reload conf && sudo {now}"
    return at_each_boot(f"power-save-{interface}", now, root)


def _written(target: str, lines: Sequence[str]) -> str:
    return rf"printf '%s\n' {shlex.join(lines)} | sudo tee {target} >/dev/null"
