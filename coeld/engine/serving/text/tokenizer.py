"""Turns text into tokens, and generated tokens into a stream of text.

The tokenizers library needs over 100 bytes per character and cannot be interrupted. A text is
therefore cut where no token spans the cut, and each chunk is processed behind the end of the one
before, so that it is not treated as the start of a text (sentencepiece would add a space).
"""

import codecs
import re
import secrets
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Any, Final, NamedTuple

from msgspec import Struct, structs
from tokenizers import Tokenizer, pre_tokenizers

from coeld.engine.core.sampler import Likely
from coeld.engine.serving.text.dialects import ASSISTANT_MARKS, HARMONY, MARKS, MESSAGE, dialect_of
from coeld.engine.serving.text.one_line import OneLine
from coeld.engine.serving.text.output_parser import Ending, OutputParser, OutputPiece, overlap
from coeld.engine.serving.vision.images import Images
from coeld.errors import BadModelFile, BadRequest, ContextTooLong
from coeld.store.capabilities import CHANNEL
from coeld.store.chat_template import LACKS_TOKENIZER, compile_template
from coeld.store.manifest import Manifest
from coeld.store.store import Store
from coeld.wire.requests import Message

EXCESS_COUNTED: Final = 8192
"""This many tokens beyond the context, an overlong prompt is refused without counting on."""
NO_TOKENIZER: Final = '{"model": {"type": "WordLevel", "vocab": {}, "unk_token": ""}}'
"""Stands in for a model whose source had none."""
CHUNK_CHARS: Final = 1 << 15
CHUNK_TOKENS: Final = 1 << 13
OVERLAP_CHARS: Final = 256
OVERLAP_TOKENS: Final = 8
CUTS_TRIED: Final = 16
WORD_END: Final = re.compile(r"(?<=\w)\W")
MISTRAL_SPACE: Final = re.compile(r"(\[/?(?:INST|AVAILABLE_TOOLS|TOOL_CALLS|TOOL_RESULTS)\]) ")
GEMMA_ENDS: Final = ("<turn|>", "<eos>", "<|tool_response>")
"""All end Gemma 4's answer, though some GGUF files list them as ordinary tokens."""
HALF: Final = "\ufffd"
"""Half a character is decoded to this."""
BYTE_TOKEN: Final = re.compile(r"<0x([0-9A-Fa-f]{2})>")
"""Sentencepiece spells a single byte like this."""
_PRINTABLE: Final = (*range(0x21, 0x7F), *range(0xA1, 0xAD), *range(0xAE, 0x100))
BYTE_OF_LETTER: Final = {chr(byte): byte for byte in _PRINTABLE} | {
    chr(0x100 + at): byte for at, byte in enumerate(sorted({*range(0x100)} - {*_PRINTABLE}))
}
"""In byte-level BPE, printable bytes spell themselves, and others count up from U+0100."""
BREAK: Final = str(10**13 + secrets.randbelow(9 * 10**13))
"""Digits pass unchanged through a template's filters (tojson, upper, trim) and normalizers."""
BRACKETED: Final = re.compile(r"[<\[][^<>\[\]]{1,64}(?:[>\]]|\Z)")
"""Matches the shape of nearly all control tokens. A template may supply the closing bracket."""
LAST_WORD_END: Final = re.compile(r".*[^\W_](?=[\W_])|.", re.DOTALL)
"""BREAK goes after this: tokenizers split there anyway, so the text gets its usual tokens."""


class Context(NamedTuple):
    """Limits the length of a request, prompt and answer together."""

    tokens: int
    limit: str
    """Explains to people where the limit comes from."""
    advice: str

    @property
    def counted(self) -> int:
        """Up to this length the tokens of a prompt are counted exactly."""
        return self.tokens + min(self.tokens, EXCESS_COUNTED)

    def at_most(self, tokens: int) -> "Context":
        """Apply a limit that the request sets, unless it is 0."""
        why = "which the request sets by num_ctx or a context_management trigger"
        own = Context(tokens, why, "shorten the prompt, or leave that field out.")
        return own if 0 < tokens < self.tokens else self

    def reached(self, tokens: int) -> str:
        """Explain the limit if so many tokens fill the context, and return "" otherwise."""
        return f"{self.tokens} tokens, {self.limit}: {self.advice}" if tokens >= self.tokens else ""

    def room(self, prompt: Sequence[int], tokens_max: int | None, param: str) -> int:
        """Return how many tokens may follow a prompt, at most `tokens_max`. Raises ContextTooLong,
        naming `param`, the field that the prompt came in."""
        left = self.tokens - len(prompt)
        if left < 1:
            many = f"more than {self.counted}" if len(prompt) > self.counted else len(prompt)
            raise ContextTooLong(
                f"{_subject(param)} has {many} tokens and exceeds the available context size of "
                f"{self.tokens} tokens, {self.limit}: {self.advice} (context_length_exceeded)",
                param,
                (len(prompt), self.tokens),
            )
        return min(tokens_max or left, left)


def _subject(param: str) -> str:
    """Name the input in an error message; one text of a batch is named with its index."""
    return param if "[" in param else f"The {param.replace('messages', 'prompt')}"


class ModelText:
    """Holds the tokenizer and chat template of one model."""

    def __init__(self, manifest: Manifest, store: Store, lazy: bool = False) -> None:
        """With `lazy`, only `images` may be used until `load` is called. Raises as that does."""
        self.manifest, self._store, self.loaded = manifest, store, False
        self.images = Images(manifest, store, self.ids_of)
        if not lazy:
            self.load()

    def load(self) -> None:
        """Raises BadModelFile when the tokenizer or the template cannot be read."""
        manifest, store, ref = self.manifest, self._store, self.manifest.tokenizer
        try:
            source = store.blob_path(ref).read_text("utf-8") if ref else NO_TOKENIZER
            self.tokenizer = Tokenizer.from_str(source)
            template = manifest.chat_template
            self.written = store.blob_path(template).read_text("utf-8") if template else ""
            self.template = compile_template(self.written) if self.written else None
        except (OSError, ValueError) as exc:
            raise BadModelFile(
                f"tokenizer or chat template of {manifest.name} cannot be read ({exc}). "
                "Remove the model and add it again."
            ) from exc
        self.masking: Any = None
        """coeld.engine.serving.answer makes this when an answer first needs a grammar."""
        added = self.tokenizer.get_added_tokens_decoder().items()
        self.control = {token.content: index for index, token in added if token.special}
        channels = {CHANNEL, MESSAGE} <= self.control.keys()
        spellings = {token.content for _, token in added}
        self.dialect = HARMONY if channels else dialect_of(self.written, spellings)
        self.marks = frozenset(
            one for one in spellings & MARKS if one in self.control or one[0] + one[-1] == "<>"
        )
        """These markers have tokens that a grammar can tell from their spelling."""
        self.knows_tools = "tools" in self.written
        self._special = {index: spelling for spelling, index in self.control.items()}
        more = self.ids_of(GEMMA_ENDS) if self.ids_of(GEMMA_ENDS[:1]) else ()
        self.eos_tokens = tuple(dict.fromkeys((*manifest.eos_tokens, *more)))
        drop_breaks(self.tokenizer)
        self.escaper = Escaper(control_spellings(self.tokenizer, self.written, self.eos_tokens))
        self._letter = self.tokens("a") if ref else []
        self.loaded = True

    def ids_of(self, spellings: Iterable[str]) -> list[int]:
        """Return the ids of those spellings that are tokens of this model."""
        return [one for one in map(self.tokenizer.token_to_id, spellings) if one is not None]

    def encode(self, text: str, limit: int | None = None) -> list[int]:
        """Return the token ids of a prompt, after its `added_tokens`. Encoding may stop as soon as
        there are more than `limit`. Raises BadRequest."""
        return self.added_tokens(text) + self.tokens(text, limit)

    def added_tokens(self, prompt: str) -> list[int]:
        """Return the beginning-of-text token, if the model wants one and the prompt lacks it.
        Raises BadRequest when the model has no tokenizer."""
        if self.manifest.tokenizer is None:
            raise BadRequest(f"{self.manifest.name} {LACKS_TOKENIZER}", "prompt")
        bos = self.manifest.bos_token
        if bos is None or not self.manifest.add_bos:
            return []
        return [] if bos in self.tokens(prompt[:OVERLAP_CHARS].lstrip())[:1] else [bos]

    def tokens(self, text: str, limit: int | None = None) -> list[int]:
        """Return the token ids of a text as it is; see `encode`."""
        ids: list[int] = []
        for chunk in encoded(self.tokenizer, text):
            ids += chunk
            if limit is not None and len(ids) > limit:
                break
        return ids

    def continuation(self, text: str) -> list[int]:
        """Return the token ids of a text that follows a word, to which sentencepiece adds no
        space."""
        return _continuation(self.tokenizer, f"a{text}", 1, 1 + len(text)) or self.tokens(text)

    def without_implied_spaces(self, prompt: str) -> str:
        """Mistral's templates write a space after a control token, for a tokenizer.json that adds
        none. Sentencepiece, as GGUF files have it, adds its own there."""
        if "[INST]" not in self.control:
            return prompt
        after = self.tokenizer.id_to_token(self.tokens("[INST]a")[1]) or ""
        return MISTRAL_SPACE.sub(r"\1", prompt) if after.startswith("\u2581") else prompt

    def prompt_tokens(
        self, prompt: str | Sequence[int | str] | None, context: Context, param: str
    ) -> list[int]:
        """Tokenize the texts of a plain prompt, and check the tokens that were given. Raises
        BadRequest, ContextTooLong."""
        parts = [prompt] if isinstance(prompt, str) else prompt or ()
        tokens = self.added_tokens(parts[0]) if parts and isinstance(parts[0], str) else []
        for part in parts:
            if isinstance(part, int):
                tokens.append(part)
            elif len(tokens) <= context.counted:
                tokens += self.tokens(part, context.counted)
        self.check(tokens, param)
        if not tokens:
            raise BadRequest(f"{_subject(param)} is empty: there is nothing to read.", param)
        context.room(tokens, None, param)
        return tokens

    def decode(self, tokens: Sequence[int]) -> str:
        """Raises BadRequest."""
        self.check(tokens, "tokens")
        return str(self.tokenizer.decode(tokens, skip_special_tokens=False))

    def check(self, tokens: Iterable[int], param: str) -> None:
        """Raises BadRequest, naming `param`, if this model has no such tokens."""
        vocab = self.manifest.shape.vocab
        if any(not 0 <= token < vocab for token in tokens):
            raise BadRequest(f"{param}: this model's token ids must be below {vocab}.", param)

    def stream(
        self,
        stop: Sequence[str] = (),
        reader: OutputParser | None = None,
        before: Sequence[int] = (),
        skip_special_tokens: bool = True,
        one_line: bool = False,
    ) -> "Stream":
        """`before` is the plain prompt that is to be continued. A special token that `reader`
        knows, or that is part of a stop string, is never skipped."""
        # Sentencepiece drops the first space of a text, but not of one that continues another.
        behind = self._letter if self.tokenizer.decode(before[-OVERLAP_TOKENS:]) else []

        def bytes_of(token: int) -> bytes:
            nonlocal behind
            if spelling := self._special.get(token):
                is_read = (reader and spelling in MARKS) or any(spelling in one for one in stop)
                return spelling.encode() if is_read or not skip_special_tokens else b""
            data, behind = token_bytes(self.tokenizer, token, behind), self._letter
            return data

        return Stream(bytes_of, stop, reader, one_line)

    def logprob(self, likely: Sequence[Likely]) -> dict[str, Any]:
        """Return the fields of a Logprob for the first token, with the others as its
        alternatives."""
        first, *top = (self._logprob(one) for one in likely)
        return first | {"top": top}

    def piece(self, token: int) -> str | list[int]:
        """Return a token's text, or its bytes if they are not whole characters."""
        data = token_bytes(self.tokenizer, token, self._letter)
        try:
            return data.decode()
        except UnicodeDecodeError:
            return [*data]

    def _logprob(self, likely: Likely) -> dict[str, Any]:
        data = token_bytes(self.tokenizer, likely.token, self._letter)
        spelled = {"token": data.decode(errors="replace"), "bytes": [*data]}
        return spelled | {"logprob": likely.logprob, "id": likely.token}

    @property
    def special_tokens(self) -> dict[str, str]:
        """Return the special tokens as variables of a chat template."""
        eos = next(iter(self.manifest.eos_tokens), None)
        return {"bos_token": self._token(self.manifest.bos_token), "eos_token": self._token(eos)}

    def _token(self, token: int | None) -> str:
        return "" if token is None else self.tokenizer.id_to_token(token) or ""


def token_bytes(tokenizer: Tokenizer, token: int, before: Sequence[int]) -> bytes:
    """Returns the bytes that a token adds to a text, which may be a part of a character. It is
    decoded behind the tokens `before`, because sentencepiece drops the first space of a text."""
    start = len(tokenizer.decode(before, skip_special_tokens=False))
    text: str = tokenizer.decode([*before, token], skip_special_tokens=False)[start:]
    if HALF in text:
        spelling = tokenizer.id_to_token(token) or HALF
        if fallback := BYTE_TOKEN.fullmatch(spelling):
            return bytes.fromhex(fallback[1])
        if all(letter in BYTE_OF_LETTER for letter in spelling):
            return bytes(BYTE_OF_LETTER[letter] for letter in spelling)
    return text.encode()


def drop_breaks(tokenizer: Tokenizer) -> None:
    """Make the tokenizer split at BREAK and omit it."""
    first, own = pre_tokenizers.Split(BREAK, "removed"), tokenizer.pre_tokenizer
    steps = [first] if own is None else [first, own]
    last = isinstance(own, pre_tokenizers.Metaspace)  # it may prepend a space to every piece
    tokenizer.pre_tokenizer = pre_tokenizers.Sequence(steps[::-1] if last else steps)


def control_spellings(tokenizer: Tokenizer, template: str, eos_tokens: Iterable[int]) -> set[str]:
    """Return the special tokens, and markers that are not flagged as such, like Qwen's
    <tool_response>. Other added tokens are ordinary vocabulary: runs of spaces, Gemma's HTML
    tags."""
    found = {tokenizer.id_to_token(token) or "" for token in eos_tokens}
    for token in tokenizer.get_added_tokens_decoder().values():
        text = token.content
        marker = text in MARKS or text.startswith("<|") or text in template
        if token.special or (marker and BRACKETED.fullmatch(text)):
            found.add(text)
    return {text for text in found if len(text) > 1}


class Escaper:
    """Keeps content from becoming control tokens, by inserting BREAK into their spellings. The
    tokenizer then does not recognize them, omits BREAK, and encodes the rest as ordinary text."""

    def __init__(self, spellings: Collection[str]) -> None:
        closed = {one for one in spellings if BRACKETED.fullmatch(one) and one[-1] in ">]"}
        others = sorted({*spellings} - closed, key=len)
        self._pattern = re.compile("|".join([*map(re.escape, others[::-1]), BRACKETED.pattern]))
        unclosed = (one[:-1] for one in closed)
        self._broken = {
            one: LAST_WORD_END.sub(rf"\g<0>{BREAK}", one, count=1)
            for one in (*spellings, *unclosed)
        }

    def escaped(self, value: Any, keep: Collection[str] = ()) -> Any:
        """Return a copy in which every string, at any depth, is plain text, but for the markers
        `keep`."""
        match value:
            case str():
                return self._pattern.sub(
                    lambda at: at[0] if at[0] in keep else self._broken.get(at[0], at[0]), value
                )
            case dict():
                return {self.escaped(key): self.escaped(one) for key, one in value.items()}
            case list() | tuple():
                return type(value)(map(self.escaped, value))
            case Message(role="assistant") if value.content or value.spelling:
                return structs.replace(
                    self.escaped(structs.replace(value, content="", spelling=())),
                    content=self.escaped(value.content, ASSISTANT_MARKS),
                    spelling=tuple(self.escaped(one, ASSISTANT_MARKS) for one in value.spelling),
                )
            case Struct():
                return structs.replace(value, **self.escaped(structs.asdict(value)))
        return value


class Stream:
    """Decodes one answer token by token, and ends it at a stop string. Bytes that are not UTF-8
    become U+FFFD."""

    def __init__(
        self,
        bytes_of: Callable[[int], bytes],
        stop: Sequence[str],
        reader: OutputParser | None,
        one_line: bool,
    ) -> None:
        """`bytes_of` spells each token in turn. Without a `reader`, all is text. With `one_line`,
        the text is JSON, and loses its line breaks."""
        self._bytes_of, self._reader = bytes_of, reader
        self._utf8 = codecs.getincrementaldecoder("utf-8")("replace")
        self._decoded = ""
        """The text of tokens that end within a character waits for the rest of it."""
        self._stop = [text for text in stop if text]
        self._line = OneLine() if one_line else None
        self._held = ""
        self.stopped_by: str | None = None
        """Holds the stop string that ended the answer."""

    @property
    def reasoning_tokens(self) -> int:
        return self._reader.reasoning_tokens if self._reader else 0

    def push(self, token: int) -> tuple[list[OutputPiece], bool]:
        """Return what is now certain, and whether a stop text was completed (it is cut off)."""
        text, self._decoded = self._decoded + self._utf8.decode(self._bytes_of(token)), ""
        if self._utf8.getstate()[0]:
            text, self._decoded = "", text
        if self._reader is None:
            return self._before_stop([OutputPiece("text", text)])
        return self._before_stop(self._reader.push(text))

    def finish(self, cut: bool = False) -> Ending:
        """Return what was held back, and the tool calls. `cut` means that the model had not
        finished, so a character that it had only begun is left out."""
        if self.stopped_by is not None:
            return Ending([])
        rest = self._decoded + self._utf8.decode(b"", final=not cut)
        reader = self._reader
        ending = reader.finish(cut, rest) if reader else Ending([OutputPiece("text", rest)])
        found, stopped = self._before_stop(ending.pieces)
        if stopped:
            return Ending(found)
        return ending._replace(
            pieces=[*found, OutputPiece("text", self._held)] if self._held else found
        )

    def _before_stop(self, pieces: Sequence[OutputPiece]) -> tuple[list[OutputPiece], bool]:
        """Stop texts count in the answer alone."""
        found: list[OutputPiece] = []
        for piece in pieces:
            if piece.kind != "text":
                found.append(piece)
                continue
            self._held += self._line.joined(piece.text) if self._line else piece.text
            ends = {at: stop for stop in self._stop if (at := self._held.find(stop)) >= 0}
            keep = overlap(self._held, self._stop) if self._stop and not ends else 0
            shown = self._held[: min(ends, default=len(self._held) - keep)]
            self._held = self._held[len(self._held) - keep :] if keep else ""
            if shown:
                found.append(OutputPiece("text", shown))
            if ends:
                self.stopped_by = ends[min(ends)]
                return found, True
        return found, False


def encoded(tokenizer: Tokenizer, text: str) -> Iterator[list[int]]:
    """Yield the tokens of the whole text. Only inside a run of CHUNK_CHARS without a word end may
    they be split differently than in a single pass."""
    start = 0
    while start < len(text):
        end = _next_cut(tokenizer, text, start + CHUNK_CHARS)
        yield _continuation(tokenizer, text, start, end) or _encode(tokenizer, text[start:end])
        start = end


def decoded(tokenizer: Tokenizer, tokens: Sequence[int]) -> Iterator[str]:
    """Yield the text of the tokens, special ones included."""
    start = 0
    while start < len(tokens):
        ends = range(start + CHUNK_TOKENS, start + CHUNK_TOKENS + CUTS_TRIED)
        end = next((at for at in ends if whole_tail(tokenizer, tokens, at)), ends[0])
        before = whole_tail(tokenizer, tokens, start)
        text = tokenizer.decode([*before, *tokens[start:end]], skip_special_tokens=False)
        yield text[len(tokenizer.decode(before, skip_special_tokens=False)) :]
        start = end


def whole_tail(tokenizer: Tokenizer, tokens: Sequence[int], end: int) -> Sequence[int]:
    """Return the fewest tokens before `end` that decode to whole characters; empty if none are
    near."""
    for start in reversed(range(max(0, end - OVERLAP_TOKENS), end)):
        text = tokenizer.decode(tokens[start:end])
        if text and HALF not in text:
            return tokens[start:end]
    return ()


def _next_cut(tokenizer: Tokenizer, text: str, earliest: int) -> int:
    if earliest + CHUNK_CHARS >= len(text):
        return len(text)
    word_ends = (end.start() for end in WORD_END.finditer(text, earliest, earliest + CHUNK_CHARS))
    cuts = chain(islice(word_ends, CUTS_TRIED), range(earliest, earliest + CUTS_TRIED))
    return next(
        (at for at in cuts if _continuation(tokenizer, text, at, at + OVERLAP_CHARS)), earliest
    )


def _continuation(tokenizer: Tokenizer, text: str, start: int, end: int) -> list[int]:
    """Return the tokens of text[start:end] in context; empty if a token spans `start`."""
    left = max(0, start - OVERLAP_CHARS)
    before, both = _encode(tokenizer, text[left:start]), _encode(tokenizer, text[left:end])
    return both[len(before) :] if both[: len(before)] == before else []


def _encode(tokenizer: Tokenizer, text: str) -> list[int]:
    # Only the batch call releases the GIL.
    return list(tokenizer.encode_batch_fast([text], add_special_tokens=False)[0].ids)
