"""Takes apart what a model writes: its answer, what it thinks before, and calls of tools. Pure.

Text comes in pieces that end anywhere. Each dialect's parser is a generator that pauses until there
is more, so its code reads in the order of the output. Tool calls come last in an answer. They are
held until it ends, so that a client never receives one from output that was cut short.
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
)
from coeld.engine.serving.text.unmarked_calls import unmarked_heads
from coeld.store.capabilities import CHANNEL, THINKING

Kind = Literal["text", "reasoning"]
Steps = Generator[None, None, None]

RECIPIENT: Final = "to=functions."
RESPONSE, END_RESPONSE = "<response>", "</response>"
"""These surround the answer of Granite 3.3 when it has reasoned."""
BLANK: Final = " \t\r\n"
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
        self._expected, self._source = expected, _Source()
        self._steps = (_harmony if expected.dialect is HARMONY else _plain)(self._source, expected)
        self._in_calls = self._skips = False
        self.abandoned = False
        """The calls are withheld, as if they were cut off."""
        self.push("")  # the prompt may have begun the reasoning
        self._has_whole_token = True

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
        self._source.text += text
        self._source.latest, self._has_whole_token = text, bool(text)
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
        pieces = self.push("")
        if not source.text or cut or self.abandoned:
            return Ending(pieces, incomplete_call=bool(source.text) or self.abandoned)
        calls = parse_calls(source.text, self._expected)
        return Ending(pieces if calls else [*pieces, OutputPiece("text", source.text)], calls)


class _Source:
    """Holds what has been written and not read yet. What the steps leave unread is tool calls."""

    def __init__(self) -> None:
        self.text = ""
        self.latest = ""
        """This is the text of the latest token."""
        self.over = False
        """Nothing more comes."""
        self.cut = False
        """The answer ended before the model had finished."""
        self.pieces: list[OutputPiece] = []
        self.reasoning_end = ""
        self._spaces = ""
        """Spaces are held back, because they are dropped if another part follows."""
        self._fresh = False
        """A part has just begun after another, and loses the spaces at its beginning."""

    def emit(self, kind: Kind, text: str) -> None:
        if self._fresh:
            text = text.lstrip()
            self._fresh = not text
        text = self._spaces + text
        shown = text if self.over else text.rstrip()
        self._spaces = text[len(shown) :]
        if shown:
            self.pieces.append(OutputPiece(kind, shown))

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
    """Emit what comes before the first of these marks, and take the mark. Returns it, or as much of
    it as came before the answer was cut; "" at the end."""
    while True:
        found = [(at, mark) for mark in marks if (at := source.text.find(mark)) >= 0]
        at, mark = min(found, default=(len(source.text), ""))
        begun = 0 if mark else overlap(source.text, marks)
        if not source.over or (source.cut and begun > 1):
            at -= begun
        source.emit(kind, source.take(at))
        if mark or source.over:
            return source.take(len(mark) or begun)
        yield


def _until_token(source: _Source, kind: Kind, mark: str) -> Steps:
    """Emit text until this mark comes as one token, and leave the mark unread."""
    while not source.latest.endswith(mark):
        source.emit(kind, source.take(len(source.text)))
        if source.over:
            return
        yield
    source.emit(kind, source.take(len(source.text) - len(mark)))


def _peek(source: _Source, marks: Collection[str]) -> Generator[None, None, str]:
    """Return the mark that comes next after spaces, or was cut off; "" if there is none."""
    while True:
        text = source.text.lstrip(BLANK)
        if mark := next((mark for mark in marks if text.startswith(mark)), ""):
            return mark
        begun = next((mark for mark in marks if mark.startswith(text)), "")
        if source.over or not begun:
            return begun if source.cut and len(text) > 1 else ""
        yield


def _skip(source: _Source, mark: str) -> Generator[None, None, bool]:
    """Take this mark if it comes next after spaces, and return whether it did."""
    if found := (yield from _peek(source, [mark])):
        source.text = source.text.partition(mark)[2]
    return bool(found)


def _plain(source: _Source, expected: Expected) -> Steps:
    """Parse reasoning, if any, then text, up to the first call."""
    thought = yield from _reasoning(source, expected)
    openers = expected.dialect.openers if expected.tools else ()
    if expected.required:
        return
    if expected.form:  # markers inside structured output are data
        if (yield from _peek(source, openers)):
            return
        openers = ()
    at_start = expected.thoughts or not thought  # as the grammar sees it
    heads = unmarked_heads(expected.dialect, expected.tools) if openers and at_start else ()
    if heads and (yield from _peek(source, heads)):
        return
    if openers and expected.dialect.token_only:
        yield from _until_token(source, "text", openers[0])
        return
    if thought and expected.dialect is GRANITE and (yield from _skip(source, RESPONSE)):
        mark = yield from _until(source, "text", [*openers, END_RESPONSE])
        source.text = ("" if END_RESPONSE.startswith(mark) else mark) + source.text
    elif at_start and (yield from _begins_json_call(source, _json_heads(expected))):
        return
    later = () if expected.form else expected.dialect.later_thoughts
    while (mark := (yield from _until(source, "text", [*openers, *later]))) in later:
        if source.latest != mark:  # spelled out
            source.emit("text", mark)
        elif mark == later[0]:
            yield from _later_thought(source, *later)
    source.text = (mark if openers else "") + source.text


def _later_thought(source: _Source, begin: str, end: str) -> Steps:
    """Parse reasoning within the text, which keeps its spaces."""
    with source.aside():
        yield from _skip(source, LABELS[begin])
        with source.reasoning_until(end):
            yield from _until_token(source, "reasoning", end)
        source.take(len(end))


def _reasoning(source: _Source, expected: Expected) -> Generator[None, None, bool]:
    """Parse the reasoning, and return whether there was any."""
    if expected.thoughts and not expected.thoughts.begin:
        end = expected.thoughts.end
    elif begin := (yield from _peek(source, THINKING)):
        source.text, end = source.text.partition(begin)[2], THINKING[begin]
        if begin in LABELS:
            yield from _skip(source, LABELS[begin])
    else:
        return False
    if not expected.in_reasoning:
        source.begin_part()
    call = expected.call_in_reasoning
    with source.reasoning_until(end):
        mark = yield from _until(source, "reasoning", [end, call] if call else [end])
    if not end.startswith(mark):
        source.text = mark + source.text
    source.begin_part()
    return True


def _json_heads(expected: Expected) -> dict[str, Sequence[str]]:
    """Return the JSON tokens that begin a call without a marker, by their concatenation."""
    if expected.dialect.syntax != "json" or (expected.form and expected.dialect is not LLAMA):
        return {}
    heads = [head for tool in expected.tools for head in name_first(tool)]
    if heads and not expected.form:
        heads.append(ARGUMENTS_FIRST)
    return {"".join(head): head for head in heads}


def _begins_json_call(
    source: _Source, heads: dict[str, Sequence[str]]
) -> Generator[None, None, bool]:
    while heads:
        text = _BEFORE_UNMARKED.sub("", source.text, count=1)
        dense = "".join(text.split())
        if matching := [head for key, head in heads.items() if dense.startswith(key)]:
            return bool(re.match(pattern_of(matching), text))
        possible = any(key.startswith(dense) for key in heads)
        if source.over or not (possible or "```json".startswith(source.text.lstrip())):
            return possible and source.cut and bool(dense)
        yield
    return False


def _harmony(source: _Source, expected: Expected) -> Steps:
    """Parse <|channel|>analysis<|message|>…<|end|><|start|>assistant<|channel|>final<|message|>…

    A call is a message with a recipient, before or after the channel. Commentary without one is a
    preamble for the user. What has no channel at all is a plain answer."""
    kind: Kind = "reasoning" if expected.in_reasoning else "text"
    addressed = yield from _peek(source, [RECIPIENT] if expected.tools else [])
    while addressed or (yield from _harmony_body(source, kind)):
        while MESSAGE not in source.text and not source.over:
            yield
        head, _, body = source.text.partition(MESSAGE)
        if addressed or (expected.tools and RECIPIENT in head):
            return
        source.text = body
        source.begin_part()
        visible = re.match(r"\s*(final|commentary)\b", head.rpartition(CHANNEL)[2])
        kind = "text" if visible and "to=" not in head else "reasoning"
        if kind == "text" and expected.form:  # markers inside structured output are data
            yield from _until(source, kind, ())


def _harmony_body(source: _Source, kind: Kind) -> Generator[None, None, str]:
    with source.reasoning_until(CHANNEL_ENDS[0] if kind == "reasoning" else ""):
        return (yield from _until(source, kind, CHANNEL_ENDS))
