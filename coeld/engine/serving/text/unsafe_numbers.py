"""Finds the numbers in a JSON schema that llguidance must never see. Pure."""

from decimal import Decimal
from typing import Any, Final

UPPER_BOUNDS: Final = frozenset(("const", "enum", "maximum", "exclusiveMaximum"))
LOWEST: Final = -(1 << 63) + 1024
"""A lower number rounds to the smallest 64-bit integer, which llguidance negates until its stack
overflows."""
DIVISOR_COST_MAX: Final = 2 * 10**12
"""llguidance explores the remainders of `multipleOf`. Near this limit that takes hundreds of MB,
which is all that a board can spare."""


def unsafe_number(value: Any, is_bound: bool = False) -> str:
    """Describe the first such number, or return "". A reference can make any object a schema."""
    if isinstance(value, list):
        found = (unsafe_number(one, is_bound) for one in value)
    elif not isinstance(value, dict):
        is_low = is_bound and isinstance(value, int | float) and value < LOWEST
        return f"a constant or a maximum must be at least {LOWEST}" if is_low else ""
    elif is_costly_divisor(value.get("multipleOf")):
        return "multipleOf has too many digits"
    else:
        found = (unsafe_number(one, is_bound or key in UPPER_BOUNDS) for key, one in value.items())
    return next(filter(None, found), "")


def is_costly_divisor(divisor: Any) -> bool:
    """Trailing zeros cost less than other digits."""
    if type(divisor) not in (int, float):
        return False
    significand = int("".join(map(str, Decimal(str(divisor)).normalize().as_tuple().digits)))
    return bool(significand * max(significand, abs(divisor)) > DIVISOR_COST_MAX)
