"""Converts GitHub's Markdown, with LaTeX formulas and without raw HTML, to trees in JSON.

A tree is [tag, attributes, *children], where a child is a tree or a text. The page builds nodes
from it and parses no HTML. Images become links, so that an answer loads nothing.
"""

import re
import time
from collections.abc import Iterator, Sequence
from typing import Any, Final, TypedDict

from linkify_it import LinkifyIt  # type: ignore[import-untyped]
from markdown_it import MarkdownIt
from markdown_it.rules_block import StateBlock
from markdown_it.rules_inline import StateInline
from markdown_it.token import Token

from coeld.errors import BadRequest

DEPTH_MAX: Final = 60
"""This is below the depth at which the library silently drops text."""
TOKENS_MAX: Final = 30_000
ATTRIBUTE_CHARS_MAX: Final = 1_000_000
"""All links of a text may have this many characters. Each use of a reference repeats its URL."""
CPU_S_MAX: Final = 2.0
TOO_COMPLEX: Final = "This text has too much or too deeply nested markup. Show it as plain text."
DISPLAY_MARKS: Final = {"$$": "$$", "\\[": "\\]"}
FORMULA: Final = re.compile(
    r"\$\$(.{1,4000}?)\$\$ *\n?|\\\[(.{1,4000}?)\\\] *\n?|\\\((.{1,2000}?)\\\)"
    # Prices stay text: no space inside either mark, and no letter or digit outside.
    r"|(?<![\w$])\$(?=[^\s$])((?:\\.|[^\\$`\n]){1,2000}?)(?<!\s)\$(?![\w$])",
    re.DOTALL | re.ASCII,
)

Tree = list[Any]


class MarkdownBlock(TypedDict):
    line: int
    """It begins in this line of the text, counted from 0."""
    tree: Tree


class _Linkify(LinkifyIt):  # type: ignore[misc]  # the library has no types
    def match(self, text: str) -> list[Any]:
        """A link needs a scheme or "www.": main.py is no web site."""
        found = super().match(text) or ()
        return [one for one in found if one.schema or one.raw.startswith("www.")]


class _Parser(MarkdownIt):
    def __init__(self) -> None:
        super().__init__("js-default", {"html": False, "linkify": True, "tasklists": True})
        self.linkify = _Linkify()
        self.block.ruler.before("table", "limits", _check_limits, {"alt": ["blockquote"]})
        self.block.ruler.after("limits", "formula", _formula_lines, {"alt": ["paragraph"]})
        self.inline.ruler.after("text", "limits", _check_limits)
        self.inline.ruler.before("escape", "formula", _formula)

    def validateLink(self, url: str) -> bool:  # noqa: N802  # the library's name
        return url.lower().startswith(("http://", "https://", "mailto:"))


def _check_limits(state: StateBlock | StateInline, *_: object) -> bool:
    """As a rule that may end a block quote, this also runs for each row of a table."""
    too_large = state.level > DEPTH_MAX or len(state.tokens) > TOKENS_MAX
    if too_large or time.thread_time() > state.env["deadline_s"]:
        raise BadRequest(TOO_COMPLEX, "text")
    return False


def _formula_lines(state: StateBlock, first: int, end: int, silent: bool) -> bool:
    """Make one paragraph of a formula's lines, which may look like list items or headings."""

    def line(number: int) -> str:
        return state.src[state.bMarks[number] + state.tShift[number] : state.eMarks[number]]

    closer = DISPLAY_MARKS.get(line(first)[:2])
    if not closer or closer in line(first)[2:] or state.is_code_block(first):
        return False
    last = first
    while last + 1 < end and line(last + 1) and not line(last + 1).startswith(("```", "~~~")):
        last += 1
        if closer in line(last):
            break
    if not silent:
        state.line = last + 1
        state.push("paragraph_open", "p", 1).map = [first, state.line]
        state.push("inline", "", 0).content = "\n".join(map(line, range(first, last + 1))).strip()
        state.push("paragraph_close", "p", -1)
    return True


def _formula(state: StateInline, silent: bool) -> bool:
    if not (found := FORMULA.match(state.src, state.pos, state.posMax)):
        return False
    if not silent:
        token = state.push("formula", "", 0)
        token.content, token.markup = found[found.lastindex or 0], found[0]
    state.pos = found.end()
    return True


PARSER: Final = _Parser()


def blocks(text: str) -> list[MarkdownBlock]:
    """Return the top-level blocks. Not thread-safe. Raises BadRequest."""
    tokens = PARSER.parse(text, {"deadline_s": time.thread_time() + CPU_S_MAX})
    if _attribute_chars(tokens) > ATTRIBUTE_CHARS_MAX:
        raise BadRequest(TOO_COMPLEX, "text")
    lines = (token.map[0] for token in tokens if token.map and not token.level)
    return [{"line": at, "tree": tree} for at, tree in zip(lines, _trees(tokens), strict=True)]


def _attribute_chars(tokens: Sequence[Token]) -> int:
    inline = (child for token in tokens for child in token.children or ())
    return sum(len(str(value)) for child in inline for value in child.attrs.values())


def _trees(tokens: Sequence[Token]) -> list[Any]:
    stack: list[Tree] = [[]]
    for token in tokens:
        if token.nesting > 0:
            if len(stack) > DEPTH_MAX:
                raise BadRequest(TOO_COMPLEX, "text")
            stack.append([token.tag, _attributes(token)])
        elif token.nesting < 0:
            closed = stack.pop()
            stack[-1].append(closed)
        else:
            stack[-1].extend(_leaves(token))
    return stack[0]


def _attributes(token: Token) -> dict[str, Any]:
    given = token.attrs | token.meta
    found = {name: given[name] for name in ("href", "title", "start", "checked") if name in given}
    if style := given.get("style"):
        found["align"] = str(style).removeprefix("text-align:")
    return found


def _leaves(token: Token) -> Iterator[Tree | str]:
    match token.type:
        case "inline":
            yield from _trees(token.children or ())
        case "fence" | "code_block":
            language = "".join(token.info.split()[:1])
            yield ["pre", {"language": language}, token.content]
        case "code_inline":
            yield ["code", {}, token.content]
        case "formula":
            display = token.markup[:2] in DISPLAY_MARKS
            yield ["formula", {"latex": token.content, "display": display}, token.markup]
        case "image":
            yield ["a", {"href": token.attrs["src"]}, token.content or token.attrs["src"]]
        case "hr":
            yield ["hr", {}]
        case "softbreak" | "hardbreak":
            yield "\n"
        case _ if token.content:
            yield token.content
