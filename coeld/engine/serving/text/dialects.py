"""The tool-call formats of model families, and what one answer may consist of.

A format is recognized by the markers in the chat template. A model whose template has no tool
support is instructed to use the Hermes format.
"""

from collections.abc import Collection
from typing import Final, Literal, NamedTuple

from coeld.engine.serving.text.efforts import OFF, levels_of
from coeld.store.capabilities import CHANNEL, THINKING
from coeld.wire.requests import OutputFormat, Tool

LABELS: Final = {"<|channel>": "thought"}
"""What follows an opening marker and is not part of the reasoning."""
GEMMA_QUOTE: Final = '<|"|>'
GEMMA_CALL: Final = "call:"
ARGS: Final = "[ARGS]"
MESSAGE: Final = "<|message|>"
CHANNEL_ENDS: Final = ("<|end|>", "<|call|>", "<|start|>", CHANNEL)
FUNCTION: Final = "<function="
LFM_XML_OPENERS: Final = (FUNCTION, f"<tool_call>\n{FUNCTION}")
"""LFM2.5 sometimes answers with a call in Qwen's XML."""
FUNCTION_TAG, PARAM, END_PARAM = "<function", "<param", "</param>"
NAME: Final = ' name="'
"""MiniCPM5 has tokens for these tags, and this attribute follows the opening ones."""


class Dialect(NamedTuple):
    """How a family writes tool calls."""

    syntax: Literal["json", "named", "xml", "harmony", "python", "gemma", "params"]
    openers: tuple[str, ...] = ()
    """The documented marker first, then others that the models really write."""
    closers: tuple[str, ...] = ()
    listed: bool = False
    """Whether calls are documented to be a JSON list."""
    parallel: bool = True
    """Whether one turn may hold several calls."""
    forced_opening: str = ""
    """Ends the prompt when a call is required; the model continues inside the list."""
    ends_reasoning: bool = False
    """A call with the first opener ends reasoning that the model forgot to close."""
    tags: tuple[str, ...] = ()
    """Tokens of calls that also occur in ordinary text, as in `#include <functional>`."""
    token_only: bool = False
    """A spelled opener is text even at the start of an answer."""
    later_thoughts: tuple[str, ...] = ()
    """The tokens that begin and end reasoning, if the model also writes them within its text."""


HERMES: Final = Dialect("json", ("<tool_call>",), ("</tool_call>",), ends_reasoning=True)
"""Qwen, Hermes, Granite 4, SmolLM3."""
GRANITE: Final = Dialect(
    "json",
    ("<|tool_call|>", "<tool_call>", "<function_call>"),
    ("</tool_call>", "</function_call>"),
    listed=True,
    forced_opening="<tool_call>[",
)
"""Granite 3.1 does not write its documented marker, and omits calls when forced to."""
QWEN_CODER: Final = Dialect(
    "xml", ("<tool_call>", FUNCTION), ("</tool_call>",), ends_reasoning=True
)
"""Also Qwen3.5 and 3.6."""
QWEN4: Final = Dialect("xml", ("<tool_call>",), ("</tool_call>",), token_only=True)
"""As in Qwen4's own parser, a bare function after text, or a call within reasoning, is no call."""
MISTRAL: Final = Dialect("json", ("[TOOL_CALLS]",), listed=True)
MISTRAL_NAMED: Final = Dialect("named", ("[TOOL_CALLS]",))
LLAMA: Final = Dialect("json", ("<|python_tag|>",), parallel=False)
"""The marker is optional."""
HARMONY: Final = Dialect("harmony", parallel=False)
"""gpt-oss."""
LFM: Final = Dialect(
    "python", ("<|tool_call_start|>",), ("<|tool_call_end|>",), ends_reasoning=True
)
GEMMA: Final = Dialect(
    "gemma",
    ("<|tool_call>",),
    ("<tool_call|>",),
    ends_reasoning=True,
    later_thoughts=("<|channel>", "<channel|>"),
)
MINICPM: Final = Dialect(
    "params",
    (FUNCTION_TAG + NAME,),
    ("</function>",),
    ends_reasoning=True,
    tags=(FUNCTION_TAG, "</function>", PARAM, END_PARAM),
)

SIGNS: Final = (
    (ARGS, MISTRAL_NAMED),
    ("[TOOL_CALLS]", MISTRAL),
    ("<|tool_call|>", GRANITE),
    ("<parameter=", QWEN_CODER),
    (PARAM + NAME, MINICPM),
    ("<tool_call>", HERMES),
    ("<|python_tag|>", LLAMA),
    ("ipython", LLAMA),
    ("<|tool_call>", GEMMA),
    ("<|tool_call_start|>", LFM),
    ("List of tools: ", LFM),  # the older templates print no calls
)
"""What in a template tells the dialect; the first counts."""
ASSISTANT_MARKS: Final = frozenset(
    (*THINKING, *THINKING.values(), ARGS, "[CALL_ID]", GEMMA_QUOTE)
).union(*(dialect.openers + dialect.closers + dialect.tags for _, dialect in SIGNS))
"""Markers of reasoning and calls, which clients may send back as part of an assistant's text. None
of them begins or ends a turn."""
MARKS: Final = ASSISTANT_MARKS | {"<|constrain|>", MESSAGE, *CHANNEL_ENDS}
"""Markers that the parser must see even where they are special tokens."""


class Thoughts(NamedTuple):
    """What they begin and end with, where a model thinks before it answers."""

    begin: str
    """Empty: the prompt has begun them."""
    end: str


class Expected(NamedTuple):
    """What an answer may consist of. Its grammar and its parser are both built from this."""

    dialect: Dialect = HERMES
    tools: tuple[Tool, ...] = ()
    required: bool = False
    """It must be a tool call."""
    parallel: bool = True
    form: OutputFormat | None = None
    thoughts: Thoughts | None = None
    in_reasoning: bool = False
    """It continues reasoning of which the client has the beginning."""
    withheld: tuple[Tool, ...] = ()
    """The prompt shows these tools, but the answer may call none."""
    tokens: frozenset[str] = frozenset()
    """These markers have tokens of their own."""

    @property
    def opener_in_reasoning(self) -> str:
        """The opener of a call that ends reasoning; empty if none does."""
        return self.dialect.openers[0] if self.tools and self.dialect.ends_reasoning else ""


def token_of(mark: str) -> str:
    """Return the part of a marker that may be a token."""
    return mark.removesuffix(NAME)


def dialect_of(template: str, added_tokens: Collection[str]) -> Dialect:
    """Qwen4's template differs from those of its predecessors in having the effort "off"."""
    if "tools" not in template:
        return HERMES
    found = next((dialect for sign, dialect in SIGNS if sign in template), HERMES)
    if found is QWEN_CODER and OFF in levels_of(template) and QWEN4.openers[0] in added_tokens:
        return QWEN4
    return found


def syntax_of(calls: str, dialect: Dialect) -> str:
    """Return the syntax of the text of an answer's calls."""
    is_xml = dialect is LFM and calls.lstrip().startswith(LFM_XML_OPENERS)
    return "xml" if is_xml else dialect.syntax


def thoughts_after(prompt: str, prefill: str, template: str) -> Thoughts | None:
    """How the model may think in answer to this prompt. Only the template can turn that off, by
    closing the thought: LFM2.5 has no switch, and Gemma opens one after every tool result."""
    prompt = prompt.rstrip()
    for begin, end in THINKING.items():
        known = begin in template or end in template
        opened = prompt.removesuffix(LABELS.get(begin, "")).endswith(begin)
        prefilled = prefill.startswith(begin if known else f"{begin}\n") and end not in prefill
        if opened or prefilled:
            return Thoughts("", end)
        if known and not (prefill or prompt.endswith(end)):
            return Thoughts(begin, end)
    return None
