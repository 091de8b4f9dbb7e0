"""Translates a request's reasoning effort into the variables of a chat template, or a budget. Pure.

Families name their levels differently, and their templates refuse other names: gpt-oss has low,
medium and high, Qwen3.8 low, medium and xhigh, and Qwen4 off, low, high and xhigh.
"""

import re
from typing import Any, Final

from coeld.store.capabilities import can_think
from coeld.wire.requests import Effort, GenerationRequest

OFF: Final = "off"
USUAL_LEVELS: Final = frozenset(("low", "medium", "high"))
QUOTED_LEVEL: Final = re.compile(r"""['"](off|low|medium|high|xhigh)['"]""")
NEAREST: Final[dict[Effort, tuple[str, ...]]] = {
    "none": (OFF, "low"),
    "minimal": ("low",),
    "low": ("low",),
    "medium": ("medium", "high"),
    "high": ("high", "xhigh"),
    "xhigh": ("xhigh", "high"),
    "max": ("xhigh", "high"),
}
"""Each effort becomes the first of these levels that the template has."""
BUDGET_TOKENS: Final[dict[Effort | None, int]] = {"minimal": 128, "low": 512, "medium": 2048}
"""These efforts limit the reasoning of a model whose template has no levels."""
SWITCH: Final = re.compile(r"\benable_thinking\b|\b(el)?if thinking *-?%|\bthinking is defined\b")
"""Matches a template that can turn reasoning off."""


def levels_of(template: str) -> frozenset[str]:
    """Return a template's levels. One that goes beyond the usual levels spells out its own."""
    named = frozenset(QUOTED_LEVEL.findall(template))
    return named if "xhigh" in named else USUAL_LEVELS


def effort_variables(template: str, ask: GenerationRequest) -> dict[str, Any]:
    """Return the variables that set the reasoning effort in the templates of several families."""
    if ask.effort is None:
        return {}
    levels, nearest, thinks = levels_of(template), NEAREST[ask.effort], ask.effort != "none"
    if OFF in levels and ask.template.get("enable_thinking", thinks) != thinks:
        return {}  # the request's own variable wins, and a level would contradict it
    level = next((one for one in nearest if one in levels), nearest[-1])
    return {"enable_thinking": thinks, "thinking": thinks, "reasoning_effort": level}


def budget_of(template: str, ask: GenerationRequest) -> int | None:
    """Return for how many tokens the model may reason, or None if there is no limit. The effort
    "none" gets the smallest budget if the template cannot turn reasoning off."""
    if (tokens := ask.reasoning_budget_tokens) is not None:
        return tokens if tokens >= 0 else None
    if ask.effort == "none" and not (SWITCH.search(template) or OFF in levels_of(template)):
        return min(BUDGET_TOKENS.values())
    if ask.effort_is_named and can_think(template) and "reasoning_effort" not in template:
        return BUDGET_TOKENS.get(ask.effort)
    return None
