"""Checks this device directly for `coeld doctor`: its Python, clock, swap and firewall."""

import ipaddress
import platform
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import coeld
from coeld.diagnosis.checks import machine
from coeld.host.gpu import install_command
from coeld.host.processes import without_secrets
from coeld.host.sensors import Sensors
from coeld.host.small_files import text
from coeld.settings.config import Config
from coeld.settings.network import is_loopback
from coeld.sizing.context import CACHE_SHARE
from coeld.store.store import Store
from coeld.trust import ciphers
from coeld.units import size_text
from coeld.wire.status import Check
from coeld.wire.status_host import SensorsStatus

GPU_ROOM_MIN: Final = 2 / 3
"""This part of the weights' size holds a third of them, since K-quants double on a GPU."""
SWAPPED_BYTES: Final = 50_000_000
"""If more of the engine is swapped out, it is the model, which is then read for each token."""
ALLOW_LOCKING: Final = (
    "To let coeld lock its weights in memory, install the service (`coeld service install`), or "
    'run `echo "$USER - memlock unlimited" | sudo tee /etc/security/limits.d/coeld.conf` and log '
    "in again. A container needs --ulimit memlock=-1."
)
PYTHONS: Final = ((3, 11), (3, 14))
SYSTEMCTL_S: Final = 10.0


def python() -> Check:
    least, last = PYTHONS
    known = least <= sys.version_info[:2] <= last
    advice = f"coeld needs Python 3.{least[1]} to 3.{last[1]}: install it with one of these."
    return Check("python", platform.python_version(), "" if known else advice)


def clock() -> Iterator[Check]:
    """Detects a clock that is behind the files' times. A Raspberry Pi's clock stops while it is
    off."""
    if time.time() < Path(coeld.__file__).stat().st_mtime:
        advice = "Certificates look invalid then. Set it: sudo timedatectl set-ntp true"
        yield Check("clock", f"{time.strftime('%Y-%m-%d %H:%M')} is in the past", advice)


def cipher() -> Iterator[Check]:
    if not ciphers.has_aes() and not ciphers.can_order_ciphers():
        yield Check(
            "suggestion",
            "weights are transferred slowly, because this processor has no AES instructions and "
            "this Python cannot select ChaCha20. Install coeld with the system's Python instead",
        )


def without_daemon(config: Config, store: Store) -> Iterator[Check]:
    """Checks the machine directly, when no daemon reports on it."""
    sensors = Sensors(config.memory.budget_mb, config.device.battery_percent, store.root)
    sensors.sample()
    yield from machine(sensors.status())


def suggest_kv_bits(used: int, automatic: int) -> Iterator[Check]:
    """Older settings files have 16 written out. It may also be a choice, so no check fails."""
    if used != automatic:
        why = (
            "an 8-bit KV cache makes this model's long prompts faster, and takes half the memory"
            if automatic == 8
            else "the 8-bit KV cache may make this model's answers worse"
        )
        yield Check("suggestion", f'{why}: write `kv_cache_bits = "auto"` under [engine]')


def suggest_gpu(config: Config, sensors: SensorsStatus, weights_bytes: int) -> Iterator[Check]:
    """Suggest a GPU that has room for copies of this device's weights: converting experts for each
    batch can cost more than their product. This is no advice that fails the check."""
    memory = sensors.memory
    shared = memory.available_bytes - CACHE_SHARE * memory.total_bytes
    rooms = [
        shared if gpu.memory_free_bytes is None else gpu.memory_free_bytes for gpu in sensors.gpus
    ]
    if config.engine.gpu == "off" and 0 < GPU_ROOM_MIN * weights_bytes <= max(rooms, default=0):
        yield Check(
            "suggestion",
            "the GPU may read prompts faster, though answers then differ slightly: "
            f'write `gpu = "auto"` under [engine], and run: {install_command()}',
        )


def swap(engine: Path) -> Iterator[Check]:
    """`engine` is the folder of the engine's process in /proc."""
    found = re.search(r"^VmSwap:\s*(\d+) kB", text(engine / "status"), re.M)
    swapped_bytes = int(found[1]) * 1024 if found else 0
    if swapped_bytes > SWAPPED_BYTES:
        advice = "Each token waits for the disk: end other programs, or choose a smaller model."
        if not re.search(r"^Max locked memory\s+unlimited", text(engine / "limits"), re.M):
            advice += f" {ALLOW_LOCKING}"
        yield Check("swap", f"{size_text(swapped_bytes)} of the engine are swapped out", advice)


def firewall(host: str) -> Iterator[Check]:
    """Suggests opening the firewall of a device that should be reachable but sees no other."""
    if is_loopback(host):
        return
    try:
        around = ipaddress.ip_network(f"{host}/24" if ":" not in host else f"{host}/64", False)
    except ValueError:
        return
    if "ENABLED=yes" in text(Path("/etc/ufw/ufw.conf")):
        advice = f"If it blocks them: sudo ufw allow from {around}"
        yield Check("firewall", "ufw is on, and no other device was found", advice)
    elif _runs("firewalld"):
        command = f"sudo firewall-cmd --permanent --zone=trusted --add-source={around}"
        advice = f"If it blocks them: {command} && sudo firewall-cmd --reload"
        yield Check("firewall", "firewalld is on, and no other device was found", advice)


def _runs(service: str) -> bool:
    command = ["systemctl", "is-active", "--quiet", service]
    try:
        done = subprocess.run(
            command, capture_output=True, env=without_secrets(), timeout=SYSTEMCTL_S, check=False
        )
        return done.returncode == 0
    except (OSError, subprocess.TimeoutExpired):
        return False
