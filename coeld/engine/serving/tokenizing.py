"""Answers the requests that only convert between text and tokens. Any thread may do that."""

from collections.abc import Iterator, Sequence
from typing import Final

from coeld.engine.serving.text.prompts import prompt_of
from coeld.engine.serving.text.tokenizer import BREAK, ModelText, decoded, encoded
from coeld.engine.serving.vision.images import Files, expanded
from coeld.errors import BadRequest
from coeld.wire.ipc.events import ChunksDone, Payload, Pieces, TextChunk, TokenChunk
from coeld.wire.requests import GenerationRequest

DECODED_CHARS_MAX: Final = 16 << 20


def tokenize_prompt(
    text: ModelText, ask: GenerationRequest, files: Files, as_text: bool
) -> Iterator[Payload]:
    """Raises BadRequest."""
    prompt = str(ask.prompt) if ask.messages is None else expanded(prompt_of(text, ask), files)
    if as_text:
        yield TextChunk(prompt.replace(BREAK, ""))
        yield ChunksDone()
    else:
        yield from tokenize(text, prompt, special=True)


def tokenize(text: ModelText, value: str, special: bool, plain: bool = False) -> Iterator[Payload]:
    """TokenizeText explains the flags. Raises BadRequest."""
    value = text.escaper.escaped(value) if plain else value
    first = text.added_tokens(value)
    if special and first:
        yield TokenChunk(first)
    yield from map(TokenChunk, filter(None, encoded(text.tokenizer, value)))
    yield ChunksDone()


def spell(text: ModelText, tokens: Sequence[int]) -> Iterator[Payload]:
    """Raises BadRequest."""
    text.check(tokens, "tokens")
    yield Pieces([*map(text.piece, tokens)])


def detokenize(text: ModelText, tokens: Sequence[int]) -> Iterator[Payload]:
    """Raises BadRequest."""
    text.check(tokens, "tokens")
    size = 0
    for chunk in decoded(text.tokenizer, tokens):
        size += len(chunk)
        if size > DECODED_CHARS_MAX:
            message = f"tokens: their text exceeds {DECODED_CHARS_MAX} characters. Send fewer."
            raise BadRequest(message, "tokens")
        yield TextChunk(chunk)
    yield ChunksDone()
