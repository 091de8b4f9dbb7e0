"""Fakes what the sensors read: files of sysfs, and NVML."""

from pathlib import Path
from typing import Any


def tree(root: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


class FakeNvml:
    """Two devices, of which the second answers no question but its name."""

    NVML_TEMPERATURE_GPU, NVML_CLOCK_GRAPHICS = 0, 0

    class NVMLError(Exception):
        pass

    class Memory:
        total, free = 8_000_000_000, 5_000_000_000

    class Use:
        gpu = 37

    def __init__(self, driver: bool = True) -> None:
        self.driver = driver

    def nvmlInit(self) -> None:  # noqa: N802 - NVML's names
        if not self.driver:
            raise self.NVMLError("Driver Not Loaded")

    def nvmlDeviceGetCount(self) -> int:  # noqa: N802
        return 2

    def nvmlDeviceGetHandleByIndex(self, index: int) -> int:  # noqa: N802
        return index

    def nvmlDeviceGetName(self, handle: int) -> str | bytes:  # noqa: N802
        return "RTX 4060" if handle == 0 else b"Tesla M40"

    def nvmlDeviceGetMemoryInfo(self, handle: int) -> Memory:  # noqa: N802
        return self._first(handle, self.Memory())

    def nvmlDeviceGetUtilizationRates(self, handle: int) -> Use:  # noqa: N802
        return self._first(handle, self.Use())

    def nvmlDeviceGetTemperature(self, handle: int, kind: int) -> int:  # noqa: N802
        return self._first(handle, 55)

    def nvmlDeviceGetClockInfo(self, handle: int, kind: int) -> int:  # noqa: N802
        return self._first(handle, 2460)

    def _first(self, handle: int, value: Any) -> Any:
        if handle:
            raise self.NVMLError("Not Supported")
        return value


def thermal_zone(root: Path, name: str, celsius: int, passive: dict[int, str]) -> Path:
    """`passive`: the cooling device of each passive trip point, by degrees; "" for none."""
    zone = root / f"sys/class/thermal/thermal_zone{len([*root.glob('sys/class/thermal/*')])}"
    tree(zone, {"type": name, "temp": f"{celsius}000"})
    for n, (limit, device) in enumerate(passive.items()):
        tree(zone, {f"trip_point_{n}_type": "passive", f"trip_point_{n}_temp": f"{limit}000"})
        if device:
            tree(zone, {f"cdev{n + 3}_trip_point": f"{n}\n", f"cdev{n + 3}/type": device})
    return zone
