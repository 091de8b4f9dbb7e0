"""Takes apart what a model writes: its answer, what it thinks before, and calls of tools. Pure.

Text comes in pieces that end anywhere. Each dialect's parser is a generator that pauses until there
is more, so its code reads in the order of the output. Tool calls come last in an answer. They are
held until it ends, so that a client never receives one from output that was cut short. Which
markers count is described in coeld.engine.serving.text.mentions.
"""

import re
from collections.abc import Collection, Generator, Iterator, Sequence
from contextlib import contextmanager
from typing import Final, Literal, NamedTuple

from coeld.engine.serving.text.calls import (
    ARGUMENTS_FIRST,
    FENCE,
    SPACE,
    Parsed,
    name_first,
    parse_calls,
    pattern_of,
)
from coeld.engine.serving.text.dialects import (
    CHANNEL_ENDS,
    GRANITE,
    HARMONY,
    LABELS,
    LLAMA,
    MESSAGE,
    Expected,
    token_of,
)
from coeld.engine.serving.text.mentions import BRACKETS, QUOTES, SENTENCE, name_starts
from coeld.engine.serving.text.unmarked_calls import head_after, unmarked_heads
from coeld.store.capabilities import CHANNEL, THINKING

Kind = Literal["text", "reasoning"]
Steps = Generator[None, None, None]

RECIPIENT: Final = "to=functions."
RESPONSE, END_RESPONSE = "<response>", "</response>"
"""These surround the answer of Granite 3.3 when it has reasoned."""
BLANK: Final = " \t\r\n"
_SENTENCE: Final = re.compile(SENTENCE)
_BEFORE_UNMARKED: Final = re.compile(rf"{FENCE}(\[{SPACE})?")


class OutputPiece(NamedTuple):
    """Holds a piece of what was written."""

    kind: Kind
    text: str


class Ending(NamedTuple):
    """Holds what is only known at the end of an answer."""

    pieces: list[OutputPiece]
    calls: Sequence[Parsed] = ()
    incomplete_call: bool = False


class OutputParser:
    """Parses one answer as it is written."""

    def __init__(self, expected: Expected) -> None:
        self._expected, self._source = expected, _Source(expected)
        self._steps = (_harmony if expected.dialect is HARMONY else _plain)(self._source, expected)
        self._in_calls = self._skips = False
        self.abandoned = False
        """The calls are withheld, as if they were cut off."""
        self.reasoning_tokens = 0
        """Counts the tokens between the markers of reasoning."""
        self._undecided_tokens = 0
        """These tokens within reasoning may still prove to be a marker or a call."""
        self._has_whole_token = True
        self._advance()  # the prompt may have begun the reasoning

    @property
    def reasoning_end(self) -> str:
        """The marker that would end the present reasoning; empty outside of reasoning."""
        return self._source.reasoning_end

    @property
    def is_settled(self) -> bool:
        """Whether the output so far ends neither within a character nor within a marker."""
        return self._has_whole_token and not self._source.text

    @property
    def calls_text(self) -> str:
        """The text from the first call on; empty until one begins."""
        return self._source.text if self._in_calls else ""

    @calls_text.setter
    def calls_text(self, text: str) -> None:
        self._source.text = text

    def skip_token(self) -> None:
        """Ignore the text of the next token."""
        self._skips = True

    def push(self, text: str) -> list[OutputPiece]:
        """Add the text of a token, and return the pieces that are certain now."""
        text, self._skips = "" if self._skips else text, False
        self._source.add(text)
        self._has_whole_token = bool(text)
        was_reasoning, pieces = bool(self.reasoning_end), self._advance()
        if was_reasoning:
            self._undecided_tokens += bool(self.reasoning_end) or text not in self._expected.tokens
            self._count_reasoning(pieces)
        return pieces

    def _count_reasoning(self, pieces: list[OutputPiece]) -> None:
        is_read = bool(self.reasoning_end) and not self._source.text
        if is_read or any(piece.kind == "reasoning" for piece in pieces):
            self.reasoning_tokens += self._undecided_tokens
            self._undecided_tokens = 0
        elif not self.reasoning_end:
            self._undecided_tokens = 0

    def _advance(self) -> list[OutputPiece]:
        self._in_calls = bool(next(self._steps, True))
        found = self._source.pieces
        self._source.pieces = []
        return found

    def finish(self, cut: bool = False, rest: str = "") -> Ending:
        """Add the `rest` of the text, and return what was held back. `cut` means that the model had
        not finished."""
        source = self._source
        source.text += rest
        source.over, source.cut = True, cut
        pieces = self._advance()
        self._count_reasoning(pieces)
        if not source.text or cut or self.abandoned:
            return Ending(pieces, incomplete_call=bool(source.text) or self.abandoned)
        calls = parse_calls(source.text, self._expected)
        return Ending(pieces if calls else [*pieces, OutputPiece("text", source.text)], calls)


class _Source:
    """Holds what has been written and not read yet. What the steps leave unread is tool calls."""

    def __init__(self, expected: Expected) -> None:
        self._tokens, self._openers = expected.tokens, expected.dialect.openers
        self.text = ""
        self.before = ""
        """Holds the last two characters that were read."""
        self._read = 0
        self._token_starts: set[int] = set()
        """Markers came as their own tokens at these positions of the whole output."""
        self.over = False
        """Nothing more comes."""
        self.cut = False
        """The answer ended before the model had finished."""
        self.pieces: list[OutputPiece] = []
        self.has_text = False
        self.reasoning_end = ""
        self._spaces = ""
        """Spaces are held back, because they are dropped if another part follows."""
        self._fresh = False
        """A part has just begun after another, and loses the spaces at its beginning."""

    def add(self, text: str) -> None:
        self.text += text
        if (mark := text.rpartition("\ufffd")[2]) in self._tokens:  # it may end a broken character
            self._token_starts.add(self._read + len(self.text) - len(mark))

    def is_token(self, at: int) -> bool:
        return self._read + at in self._token_starts

    def counts(self, mark: str, at: int) -> bool:
        """Return whether a marker at this place of the text is neither quoted nor only spelled."""
        is_quoted = (self.before + self.text[:at]).endswith(QUOTES)
        if token_of(mark) not in self._tokens:
            return not is_quoted
        return self.is_token(at) and not (is_quoted and mark in self._openers)

    def find(self, mark: str) -> int | None:
        """Return the first place at which this marker counts. It may be unfinished there."""
        at = self.text.find(mark)
        while at >= 0 and not self.counts(mark, at):
            at = self.text.find(mark, at + 1)
        if at >= 0:
            return at
        begun = overlap(self.text, [mark])
        at = len(self.text) - begun
        is_open = not self.over or (self.cut and begun > 1)
        return at if begun and is_open and self.counts(mark, at) else None

    @property
    def blanks(self) -> int:
        """The text begins with this number of white space characters."""
        return len(self.text) - len(self.text.lstrip(BLANK))

    def emit(self, kind: Kind, text: str) -> None:
        if self._fresh:
            text = text.lstrip()
            self._fresh = not text
        text = self._spaces + text
        shown = text if self.over else text.rstrip()
        self._spaces = text[len(shown) :]
        if shown:
            self.pieces.append(OutputPiece(kind, shown))
            self.has_text |= kind == "text"

    def begin_part(self) -> None:
        self._spaces, self._fresh = "", True

    @contextmanager
    def aside(self) -> Iterator[None]:
        """Interrupt the current part with another."""
        interrupted = self._spaces, self._fresh
        self.begin_part()
        yield
        self._spaces, self._fresh = interrupted

    @contextmanager
    def reasoning_until(self, end: str) -> Iterator[None]:
        self.reasoning_end = end
        yield
        self.reasoning_end = ""

    def take(self, length: int) -> str:
        taken, self.text = self.text[:length], self.text[length:]
        self._read, self.before = self._read + len(taken), (self.before + taken)[-2:]
        return taken


def overlap(text: str, marks: Sequence[str]) -> int:
    """Return the length of the longest end of `text` with which some mark begins."""
    longest = 0
    for mark in marks:
        for size in range(min(len(mark) - 1, len(text)), longest, -1):
            if text.endswith(mark[:size]):
                longest = size
                break
    return longest


def _until(source: _Source, kind: Kind, marks: Sequence[str]) -> Generator[None, None, str]:
    """Emit what comes before the first of these marks that counts, and leave that unread. Returns
    it, even if it was cut off; "" at the end."""
    while True:
        found = [(at, mark) for mark in marks if (at := source.find(mark)) is not None]
        at, mark = min(found, default=(len(source.text), ""))
        source.emit(kind, source.take(at))
        if source.over or (mark and source.text.startswith(mark)):
            return mark
        yield


def _peek(source: _Source, marks: Collection[str], at: int = 0) -> Generator[None, None, str]:
    """Return the mark that comes next after spaces, or was cut off; "" if there is none. The first
    `at` characters are passed over."""
    while True:
        text = source.text[at:].lstrip(BLANK)
        if mark := next((mark for mark in marks if text.startswith(mark)), ""):
            return mark
        begun = next((mark for mark in marks if mark.startswith(text)), "")
        if source.over or not begun:
            return begun if source.cut and (at or len(text) > 1) else ""
        yield


def _skip(source: _Source, mark: str) -> Generator[None, None, bool]:
    """Take this mark if it comes next after spaces, and return whether it did."""
    if found := (yield from _peek(source, [mark])):
        source.take(source.blanks + len(mark))
    return bool(found)


def _plain(source: _Source, expected: Expected) -> Steps:
    """Parse reasoning, if any, then text, up to the first call."""
    end = yield from _reasoning_begins(source, expected)
    if (end and (yield from _reasoning(source, expected, end))) or expected.required:
        return
    dialect = expected.dialect
    openers = dialect.openers if expected.tools else ()
    if expected.form:  # markers inside structured output are data
        heads = _json_heads(expected) if dialect is LLAMA else []
        if not ((yield from _peek(source, openers)) or (yield from _is_json_call(source, heads))):
            yield from _until(source, "text", ())
        return
    marks = [*openers, *expected.tokens.intersection(dialect.later_thoughts)]
    if end and dialect is GRANITE and (yield from _skip(source, RESPONSE)):
        marks.append(END_RESPONSE)
    elif openers and not source.has_text and (yield from _begins_with_call(source, expected)):
        return
    while mark := (yield from _until(source, "text", marks)):
        if mark == END_RESPONSE:
            yield from _end_of_response(source, openers)
        elif mark in dialect.later_thoughts:
            yield from _later_thought(source, mark, dialect.later_thoughts[1])
        elif (yield from _opens_call(source, expected, "text", mark, source.is_token(0))):
            return


def _begins_with_call(source: _Source, expected: Expected) -> Generator[None, None, bool]:
    dialect = expected.dialect
    if (yield from _peek(source, unmarked_heads(dialect, expected.tools))):
        return True
    if opener := (yield from _peek(source, () if dialect.token_only else dialect.openers)):
        source.emit("text", source.take(source.blanks))
        return (yield from _opens_call(source, expected, "text", opener, is_firm=True))
    heads = [*_json_heads(expected), ARGUMENTS_FIRST] if dialect.syntax == "json" else []
    return (yield from _is_json_call(source, heads))


def _opens_call(
    source: _Source, expected: Expected, kind: Kind, opener: str, is_firm: bool
) -> Generator[None, None, bool]:
    """Return whether the opener that comes next begins a call. Otherwise it is emitted."""
    dialect, at = expected.dialect, len(opener)
    if is_firm:
        prose = yield from _prose_after(source, expected, at)
        is_call, at = prose is None, at + (prose or 0)
    elif dialect.syntax == "json":
        is_call = yield from _is_json_call(source, [*_json_heads(expected), ARGUMENTS_FIRST], at)
    else:
        heads = [head_after(opener, dialect, tool.name) for tool in expected.tools]
        is_call = bool((yield from _peek(source, heads, at)))
    if not is_call:
        source.emit(kind, source.take(at))
        source.before = ""  # as in the grammar, a quotation begins after this
    return is_call


def _prose_after(source: _Source, expected: Expected, at: int) -> Generator[None, None, int | None]:
    """Return how many characters show that prose follows the first `at`; None if it does not."""
    closer = yield from _peek(source, expected.dialect.closers, at)
    while not (source.over or source.text[at:].lstrip(BLANK)):
        yield
    rest = source.text[at:]
    if not (first := rest.lstrip(BLANK)[:1]):
        return None if source.cut else 0
    if closer:
        return 0
    is_call = first in BRACKETS or rest[0] in name_starts(expected)
    return None if is_call else rest.index(first) + 1


def _end_of_response(source: _Source, openers: Sequence[str]) -> Steps:
    """Drop Granite's closing tag, unless more text follows it."""
    at = len(END_RESPONSE)
    while not (source.over or source.text[at:].strip(BLANK)):
        yield
    is_last = not source.text[at:].strip(BLANK) or (yield from _peek(source, openers, at))
    tag = source.take(at)
    source.emit("text", "" if is_last else tag)


def _later_thought(source: _Source, mark: str, end: str) -> Steps:
    """Parse reasoning within the text, which keeps its spaces. A lone `end` is dropped."""
    if source.take(len(mark)) == end:
        return
    with source.aside():
        yield from _skip(source, LABELS[mark])
        with source.reasoning_until(end):
            yield from _until(source, "reasoning", [end])
        source.take(len(end))


def _reasoning_begins(source: _Source, expected: Expected) -> Generator[None, None, str]:
    """Take the marker that begins reasoning, and return the one that ends it; "" if there is none.
    A marker that the template does not lead to counts only as a token."""
    thoughts = expected.thoughts
    if thoughts and not thoughts.begin:
        return thoughts.end
    awaited = thoughts.begin if thoughts else ""
    known = [one for one in THINKING if one == awaited or one in expected.tokens]
    begin = yield from _peek(source, known)
    if not (begin and source.counts(begin, source.blanks)):
        return ""
    taken, is_free = (
        source.take(source.blanks + len(begin)),
        not (expected.required or expected.form),
    )
    if is_free and not (begin == awaited and begin in expected.tokens):
        with source.reasoning_until(THINKING[begin]):
            while source.text in ("", " ") and not source.over:
                yield
        if _SENTENCE.match(source.text):
            source.emit("text", taken)
            return ""
    if begin in LABELS:
        yield from _skip(source, LABELS[begin])
    return THINKING[begin]


def _reasoning(source: _Source, expected: Expected, end: str) -> Generator[None, None, bool]:
    """Parse the reasoning, and return whether a call has ended it."""
    if not expected.in_reasoning:
        source.begin_part()
    marks = [*filter(None, (end, expected.opener_in_reasoning))]
    with source.reasoning_until(end):
        while (mark := (yield from _until(source, "reasoning", marks))) not in (end, ""):
            if (yield from _opens_call(source, expected, "reasoning", mark, is_firm=False)):
                return True
    source.take(len(end))
    source.begin_part()
    return False


def _json_heads(expected: Expected) -> list[tuple[str, ...]]:
    return [head for tool in expected.tools for head in name_first(tool)]


def _is_json_call(
    source: _Source, heads: Sequence[Sequence[str]], at: int = 0
) -> Generator[None, None, bool]:
    """Return whether one of these sequences of JSON tokens follows the first `at` characters."""
    by_text = {"".join(head): head for head in heads}
    while heads:
        text = _BEFORE_UNMARKED.sub("", source.text[at:], count=1)
        dense = "".join(text.split())
        if matching := [head for key, head in by_text.items() if dense.startswith(key)]:
            return bool(re.match(pattern_of(matching), text))
        possible = any(key.startswith(dense) for key in by_text)
        if source.over or not (possible or "```json".startswith(source.text[at:].lstrip())):
            return possible and source.cut and bool(dense or at)
        yield
    return False


def _harmony(source: _Source, expected: Expected) -> Steps:
    """Parse <|channel|>analysis<|message|>…<|end|><|start|>assistant<|channel|>final<|message|>…

    A call is a message with a recipient, before or after the channel. Commentary without one is a
    preamble for the user. What has no channel at all is a plain answer."""
    kind: Kind = "reasoning" if expected.in_reasoning else "text"
    addressed = yield from _peek(source, [RECIPIENT] if expected.tools else [])
    ends = [mark for mark in CHANNEL_ENDS if mark in expected.tokens]
    while addressed or (yield from _harmony_body(source, kind, ends)):
        while MESSAGE not in source.text and not source.over:
            yield
        head = source.text.partition(MESSAGE)[0]
        if addressed or (expected.tools and RECIPIENT in head):
            return
        source.take(len(head) + len(MESSAGE))
        source.begin_part()
        visible = re.match(r"\s*(final|commentary)\b", head.rpartition(CHANNEL)[2])
        kind = "text" if visible and "to=" not in head else "reasoning"
        if kind == "text" and expected.form:  # markers inside structured output are data
            yield from _until(source, kind, ())


def _harmony_body(source: _Source, kind: Kind, ends: Sequence[str]) -> Generator[None, None, str]:
    with source.reasoning_until(CHANNEL_ENDS[0] if kind == "reasoning" else ""):
        return source.take(len((yield from _until(source, kind, ends))))
