"""How families write calls of tools: what their prompts say of it, and what they were trained on.

A model is recognized by the marks in its chat template. One whose template knows no tools is told
to write as Qwen and Hermes do.
"""

from typing import Final, NamedTuple


class Dialect(NamedTuple):
    """Several calls are `begin`, one, `between`, one, …, `end`; one is `name`, its name,
    `arguments`, these, `after`."""

    begin: str
    between: str
    end: str
    name: str = '{"name": "'
    arguments: str = '", "arguments": '
    after: str = "}"


HERMES: Final = Dialect("<tool_call>\n", "\n</tool_call>\n<tool_call>\n", "\n</tool_call>")
"""Qwen, Hermes, Granite 4, SmolLM3."""
GRANITE: Final = Dialect("<|tool_call|>[", ", ", "]")
MISTRAL: Final = Dialect("[TOOL_CALLS][", ", ", "]")
MISTRAL_NAMED: Final = Dialect("[TOOL_CALLS]", "[TOOL_CALLS]", "", "", "[ARGS]", "")
LLAMA: Final = Dialect("", "; ", "", arguments='", "parameters": ')
HARMONY: Final = Dialect(
    "<|channel|>commentary to=functions.", "", "", "", " <|constrain|>json<|message|>", ""
)
"""gpt-oss. One call at a time."""

SIGNS: Final = (
    ("[ARGS]", MISTRAL_NAMED),
    ("[TOOL_CALLS]", MISTRAL),
    ("<|tool_call|>", GRANITE),
    ("<tool_call>", HERMES),
    ("<|python_tag|>", LLAMA),
    ("ipython", LLAMA),
)
"""What in a template tells the dialect; the first counts."""


def dialect_of(template: str) -> Dialect:
    if "tools" not in template:
        return HERMES
    return next((dialect for sign, dialect in SIGNS if sign in template), HERMES)


def can_think(template: str) -> bool:
    """Whether a model with this chat template can reason before it answers."""
    return any(sign in template for sign in ("<think>", "[THINK]", "<|channel|>"))
