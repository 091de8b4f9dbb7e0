"""Labels the `Readings` of devices, for `coeld status` and `coeld gossip`."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from coeld.sizing.readings import Readings


class _Figure(NamedTuple):
    label: str
    value: int | None
    unit: str = ""

    @property
    def text(self) -> str:
        return "not reported" if self.value is None else f"{self.value:,} {self.unit}".rstrip()


def _figures(readings: Readings) -> Iterator[_Figure]:
    yield _Figure("resident memory", readings.resident_mb, "MB")
    yield _Figure("memory pressure", readings.memory_pressure_percent, "%")


def readings_text(readings: Readings) -> str:
    """List the readings that one device reports."""
    reported = (each for each in _figures(readings) if each.value is not None)
    return ", ".join(f"{each.label} {each.text}" for each in reported)


def readings_lines(devices: Sequence[tuple[str, Readings]]) -> Iterator[str]:
    """Yield a line for each reading that is above 0 on any of these named devices."""
    names = [name for name, _ in devices]
    for figures in zip(*(_figures(readings) for _, readings in devices), strict=True):
        if any(each.value for each in figures):
            values = (f"{name} {each.text}" for name, each in zip(names, figures, strict=True))
            yield f"{figures[0].label}: {', '.join(values)}"
