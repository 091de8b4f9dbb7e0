"""Translates llama.cpp's `samplers`, a chain of steps, into sampling options. Pure.

A step that is not in the chain is turned off. The others must come in an order that
coeld.engine.core.sampler has.
"""

from typing import Any, Final

from coeld.errors import BadRequest

OFF: Final[dict[str, dict[str, Any]]] = {
    "penalties": {
        "repeat_penalty": 1,
        "repetition_penalty": 1,
        "frequency_penalty": 0,
        "presence_penalty": 0,
    },
    "top_k": {"top_k": 0},
    "top_p": {"top_p": 1},
    "min_p": {"min_p": 0},
    "temperature": {"temperature": 1},
}
"""Maps each step, in the usual order, to the values that turn it off."""
OTHER_ORDERS: Final = (
    ("penalties", "temperature", "top_k", "top_p", "min_p"),
    ("penalties", "top_k", "temperature", "top_p", "min_p"),
)
"""These are the same as not `temperature_last`."""
IDLE: Final = frozenset(("dry", "top_n_sigma", "typ_p", "typical_p", "tfs_z", "xtc", "adaptive_p"))
"""These steps do nothing, since the fields that would turn them on are refused."""
INFILL: Final = "infill"
"""This step keeps only very likely tokens. Greedy sampling stands in for it."""
LETTERS: Final = {
    "e": "penalties", "k": "top_k", "p": "top_p", "m": "min_p", "t": "temperature", "d": "dry",
    "s": "top_n_sigma", "y": "typ_p", "x": "xtc", "a": "adaptive_p", "i": INFILL,
}  # fmt: skip
"""A chain may also be a string of these."""
STEPS_MAX: Final = 64
NAMES: Final = {"temp": "temperature", "nucleus": "top_p", "typical": "typ_p", "typ": "typ_p"}


def steps_of(chain: object) -> list[str]:
    """Raises BadRequest."""
    if isinstance(chain, str | list) and len(chain) > STEPS_MAX:
        raise BadRequest(
            f"samplers: at most {STEPS_MAX} steps are allowed. Send fewer.", "samplers"
        )
    if isinstance(chain, str):
        return [LETTERS.get(letter, letter) for letter in chain]
    if not (isinstance(chain, list) and all(isinstance(name, str) for name in chain)):
        raise BadRequest("samplers: give a list of names, or a string of letters.", "samplers")
    return [NAMES.get(name, name.replace("-", "_")) for name in chain]


def sampler_fields(steps: list[str], given: dict[str, Any]) -> dict[str, Any]:
    """Return the fields that replace those `given`. Raises BadRequest."""
    if unknown := {*steps} - {*OFF, *IDLE, INFILL}:
        raise BadRequest(f"samplers: {min(unknown)[:64]!r} is not supported.", "samplers")
    fields = {name: off for step in OFF.keys() - {*steps} for name, off in OFF[step].items()}
    if INFILL in steps:
        return fields | {"temperature": 0}
    active = [step for step in steps if step in OFF and not _is_off(step, given)]
    for order in (tuple(OFF), *OTHER_ORDERS):
        if active == [step for step in order if step in active]:
            return fields | {"temperature_last": order[-1] == "temperature"}
    raise BadRequest(
        f"samplers: this order is not supported. Use {', '.join(OFF)}, or put temperature right "
        "after penalties.",
        "samplers",
    )


def _is_off(step: str, given: dict[str, Any]) -> bool:
    """Without a value, a penalty counts as off, and any other step as on."""
    return all(
        given.get(name, off if step == "penalties" else None) == off
        for name, off in OFF[step].items()
    )
