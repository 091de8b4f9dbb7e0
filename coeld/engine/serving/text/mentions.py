"""Tells a marker that a model uses from one that it only mentions, which stays text. Pure.

- If the vocabulary has a token for a marker, that token is the marker, and its spelling is text.
- After an opening backtick, the opener of a call and a spelled end of reasoning are text.
- An opener is *firm* if it is a token, or if the answer begins with it. It then begins a call
  unless prose follows, so that the grammar can correct a call that starts badly.
- Any other opener, and each one within reasoning, begins a call only if the model goes on to name
  an offered tool.

The grammar here and coeld.engine.serving.text.output_parser must agree on each of these rules.
"""

import re
import string
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final

from coeld.engine.serving.text.argument_rules import Lark
from coeld.engine.serving.text.calls import SPACE
from coeld.engine.serving.text.dialects import ASSISTANT_MARKS, Expected, token_of
from coeld.engine.serving.text.strings import ANY, either, literal

QUOTES: Final = (" `", "\n`")
"""A text that ends with one of these has opened a quotation."""
QUOTED: Final = r"/(?s:.*)[ \n]`/"
UNQUOTED: Final = r"/(?s:.*[^`]|.*[^ \n]`|`?)/"
UNQUOTED_NOT_BLANK: Final = r"/(?s:.*[^` \t\r\n]|.*[^ \t\r\n][ \t\r\n]+|.*[^ \n]`|`)/"
LINE_START: Final = r"/((?s:.*)\n)?/"
WITHIN_LINE: Final = r"/(?s:.*[^`\n]|.*[^ \n]`|`)/"
BEFORE_WORD: Final = r"/(?s:.*)[ `(]/"
SENTENCE: Final = r"[`.,:;!?)]| [a-z]"
"""This follows a marker of reasoning that is only the first word of a sentence."""
BRACKETS: Final = "{[<"
"""Prose after an opener does not begin with these."""


def name_starts(expected: Expected) -> str:
    """Return the characters that count as the start of a name directly after an opener."""
    firsts = (tool.name[:1] for tool in (*expected.tools, *expected.withheld))
    return "".join(sorted({*string.ascii_letters, *string.digits, "_", *firsts}))


class MentionRules:
    """Writes the grammar of free text and of reasoning."""

    def __init__(
        self, expected: Expected, lark: Lark, marks: Mapping[str, int], mark: Callable[[str], str]
    ) -> None:
        """`marks` has the ids of the markers' tokens, and `mark` returns the rule for a marker."""
        self._expected, self._dialect = expected, expected.dialect
        self._lark, self._marks, self._mark = lark, marks, mark

    def reasoning(self, end: str, answer: str, evident_calls: Callable[[str], str]) -> str:
        """Match reasoning up to `end` and then the answer, or up to a call."""
        steps = [f"{ANY} {token}" for token in self._tokens(ASSISTANT_MARKS - {end})]
        closed = f"{ANY} {self._mark(end)}" if end in self._marks else self._spelled(UNQUOTED, end)
        endings = [f"{closed} {answer}"]
        if opener := self._expected.opener_in_reasoning:
            opened = f"{UNQUOTED} {self._mark(opener)}"
            if not self._is_token(opener):
                opened = self._spelled(UNQUOTED, opener)
            steps.append(opened)
            endings.append(f"{opened} {evident_calls(opener)}")
        return _repeated(steps) + either(endings)

    def text_or_calls(
        self, calls: Callable[[str], str], evident_calls: Callable[[str], str]
    ) -> tuple[str, str]:
        """Return the rules for a whole answer, and for the rest of one that has begun as text.
        `calls` matches what follows a firm opener, and `evident_calls` what follows another."""
        steps = [*self._other_markers(ANY), *self._later_thoughts()]
        endings, leading = [ANY], []
        for opener in filter(self._is_token, self._dialect.openers):
            token = self._mark(opener)
            steps += [
                f"{QUOTED} {self._mark(token_of(opener))} {self._up_to_closer()}",
                f"{LINE_START} {token} {self._prose(on_same_line=True)}",
                f"{WITHIN_LINE} {token} {self._prose(on_same_line=False)}",
            ]
            endings.append(f"{UNQUOTED} {token} {either([calls(opener), 'GAP?'])}")

        def parts(before: str) -> tuple[str, str]:
            spelled = {
                one: self._spelled(before, one)
                for one in self._dialect.openers
                if not self._is_token(one)
            }
            mentions = (f"{opened} {self._up_to_closer()}" for opened in spelled.values())
            called = (f"{opened} {evident_calls(one)}" for one, opened in spelled.items())
            return either([*steps, *mentions]), either([*endings, *called])

        step, ending = parts(UNQUOTED)
        rest = self._lark.rule(f"{step}* {ending}")
        for opener in () if self._dialect.token_only else self._dialect.openers:
            after = [calls(opener), "GAP?", f"{self._prose(on_same_line=True)} {rest}"]
            leading.append(f"{self._spelled(f'/{SPACE}/', opener)} {either(after)}")
        step, ending = parts(UNQUOTED if self._dialect.token_only else UNQUOTED_NOT_BLANK)
        return either([*leading, f"{step} {rest}", ending]), rest

    def text_without_calls(self, beginnings: Iterable[str]) -> str:
        """Match text that starts with none of the `beginnings`, and has openers only in prose."""
        openers = either(map(literal, self._dialect.openers))
        call = rf"/{SPACE}([{{\[]|<[^\/])|[{_escaped(name_starts(self._expected))}]/"
        calls = [f"{LINE_START} {openers}", f"{UNQUOTED} {openers} {call}", *beginnings]
        text = self._lark.terminal(f"{ANY} & ~({either(calls)} {ANY})")
        steps = [*self._other_markers(text)]
        for opener in filter(self._is_token, self._dialect.openers):
            quoted, spaced = (self._both(text, end) for end in (QUOTED, "/(?s:.*)[ (]/"))
            steps.append(f"{quoted} {self._mark(token_of(opener))} {self._up_to_closer(text)}")
            steps.append(f"{spaced} {self._mark(opener)} {self._prose(False, text)}")
        return _repeated(steps) + text

    def _other_markers(self, text: str) -> Iterator[str]:
        """Match text up to a marker's token that begins neither a call nor a thought."""
        dialect = self._dialect
        others = ASSISTANT_MARKS.difference(dialect.openers, dialect.later_thoughts, dialect.tags)
        if tokens := self._tokens(others):
            yield f"{self._both(text, BEFORE_WORD)} {either(tokens)}"
        if self._expected.tools and (tags := self._tokens(dialect.tags)):
            yield f"{text} {either(tags)}"

    def _later_thoughts(self) -> Iterator[str]:
        """Match text up to a thought, or up to a lone closing marker."""
        marks = self._dialect.later_thoughts
        if marks and self._marks.keys() >= {*marks}:
            begin, end = map(self._mark, marks)
            yield f"/(?s:.+)/ ({begin} {ANY})? {end}"

    def _prose(self, on_same_line: bool, text: str = ANY) -> str:
        """Match the first character of prose after a firm opener, or the closer itself. After a
        line break, an opener that has a line of its own is still followed by a call."""
        other = rf"[^ \t\r\n{_escaped(BRACKETS)}"
        gap = r"[ \t]{1,24}" if on_same_line else r"[ \t\n]{1,24}"
        first = rf"/{other}{_escaped(name_starts(self._expected))}]|{gap}{other}]/"
        names = self._dialect.closers
        closers = [*(self._lark.lazy(literal(one)) for one in names), *self._tokens(names)]
        options = [f"{self._lark.lazy(first)} {self._up_to_closer(text)}"]
        return self._lark.rule(either([*options, *(f"GAP? {one}" for one in closers)]))

    def _up_to_closer(self, text: str = ANY) -> str:
        """A closer's token elsewhere ends a call that lacks its opener, which is a slip."""
        tokens = self._tokens(self._dialect.closers)
        return f"({text} {either(tokens)})?" if tokens else ""

    def _spelled(self, before: str, mark: str) -> str:
        return self._lark.lazy(f"{before} {literal(mark)}")

    def _both(self, text: str, other: str) -> str:
        return other if text == ANY else self._lark.terminal(f"{text} & {other}")

    def _is_token(self, mark: str) -> bool:
        return token_of(mark) in self._marks

    def _tokens(self, marks: Iterable[str]) -> list[str]:
        return [self._mark(mark) for mark in sorted(marks) if mark in self._marks]


def _repeated(steps: list[str]) -> str:
    return f"{either(steps)}* " if steps else ""


def _escaped(chars: str) -> str:
    """Spell characters for a class in a regular expression."""
    return re.sub(r"\W", lambda char: rf"\x{{{ord(char[0]):x}}}", chars)
