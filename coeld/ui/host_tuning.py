"""Finds host settings that cost speed, for `coeld doctor`, each with a command and a source.

Nothing is broken with them, so they are suggestions, which leave the exit status alone.
"""

import re
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from coeld.host.adapters import RX_USECS_UNITS, Adapter
from coeld.host.child import without_secrets
from coeld.host.clock import CPU
from coeld.host.small_files import ROOT, text
from coeld.host.topology import offline_cpus
from coeld.wire.status import Check

BANKLOW: Final = {"brcm,bcm2712": "1", "brcm,bcm2711": "3"}
"""Gives the best SDRAM_BANKLOW of the Pi 5 and Pi 4 families."""
COALESCE_US: Final = 4
COALESCE_US_MAX: Final = 10
COALESCE_US_MIN: Final = {"nvethernet": 6, "e1000": 10, "e1000e": 10, "igb": 10, "igc": 10}
"""Gives the minimum of drivers that refuse `COALESCE_US` or take it for a mode:
MIN_RX_COALESCE_USEC in NVIDIA's nvethernet, and MIN_ITR_USECS in Linux's
drivers/net/ethernet/intel."""
STMMAC: Final = "st_gmac", "st_xgmac"
STMMAC_US_MIN: Final = 33
"""This is the driver's minimum at 125 MHz, as on an RK3588."""
STMMAC_US_MAX: Final = 100
EEPROM_S: Final = 5.0


def suggestions(adapters: Sequence[Adapter], root: Path = ROOT) -> Iterator[Check]:
    """Wi-Fi counts only where no cable is connected."""
    yield from _offline_cores(root)
    yield from _governor(root)
    yield from _sdram(root)
    for adapter in [each for each in adapters if not each.wireless] or adapters:
        yield from _link(adapter)


def _suggestion(found: str, command: str, source: str) -> Check:
    return Check("suggestion", f"{found}.\n   {command}\n   Source: {source}")


def _chips(root: Path) -> list[str]:
    return text(root / "sys/firmware/devicetree/base/compatible").split("\0")


def _offline_cores(root: Path) -> Iterator[Check]:
    """A Jetson's power mode switches cores off, in some models by default."""
    if not (offline := offline_cpus(root)):
        return
    cpus = ",".join(map(str, offline))
    found = f"offline CPU cores ({cpus}) make this device slower than `coeld plan` predicts"
    if any(chip.startswith("nvidia,tegra") for chip in _chips(root)):
        yield _suggestion(
            found,
            "sudo nvpmodel -q shows the power mode. Choose one with all cores from "
            "/etc/nvpmodel.conf, set it with sudo nvpmodel -m ID, and restart coeld.",
            "NVIDIA Jetson Linux Developer Guide, Platform Power and Performance",
        )
    else:
        yield _suggestion(found, f"sudo chcpu --enable {cpus}, and restart coeld", f"/{CPU}/online")


def _governor(root: Path) -> Iterator[Check]:
    """With intel_pstate or amd-pstate-epp, "powersave" is the usual governor and not a slow one."""
    slow = {
        governor
        for policy in (root / CPU / "cpufreq").glob("policy*")
        if (governor := text(policy / "scaling_governor")) not in ("", "performance")
        and not re.fullmatch("intel_pstate|.*-epp", text(policy / "scaling_driver"))
    }
    if slow:
        yield _suggestion(
            f"the CPU governor is {' and '.join(sorted(slow))}, which lowers the clock in pauses",
            f"echo performance | sudo tee /{CPU}/cpufreq/policy*/scaling_governor",
            "https://github.com/danielcorrea-hellomatik/distributed-llama (paper/qwen3-30b-a3b)",
        )


def _sdram(root: Path) -> Iterator[Check]:
    """Where the bank setting is in effect, the bootloader adds `numa=fake=` to `numa_policy=`.
    Without a kernel that has NUMA the same setting is slower than the old one."""
    best = next((BANKLOW[chip] for chip in _chips(root) if chip in BANKLOW), None)
    command_line = text(root / "proc/cmdline")
    if best is None or "numa_policy=" not in command_line:
        return
    configured = _eeprom_banklow()
    if configured not in ("", "0", best) or "numa=fake=" not in command_line:
        yield _suggestion(
            "the SDRAM banks are not interleaved in the best way, which costs memory bandwidth",
            f"sudo rpi-eeprom-config --edit, set SDRAM_BANKLOW={best}, and reboot. A bootloader "
            "from 2024 or earlier needs sudo rpi-eeprom-update -a first.",
            "https://github.com/raspberrypi/documentation/pull/4152",
        )


def _eeprom_banklow() -> str:
    """Returns the bootloader's SDRAM_BANKLOW, or "" if it is unset or unreadable."""
    try:
        done = subprocess.run(
            ["rpi-eeprom-config"],
            capture_output=True,
            env=without_secrets(),
            timeout=EEPROM_S,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired):
        return ""
    found = re.findall(r"^SDRAM_BANKLOW=(\S+)", done.stdout.decode(errors="replace"), re.M)
    return str(found[-1]) if found else ""


def _better_coalescing_us(adapter: Adapter) -> int:
    """Return a short delay that the driver accepts, or 0 if the present one is short enough."""
    if adapter.driver in STMMAC:
        # Its minimum depends on a clock that only root can read, but is a tenth of its default:
        # MIN_DMA_RIWT and DEF_DMA_RIWT in Linux's drivers/net/ethernet/stmicro/stmmac/common.h.
        least_us = max(STMMAC_US_MIN, adapter.coalesce_us // 10 + 1)
        return least_us if adapter.coalesce_us > STMMAC_US_MAX else 0
    least_us = COALESCE_US_MIN.get(adapter.driver, COALESCE_US)
    return least_us if adapter.coalesce_us > COALESCE_US_MAX else 0


def _link(adapter: Adapter) -> Iterator[Check]:
    name = adapter.name
    if 0 < adapter.mbit_per_s < 1000:
        yield _suggestion(
            f"{name} runs at {adapter.mbit_per_s} Mbit/s, which slows down work with other devices",
            f"Use a cable with all eight wires and a gigabit switch, then check: ethtool {name}",
            f"/sys/class/net/{name}/speed; `coeld plan` predicts the speed with each kind of link",
        )
    if better_us := _better_coalescing_us(adapter):
        yield _suggestion(
            f"interrupt coalescing on {name} delays packets by up to {adapter.coalesce_us} µs",
            f"sudo ethtool -C {name} rx-usecs {better_us * RX_USECS_UNITS.get(adapter.driver, 1)}",
            "https://github.com/tiagofreire-pt/rpi_uputronics_stratum1_chrony (system tuning)",
        )
    if adapter.eee:
        yield _suggestion(
            f"Energy-Efficient Ethernet on {name} adds latency, and some switches drop packets",
            f"sudo ethtool --set-eee {name} eee off",
            "https://github.com/raspberrypi/linux/issues/7511",
        )
    if adapter.power_save:
        yield _suggestion(
            f"Wi-Fi power saving on {name} holds packets back until the radio wakes up",
            f"sudo iw dev {name} set power_save off",
            "https://wireless.wiki.kernel.org/en/users/documentation/dynamic-power-save",
        )
