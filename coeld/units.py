"""Formats lengths of time and sizes for people, in the log and on the command line."""

from typing import Final

TIME_UNITS: Final = ("days", 86_400), ("h", 3600), ("min", 60)
SIZE_UNITS: Final = ("GB", 10**9), ("MB", 10**6)


def duration_text(seconds: float) -> str:
    """Return a text such as "0.4 s", "97 s", "3.3 min", "37 min" or "20 days"."""
    unit, unit_s = next((each for each in TIME_UNITS if seconds >= 2 * each[1]), ("s", 1))
    amount = seconds / unit_s
    return f"{round(amount, 1 if amount < 10 else 0):,g} {unit}"


def size_text(size_bytes: float) -> str:
    """Return a text such as "48.0 kB", "270.9 MB" or "1.4 GB"."""
    unit, unit_bytes = next((each for each in SIZE_UNITS if size_bytes >= each[1]), ("kB", 10**3))
    return f"{size_bytes / unit_bytes:,.1f} {unit}"
