"""Finds unfavourable host settings, for `coeld doctor`, each with a command and a source.

Nothing is broken with them, so they are suggestions, which leave the exit status alone. Every
command that changes a setting also makes it survive a reboot.
"""

import re
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from coeld.diagnosis.host_remedies import BEFORE_COELD, at_each_boot, eee_off, wifi_power_save_off
from coeld.host.adapters import RX_USECS_UNITS, Adapter
from coeld.host.cpu.topology import CPU, offline_cpus
from coeld.host.processes import without_secrets
from coeld.host.retransmission import can_resend_early
from coeld.host.small_files import ROOT, matching, number, text
from coeld.wire.status import Check, DaemonStatus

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
PI_DRIVERS: Final = "macb", "bcmgenet"
"""These drive the built-in Ethernet of the Pi 5 and Pi 4 families."""
COMMAND_S: Final = 5.0
CPU_GOVERNORS: Final = (
    f"$(grep -ls . /{CPU}/cpufreq/policy*/affected_cpus | sed s/affected_cpus/scaling_governor/)"
)
"""A shell expands this to the governors' files, except those of clusters that are wholly offline,
which cannot be written."""
LRU_GEN: Final = "sys/kernel/mm/lru_gen"
MEMORY_GOVERNOR: Final = "sys/class/devfreq/dmc/governor"
SILENCES_MIN: Final = 3
"""Fewer may be a reboot or a pulled cable."""
KEEP_JOURNAL: Final = (
    "sudo mkdir -p /etc/systemd/journald.conf.d && "
    r"printf '[Journal]\nStorage=persistent\nSystemMaxUse=200M\n' | "
    "sudo tee /etc/systemd/journald.conf.d/90-persistent.conf && "
    "sudo systemctl restart systemd-journald && sudo journalctl --flush"
)


def suggestions(adapters: Sequence[Adapter], root: Path = ROOT) -> Iterator[Check]:
    """Wi-Fi counts only where no cable is connected."""
    yield from _power_mode(root)
    yield from _governor(root)
    yield from _memory_governor(root)
    yield from _sdram(root)
    yield from _early_kills(root)
    yield from _journal(root)
    for adapter in [each for each in adapters if not each.wireless] or adapters:
        yield from _link(adapter, root)


def swarm_suggestions(
    adapters: Sequence[Adapter], status: DaemonStatus, root: Path = ROOT
) -> Iterator[Check]:
    """Yield what matters only to a device that works with others over a cable."""
    if wired := [each for each in adapters if not each.wireless]:
        yield from _retransmission(wired, root)
        yield from _silences(wired, status, root)
        yield from _fixed_coalescing(wired)


def _suggestion(found: str, command: str, source: str) -> Check:
    """`command` gets a line of its own, which can be pasted into a shell."""
    lines = f"{found}.", command, f"Source: {source}"
    return Check("suggestion", "\n   ".join(filter(None, lines)))


def _chips(root: Path) -> list[str]:
    return text(root / "sys/firmware/devicetree/base/compatible").split("\0")


def _power_mode(root: Path) -> Iterator[Check]:
    """A Jetson's power mode switches cores off or caps their clock, in some models by default."""
    cpus = ",".join(map(str, offline_cpus(root)))
    found = f"offline CPU cores ({cpus}) make this device slower than `coeld plan` predicts"
    if not any(chip.startswith("nvidia,tegra") for chip in _chips(root)):
        if cpus:
            advice = f"{found}. Run this, and restart coeld"
            command = at_each_boot("cpus", f"chcpu --enable {cpus}", root, BEFORE_COELD)
            yield _suggestion(advice, command, f"/{CPU}/online")
    elif cause := found if cpus else _capped_clock(root):
        yield _suggestion(
            f"{cause}. Choose the fastest mode in /etc/nvpmodel.conf, set it with "
            "`sudo nvpmodel -m ID`, and restart coeld. This shows the present one",
            "sudo nvpmodel -q",
            "NVIDIA Jetson Linux Developer Guide, Platform Power and Performance",
        )


def _capped_clock(root: Path) -> str:
    for policy in sorted(matching(root, f"{CPU}/cpufreq/policy*")):
        allowed, full = (number(f"{policy}/{name}_max_freq") for name in ("scaling", "cpuinfo"))
        if 0 < allowed < full:
            return f"the power mode caps the CPU at {allowed // 1000:,} of {full // 1000:,} MHz"
    return ""


def _governor(root: Path) -> Iterator[Check]:
    """With intel_pstate or amd-pstate-epp, "powersave" is the usual governor and not a slow one."""
    slow = {
        governor
        for policy in (root / CPU / "cpufreq").glob("policy*")
        if (governor := text(policy / "scaling_governor")) not in ("", "performance")
        and text(policy / "affected_cpus")
        and not re.fullmatch("intel_pstate|.*-epp", text(policy / "scaling_driver"))
    }
    if slow:
        yield _suggestion(
            f"the CPU governor is {' and '.join(sorted(slow))}, which lowers the clock in pauses",
            at_each_boot("cpu-governor", f"echo performance | tee {CPU_GOVERNORS}", root),
            "https://github.com/danielcorrea-hellomatik/distributed-llama (paper/qwen3-30b-a3b)",
        )


def _memory_governor(root: Path) -> Iterator[Check]:
    """Rockchip's kernels also scale the memory's clock."""
    if (governor := text(root / MEMORY_GOVERNOR)) not in ("", "performance"):
        yield _suggestion(
            f"the memory governor is {governor}, which raises the memory's clock late",
            at_each_boot("memory-governor", f"echo performance > /{MEMORY_GOVERNOR}", root),
            "https://github.com/geerlingguy/sbc-reviews/issues/2",
        )


def _early_kills(root: Path) -> Iterator[Check]:
    """With `min_ttl_ms`, the kernel kills a process once any NUMA node has too few old pages that
    it can evict. A Pi has several small nodes, and the weights are locked in them."""
    is_enabled = text(root / LRU_GEN / "enabled") not in ("", "0x0000")
    if is_enabled and (ttl_ms := number(root / LRU_GEN / "min_ttl_ms")):
        yield _suggestion(
            f"the kernel's min_ttl_ms is {ttl_ms}, so it may kill the engine while memory is still "
            "free. With 0, a device that does run out of memory may stall for longer",
            at_each_boot("min-ttl", f"echo 0 > /{LRU_GEN}/min_ttl_ms", root),
            "https://github.com/raspberrypi/linux/issues/7085",
        )


def _journal(root: Path) -> Iterator[Check]:
    """journald removes its folder in /run, named after the machine's id, once it writes to disk."""
    units = (root / folder / "systemd/system/coeld.service" for folder in ("etc", "usr/lib"))
    if any(map(Path.exists, units)) and matching(root, f"run/log/journal/{'?' * 32}"):
        yield _suggestion(
            "the log is kept only in memory, so a power cut or reboot erases it",
            KEEP_JOURNAL,
            "man journald.conf",
        )


def _retransmission(wired: Sequence[Adapter], root: Path) -> Iterator[Check]:
    if can_resend_early():
        return
    names = "|".join(re.escape(each.name) for each in wired)
    routes = re.findall(rf"(?m)^\S+ dev ({names}) (.*scope link.*)", _output("ip", "route"))
    slow = dict.fromkeys(name for name, options in routes if "rto_min" not in options)
    commands = [  # the routes are looked up at each boot, because DHCP may change the address
        at_each_boot(
            f"rto-min-{name}",
            f"ip route show dev {name} scope link | while read -r route; "
            f"do ip route change $route dev {name} scope link rto_min 8ms; done",
            root,
        )
        for name in slow
    ]
    if slow or not routes:
        yield _suggestion(
            "this kernel resends a lost packet only after 200 ms, and the answer pauses that long. "
            f"Install Linux 6.15 or newer{', or run this' if slow else ''}",
            "\n   ".join(commands),
            "https://docs.kernel.org/networking/ip-sysctl.html (tcp_rto_min_us)",
        )


def _fixed_coalescing(wired: Sequence[Adapter]) -> Iterator[Check]:
    for adapter in wired:
        if adapter.driver == "r8168":
            yield _suggestion(
                f"the driver of {adapter.name}, r8168, delays interrupts, and ethtool can neither "
                "show nor change that. Several devices may decode more slowly than `coeld plan` "
                "predicts. This measures them",
                "sudo coeld bench --swarm",
                "https://github.com/mtorromeo/r8168/issues/68",
            )


def _silences(wired: Sequence[Adapter], status: DaemonStatus, root: Path) -> Iterator[Check]:
    """A stall at either end looks the same from here, and only this end's driver is known."""
    counts = {node: calls.late + calls.stalls for node, calls in status.engine.peers.items()}
    late = {
        member.name: counts[member.node]
        for member in status.node.members
        if member.status == "alive" and counts.get(member.node)
    }
    own = next((each for each in wired if each.driver == "macb" and each.scatter_gather), None)
    suspects = [name for name, count in late.items() if own or count >= SILENCES_MIN]
    if (silences := sum(late[name] for name in suspects)) >= SILENCES_MIN:
        names, interface = ", ".join(suspects), own.name if own else "eth0"
        yield _suggestion(
            f"the connection to {names} fell silent {silences} times. The Pi 5's Ethernet driver, "
            f"macb, can stall. Run this {'here, and ' if own else ''}on {names} if "
            "`ethtool -i eth0` shows that driver there",
            at_each_boot(f"offloads-{interface}", f"ethtool -K {interface} sg off tso off", root),
            "https://github.com/raspberrypi/linux/issues/7339",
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
            "the SDRAM banks are not interleaved in the best way, which costs memory bandwidth. "
            "A bootloader from 2024 or earlier needs `sudo rpi-eeprom-update -a` first. Set "
            f"SDRAM_BANKLOW={best} with this, and reboot",
            "sudo rpi-eeprom-config --edit",
            "https://github.com/raspberrypi/documentation/pull/4152",
        )


def _eeprom_banklow() -> str:
    """Returns the bootloader's SDRAM_BANKLOW, or "" if it is unset or unreadable."""
    found = re.findall(r"^SDRAM_BANKLOW=(\S+)", _output("rpi-eeprom-config"), re.M)
    return str(found[-1]) if found else ""


def _output(*command: str) -> str:
    """Returns what a program prints, or "" if it is missing or hangs."""
    try:
        done = subprocess.run(
            command, capture_output=True, env=without_secrets(), timeout=COMMAND_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired):
        return ""
    return done.stdout.decode(errors="replace")


def _better_coalescing_us(adapter: Adapter) -> int:
    """Return a short delay that the driver accepts, or 0 if the present one is short enough."""
    if adapter.driver in STMMAC:
        # Its minimum depends on a clock that only root can read, but is a tenth of its default:
        # MIN_DMA_RIWT and DEF_DMA_RIWT in Linux's drivers/net/ethernet/stmicro/stmmac/common.h.
        least_us = max(STMMAC_US_MIN, adapter.coalesce_us // 10 + 1)
        return least_us if adapter.coalesce_us > STMMAC_US_MAX else 0
    least_us = COALESCE_US_MIN.get(adapter.driver, COALESCE_US)
    return least_us if adapter.coalesce_us > COALESCE_US_MAX else 0


def _link(adapter: Adapter, root: Path) -> Iterator[Check]:
    name = adapter.name
    if 0 < adapter.mbit_per_s < 1000:
        yield _suggestion(
            f"{name} runs at {adapter.mbit_per_s} Mbit/s, which slows down work with other "
            "devices. Use a cable with all eight wires and a gigabit switch, and check with this",
            f"ethtool {name}",
            f"/sys/class/net/{name}/speed; `coeld plan` predicts the speed with each kind of link",
        )
    if better_us := _better_coalescing_us(adapter):
        delay = better_us * RX_USECS_UNITS.get(adapter.driver, 1)
        yield _suggestion(
            f"interrupt coalescing on {name} delays packets by up to {adapter.coalesce_us} µs",
            at_each_boot(f"coalescing-{name}", f"ethtool -C {name} rx-usecs {delay}", root),
            "https://github.com/tiagofreire-pt/rpi_uputronics_stratum1_chrony (system tuning)",
        )
    if adapter.eee:
        yield _suggestion(
            f"Energy-Efficient Ethernet on {name} adds latency, and some switches then lose up to "
            "a fifth of the packets. Turning it off interrupts the link for a few seconds",
            eee_off(name, adapter.driver in PI_DRIVERS, root),
            "https://github.com/raspberrypi/linux/issues/7511",
        )
    if adapter.power_save:
        yield _suggestion(
            f"Wi-Fi power saving on {name} holds packets back until the radio wakes up",
            wifi_power_save_off(name, root),
            "https://wireless.wiki.kernel.org/en/users/documentation/dynamic-power-save",
        )
