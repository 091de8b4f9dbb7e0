"""Names this device's board, processor, operating system and kernel, for reports."""

import os
import platform
import re
from pathlib import Path
from typing import Final

from coeld.host.small_files import text

BOARD_FILES: Final = Path("/proc/device-tree/model"), Path("/sys/class/dmi/id/product_name")


def system_facts() -> dict[str, str]:
    """Returns nothing that identifies the device, such as a host name or serial number."""
    boards = (text(path).strip("\0 \n") for path in BOARD_FILES)
    names = re.findall(r"^(?:model name|CPU part)\s*: (.+)", text(Path("/proc/cpuinfo")), re.M)
    try:
        system = platform.freedesktop_os_release()["PRETTY_NAME"]
    except OSError:
        system = "unknown"
    return {
        "board": next(filter(None, boards), "unknown"),
        "processor": ", ".join([*sorted({*names}), platform.machine(), f"{os.cpu_count()} CPUs"]),
        "system": system,
        "kernel": platform.release(),
    }
