"""Recognizes a call by the name of an offered tool: at the start of an answer without a marker,
and after a marker that may only be mentioned. Pure.

A call's head is its text up to the arguments. The parser looks for the same heads that lead the
grammar into the rules here. Calls in JSON have their own heads (coeld.engine.serving.text.calls).
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from coeld.engine.serving.text.argument_rules import ArgumentRules, Lark
from coeld.engine.serving.text.calls import SPACE
from coeld.engine.serving.text.dialects import (
    ARGS,
    FUNCTION,
    GEMMA,
    GEMMA_CALL,
    LFM,
    LFM_XML_OPENERS,
    MISTRAL_NAMED,
    QWEN4,
    QWEN_CODER,
    Dialect,
    Expected,
)
from coeld.engine.serving.text.literal_rules import PARENTHESIS
from coeld.engine.serving.text.schemas import subschemas
from coeld.engine.serving.text.strings import either, literal
from coeld.wire.requests import Tool

PYTHON_HEAD: Final = "[{}("
XML_HEADS: Final = tuple(opener + "{}>\n" for opener in LFM_XML_OPENERS)
HEADS: Final[dict[Dialect, tuple[str, ...]]] = {
    LFM: (PYTHON_HEAD,),
    GEMMA: (GEMMA_CALL + "{}",),
    QWEN4: (FUNCTION + "{}>\n",),
    MISTRAL_NAMED: ("{}" + ARGS,),
}
"""A tool's name replaces the braces."""
HEADS_AFTER_OPENER: Final = {
    "python": PYTHON_HEAD,
    "gemma": HEADS[GEMMA][0],
    "named": HEADS[MISTRAL_NAMED][0],
    "xml": HEADS[QWEN4][0],
    "params": '{}">',
}
XML_SUBSCHEMAS_MAX: Final = 512
"""LFM2 may use XML only if its tools have at most this many subschemas, about 100 usual tools. A
second notation doubles the grammar, and llguidance allows only 65,000 symbols."""


def unmarked_heads(dialect: Dialect, tools: Sequence[Tool]) -> list[str]:
    heads = HEADS.get(dialect, ()) + (XML_HEADS if _also_in_xml(dialect, tools) else ())
    return [head.format(tool.name) for tool in tools for head in heads]


def head_after(opener: str, dialect: Dialect, name: str) -> str:
    """Return the head of a call that is not in JSON, from the end of its opener on."""
    return HEADS_AFTER_OPENER[dialect.syntax].format(name).removeprefix(opener)


def _also_in_xml(dialect: Dialect, tools: Sequence[Tool]) -> bool:
    sizes = (len(subschemas(tool.parameters)) for tool in tools)
    return dialect is LFM and sum(sizes) <= XML_SUBSCHEMAS_MAX


class UnmarkedRules:
    """Writes the grammar of such answers."""

    def __init__(
        self,
        expected: Expected,
        lark: Lark,
        arguments: Mapping[str, str],
        mark: Callable[[str], str],
    ) -> None:
        """`arguments` has each tool's rule in the family's notation, and `mark` returns the rule
        for a marker."""
        self._expected, self._lark, self._arguments, self._mark = expected, lark, arguments, mark

    def answers(self) -> list[str]:
        """Return a rule for each notation."""
        dialect, tools = self._expected.dialect, self._expected.tools
        if not tools or dialect not in HEADS:
            return []
        if _also_in_xml(dialect, tools):
            as_xml = {one.name: ArgumentRules(self._lark, one.parameters).as_xml() for one in tools}
            return [self._python(), self._xml(XML_HEADS, as_xml)]
        return [self._xml(HEADS[QWEN4], self._arguments) if dialect is QWEN4 else self.calls()]

    def calls(self) -> str:
        """Match calls in the notation of LFM2, Gemma or Mistral, from the first head on."""
        notations = {"python": self._python, "gemma": self._gemma, "named": self._named}
        return notations[self._expected.dialect.syntax]()

    def first_after(self, opener: str) -> str:
        """Match the head and the arguments of a call in XML or in MiniCPM's tags."""
        dialect = self._expected.dialect
        gap = "GAP?" if dialect.syntax == "params" else ""
        return either(
            f"{self._head(head_after(opener, dialect, name))} {gap} {rule}"
            for name, rule in self._arguments.items()
        )

    def _python(self) -> str:
        first = either(
            f"{self._head(PYTHON_HEAD.format(name))} {rule.removeprefix(PARENTHESIS)}"
            for name, rule in self._arguments.items()
        )
        more = self._more(f'"," WS? {self._later("", self._arguments)}')
        return f'{first} {more} "]" {self._mark(LFM.closers[0])}?'

    def _gemma(self) -> str:
        """A head ends at its first match. So if one name begins with another, it has the head of
        the shorter one."""
        firsts, stem = [], None
        for name in sorted(self._arguments):
            stem = stem if stem is not None and name.startswith(stem) else name
            rest = literal(name.removeprefix(stem))
            firsts.append(f"{self._head(GEMMA_CALL + stem)} {rest} {self._arguments[name]}")
        opener, close = self._mark(GEMMA.openers[0]), f"{self._mark(GEMMA.closers[0])}?"
        later = f"GAP? {opener}? {literal(GEMMA_CALL)} {self._later('', self._arguments)} {close}"
        return f"{either(firsts)} {close} {self._more(later)}"

    def _xml(self, heads: tuple[str, ...], arguments: Mapping[str, str]) -> str:
        first = either(
            f"{self._head(*(head.format(name) for head in heads))} {rule}"
            for name, rule in arguments.items()
        )
        opener = f"({self._mark(QWEN_CODER.openers[0])} GAP?)?"
        close = f'"</function>" (GAP? {self._mark(QWEN_CODER.closers[0])})?'
        call = self._later(literal(">\n"), arguments)
        return f"{first} {close} {self._more(f'GAP? {opener} {literal(FUNCTION)} {call} {close}')}"

    def _named(self) -> str:
        args, firsts = self._mark(ARGS), []
        for name, rule in self._arguments.items():
            as_token = f"{self._lark.terminal(f'/{SPACE}/ {literal(name)}')} {args}"
            firsts.append(f"{either([self._head(name + ARGS), as_token])} {rule}")
        later = f"{self._mark(MISTRAL_NAMED.openers[0])} {self._later(args, self._arguments)}"
        return f"{either(firsts)} {self._more(later)}"

    def _head(self, *spellings: str) -> str:
        return self._lark.lazy(f"/{SPACE}/ {either(map(literal, spellings))}")

    def _later(self, between: str, arguments: Mapping[str, str]) -> str:
        """Match the name and the arguments of a call after the first."""
        calls = (f"{literal(name)} {between} {rule}" for name, rule in arguments.items())
        return self._lark.rule(either(calls))

    def _more(self, call: str) -> str:
        return f"({call})*" if self._expected.parallel else ""
