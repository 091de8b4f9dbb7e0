"""Defines the measured numbers that travel unchanged from a device's sensors to all members.

`Resources`, `DeviceRecord`, `/status` and `/gossip` all hold this one struct, so a new number is a
field here and nowhere else. CONTRIBUTING.md has the recipe.
"""

from typing import Annotated, Final

from msgspec import Meta, Struct

Reading = Annotated[int, Meta(ge=0, lt=1 << 53)] | None
"""None means that the device does not report it: it lacks the sensor, or its release is older.
Members reject a whole record with a fraction or a negative number here."""


class Readings(Struct, frozen=True, omit_defaults=True):
    """Travels as a map without the fields that are None. Readers ignore unknown names."""

    memory_pressure_percent: Reading = None
    """For this part of the last minute, everything that could run waited for memory."""
    resident_mb: Reading = None
    """The daemon's processes have this much in memory, with shared pages counted once."""


NO_READINGS: Final = Readings()
