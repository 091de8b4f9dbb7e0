"""Applies an alias's defaults to a parsed request, of whichever protocol. Pure."""

from collections.abc import Iterator

from msgspec.structs import replace

from coeld.agent.api.openai.request import REPEAT_LAST_N, ParsedBody
from coeld.wire.defaults import Defaults
from coeld.wire.requests import Effort, GenerationRequest, Message


def with_defaults(asked: ParsedBody, defaults: Defaults) -> Iterator[GenerationRequest]:
    """Fill in what the request leaves out. Each choice of a request gets its own seed."""
    choices = len(asked.asks) // asked.prompts
    defaults = defaults.without(asked.overrides)
    for at, ask in enumerate(asked.asks):
        own_window = "repeat_last_n" in asked.overrides
        window = ask.penalty_window if own_window else _penalty_window(ask, defaults)
        yield replace(_filled(ask, defaults, at % choices), penalty_window=window)


def _filled(ask: GenerationRequest, defaults: Defaults, choice: int) -> GenerationRequest:
    options = {
        "temperature": defaults.temperature,
        "top_k": defaults.top_k and max(0, defaults.top_k),
        "top_p": defaults.top_p,
        "min_p": defaults.min_p,
        "repetition_penalty": defaults.repeat_penalty,
        "frequency_penalty": defaults.frequency_penalty,
        "presence_penalty": defaults.presence_penalty,
        "seed": None if defaults.seed is None else defaults.seed + choice,
        "max_tokens": defaults.num_predict,
        "truncate": True if defaults.num_ctx else None,
        "kl_budget": defaults.kl_budget,
        "schema_descriptions": defaults.schema_descriptions,
        "reasoning_budget_tokens": defaults.reasoning_budget_tokens,
    }
    is_free_text = ask.form is None and ask.tool_choice != "required"
    return replace(
        ask,
        **{name: value for name, value in options.items() if getattr(ask, name) is None},
        messages=_messages(ask, defaults),
        effort=_effort(defaults) or ask.effort,
        effort_is_named=isinstance(defaults.think, str) or ask.effort_is_named,
        continue_final=ask.continue_final or bool(defaults.continue_final_message and is_free_text),
        stop=ask.stop or defaults.stop,
        context_tokens=ask.context_tokens or defaults.num_ctx or 0,
    )


def _effort(defaults: Defaults) -> Effort | None:
    if isinstance(defaults.think, bool):
        return "medium" if defaults.think else "none"
    return defaults.think


def _penalty_window(ask: GenerationRequest, defaults: Defaults) -> int | None:
    if defaults.repeat_last_n is not None:
        return 1 << 24 if defaults.repeat_last_n == -1 else defaults.repeat_last_n
    penalties = defaults.repeat_penalty, defaults.frequency_penalty, defaults.presence_penalty
    if any(penalties) and ask.repetition_penalty is None:
        return REPEAT_LAST_N
    return ask.penalty_window


def _messages(ask: GenerationRequest, defaults: Defaults) -> tuple[Message, ...] | None:
    """As in Ollama, a leading system message replaces the alias's."""
    if not ask.messages:
        return ask.messages
    given = ask.messages
    start = next((at for at, one in enumerate(given) if one.role != "system"), len(given))
    system = given[:start]
    if not system and defaults.system:
        system = (Message(role="system", content=defaults.system),)
    examples = () if ask.context else defaults.messages  # the context has them already
    earlier = (Message(role=m.role, content=m.content, reasoning=m.thinking) for m in examples)
    return *system, *earlier, *given[start:]
