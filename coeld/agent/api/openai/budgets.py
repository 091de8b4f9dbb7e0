"""Lists the request fields that limit reasoning, which every protocol takes. Pure."""

from typing import Annotated, Any, Final

from msgspec import Meta

Budget = Annotated[int, Meta(ge=-1)]
"""Limits the tokens of reasoning; -1 sets no limit."""
BudgetMessage = Annotated[str, Meta(max_length=4096)]
BUDGET_MAX: Final = 1 << 24
"""A larger budget counts as this one. Clients send their largest integer for "no limit"."""
BUDGET_FIELDS: Final = (
    "reasoning_budget_tokens",
    "thinking_budget_tokens",
    "thinking_token_budget",
)
"""llama.cpp has the first two, and vLLM the third."""
NESTED_FIELDS: Final = {"reasoning": "max_tokens", "thinking": "budget_tokens"}
"""OpenRouter and Anthropic have the budget within these objects."""


def first_budget(*given: int | None) -> int | None:
    return next((min(tokens, BUDGET_MAX) for tokens in given if tokens is not None), None)


def nested_budgets(fields: dict[str, Any]) -> dict[str, dict[str, int]]:
    """Return the objects that have a valid budget, without their other keys."""
    found = {}
    for name, key in NESTED_FIELDS.items():
        tokens = outer.get(key) if isinstance(outer := fields.get(name), dict) else None
        if type(tokens) is int and tokens >= -1:
            found[name] = {key: tokens}
    return found


def without_nested_budgets(fields: dict[str, Any]) -> dict[str, Any]:
    """Return what `nested_budgets` leaves unread."""
    return fields | {
        name: {key: value for key, value in fields[name].items() if key not in read}
        for name, read in nested_budgets(fields).items()
    }
