"""Finds the GPUs of this machine, and reads their load and their dedicated memory.

NVIDIA's are read through NVML. A Jetson's NVML reports little but a name, so its driver's files are
read too: `load` in thousandths and, below devfreq, clocks in hertz. Its GPU shares the machine's
memory. Others are found by their render nodes. Sources: docs.nvidia.com, NVML API reference, and
the Jetson Linux developer guide, clock frequency and power management.
"""

import contextlib
import importlib
import importlib.util
import os
import shlex
import shutil
import sys
from pathlib import Path
from typing import Any, Final

from msgspec import structs

from coeld.host.small_files import ROOT, exists, matching, number, text
from coeld.wire.status_host import Gpu

PACKAGES: Final = "onnxruntime-ep-webgpu>=0.4,<1", "onnxruntime>=1.32"
"""These make up the extra `gpu`."""
GPUS_MAX: Final = 16
"""At most this many GPUs are listed, which is more than any home machine has."""
JETSON_LOADS: Final = (
    "sys/devices/platform/gpu.0/load",  # Orin; a link on newer systems
    "sys/devices/platform/bus@0/17000000.gpu/load",  # Orin, JetPack 6
    "sys/devices/platform/17000000.gpu/load",
    "sys/devices/gpu.0/load",  # Nano, TX2, Xavier
)
WSL: Final = "usr/lib/wsl/lib/libnvidia-ml.so.1", "dev/dxg"
"""WSL 2 uses the driver of Windows, through this library and one device file for all vendors."""
DEVFREQ: Final = "sys/class/devfreq"
JETSON_CLOCKS: Final = ("*.gpu", "*.ga10b", "*.gv11b", "*.gp10b", "*.gm20b")
VENDORS: Final = {"0x1002": "AMD", "0x10de": "NVIDIA", "0x8086": "Intel"}
"""Maps PCI vendor ids to names."""
DEDICATED_BYTES_MIN: Final = 2 << 30
"""Less is what the firmware sets aside for an integrated GPU, which also uses system memory."""


class GpuSensor:
    """Opens NVML once, if it is there; `read` is cheap."""

    def __init__(self, root: Path = ROOT, nvml: Any = None) -> None:
        """`nvml` stands in for the module pynvml."""
        self._root, self._nvml = root, nvml or _import_nvml(root)
        self._handles: list[Any] = []
        if self._nvml:
            with contextlib.suppress(self._nvml.NVMLError):
                self._nvml.nvmlInit()
                count = min(GPUS_MAX, self._nvml.nvmlDeviceGetCount())
                self._handles = [self._nvml.nvmlDeviceGetHandleByIndex(i) for i in range(count)]

    def read(self) -> list[Gpu]:
        found = [self._nvidia(handle) for handle in self._handles]
        if jetson := _jetson(self._root):
            return [_completed(jetson, found[0]), *found[1:]] if found else [jetson]
        return found or _render_nodes(self._root)

    def _nvidia(self, handle: Any) -> Gpu:
        nvml = self._nvml

        def query(call: Any, *arguments: Any) -> Any:
            try:
                return call(handle, *arguments)
            except nvml.NVMLError:  # not every device supports every query
                return None

        name = query(nvml.nvmlDeviceGetName) or "NVIDIA"
        memory = query(nvml.nvmlDeviceGetMemoryInfo)
        use = query(nvml.nvmlDeviceGetUtilizationRates)
        return Gpu(
            name.decode() if isinstance(name, bytes) else str(name),
            use.gpu if use else None,
            memory.total if memory else None,
            memory.free if memory else None,
            query(nvml.nvmlDeviceGetTemperature, nvml.NVML_TEMPERATURE_GPU),
            query(nvml.nvmlDeviceGetClockInfo, nvml.NVML_CLOCK_GRAPHICS),
        )


def install_command() -> str:
    """Return a shell command that installs the WebGPU provider for this installation."""
    has_pip = importlib.util.find_spec("pip") is not None
    is_own = sys.prefix != sys.base_prefix and os.access(sys.prefix, os.W_OK)
    if "STATE_DIRECTORY" in os.environ or not is_own or not (has_pip or shutil.which("uv")):
        return "sudo coeld service install --gpu auto"
    if has_pip:
        pip = shlex.join([sys.executable, "-m", "pip", "install", *PACKAGES])
        return f"PIP_EXTRA_INDEX_URL=' ' {pip}"  # see coeld.ui.service.rebuild.PIP_VARIABLES
    return shlex.join(["uv", "pip", "install", "--python", sys.executable, *PACKAGES])


def _completed(jetson: Gpu, nvml: Gpu) -> Gpu:
    """Fill in what a Jetson's files lack, except for memory: it has none of its own."""
    return structs.replace(
        jetson, celsius=jetson.celsius or nvml.celsius, clock_mhz=jetson.clock_mhz or nvml.clock_mhz
    )


def _import_nvml(root: Path) -> Any:
    """Imports pynvml if a driver is loaded and its device file can be opened, which the service's
    sandbox may forbid. Otherwise it would waste memory, and a Jetson's would print errors."""
    linux = "proc/driver/nvidia/version", "dev/nvmap" if _jetson(root) else "dev/nvidiactl"
    if any(
        (root / driver).exists() and os.access(root / device, os.R_OK | os.W_OK)
        for driver, device in (linux, WSL)
    ):
        with contextlib.suppress(ImportError):
            return importlib.import_module("pynvml")
    return None


def _render_nodes(root: Path) -> list[Gpu]:
    """Only amdgpu reports memory. Its load is not read, since that wakes a sleeping GPU."""
    found = []
    for device in matching(root, "sys/class/drm/renderD*/device")[:GPUS_MAX]:
        if vendor := VENDORS.get(text(f"{device}/vendor")):
            total, used = (number(f"{device}/mem_info_vram_{name}") for name in ("total", "used"))
            own, free = (total, total - used) if total >= DEDICATED_BYTES_MIN else (None, None)
            found.append(Gpu(f"{vendor} GPU", None, own, free))
    return found


def _jetson(root: Path) -> Gpu | None:
    model = text(f"{root}/proc/device-tree/model")
    load = next((path for name in JETSON_LOADS if exists(path := f"{root}/{name}")), None)
    if load is None or not model:
        return None
    clocks = [clock for name in JETSON_CLOCKS for clock in matching(root, f"{DEVFREQ}/{name}")]
    hertz = number(f"{clocks[0]}/cur_freq") if clocks else 0
    zones = matching(root, "sys/class/thermal/thermal_zone*")
    heat = [number(f"{zone}/temp", -1) for zone in zones if "gpu" in text(f"{zone}/type").lower()]
    celsius = round(heat[0] / 1000) if heat and heat[0] > 0 else None
    percent = min(100, number(load) // 10)
    return Gpu(model, percent, celsius=celsius, clock_mhz=hertz // 1_000_000 or None)
