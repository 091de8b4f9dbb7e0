"""Finds the numbers in a JSON schema that llguidance must never see. Pure."""

from collections.abc import Iterator
from decimal import Decimal
from typing import Any, Final
from urllib.parse import unquote

from coeld.constraint_limits.subschemas import DEFINITIONS, MEMBERS

UPPER_BOUNDS: Final = frozenset(("const", "enum", "maximum", "exclusiveMaximum"))
SAMPLES: Final = frozenset(("default", "example", "examples"))
"""These keywords hold data that llguidance does not compile."""
BY_NAME: Final = frozenset((*MEMBERS, *DEFINITIONS, "dependencies", "dependentSchemas"))
"""The keys of these objects are names, not keywords."""
LOWEST: Final = -(1 << 63) + 1024
"""A lower number rounds to the smallest 64-bit integer, which llguidance negates until its stack
overflows."""
DIVISOR_MAX: Final = 1 << 17
ROUND_DIVISOR_MAX: Final = 10**12
"""llguidance explores the remainders of `multipleOf`, which takes up to a second and 80 MB below
the first limit. It needs few of them for a number with only two significant digits."""


def unsafe_number(schema: Any) -> str:
    """Describe the first such number, or return "". A reference can make any object a schema, even
    an example."""
    if not _first_unsafe(schema, frozenset()):
        return ""
    steps = {step for ref in _references(schema) for step in unquote(ref).split("/")}
    return _first_unsafe(schema, SAMPLES - steps)


def _first_unsafe(
    value: Any, skipped: frozenset[str], is_bound: bool = False, has_names: bool = False
) -> str:
    if isinstance(value, list):
        found = (_first_unsafe(one, skipped, is_bound) for one in value)
    elif not isinstance(value, dict):
        is_low = is_bound and isinstance(value, int | float) and value < LOWEST
        return f"a constant or a maximum must be at least {LOWEST}" if is_low else ""
    elif is_costly_divisor(value.get("multipleOf")):
        return "multipleOf has too many digits"
    else:
        found = (
            _first_unsafe(
                one, skipped, is_bound or key in UPPER_BOUNDS, key in BY_NAME and not has_names
            )
            for key, one in value.items()
            if has_names or key not in skipped or is_bound
        )
    return next(filter(None, found), "")


def _references(value: Any) -> Iterator[str]:
    if isinstance(value, dict) and isinstance(value.get("$ref"), str):
        yield value["$ref"]
    if isinstance(value, dict | list):
        for one in value.values() if isinstance(value, dict) else value:
            yield from _references(one)


def is_costly_divisor(divisor: Any) -> bool:
    if type(divisor) not in (int, float):
        return False
    significand = int("".join(map(str, Decimal(str(divisor)).normalize().as_tuple().digits)))
    most = ROUND_DIVISOR_MAX // max(1, significand) if significand < 100 else DIVISOR_MAX
    return bool(max(significand, abs(divisor)) > most)
