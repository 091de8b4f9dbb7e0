"""Finds and replaces the images in a conversation. Pure.

A message's text holds a *mark* in place of each image, and `GenerationRequest.images` the file of
each mark. Marks are random digits: no text has them by chance, and they survive whatever rewrites
messages.
"""

import re
from collections.abc import Collection, Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from coeld.wire.requests import GenerationRequest, Message

IMAGES_MAX: Final = 32
"""The model is shown at most this many images in one request."""
OMITTED: Final = "[Attachment omitted: this model cannot read it.]"
"""This stands in for an image or a file that the model is not shown."""


def split(text: str, marks: Collection[str]) -> list[str]:
    """Return texts and marks by turns, beginning and ending with a text."""
    return re.split(f"({'|'.join(marks)})", text) if marks else [text]


def marks_in(text: str, marks: Collection[str]) -> list[str]:
    return split(text, marks)[1::2]


def new_marks(messages: Sequence[Message] | None, marks: Collection[str]) -> list[str]:
    """Return the marks of a conversation's final user message. Only these are ever refused: clients
    resend the others with every turn, and a tool's are not the user's choice."""
    last = [one for one in messages or () if one.role != "system"][-1:]
    return [mark for one in last if one.role == "user" for mark in marks_in(one.content, marks)]


def with_notes(messages: Iterable[Message], marks: Collection[str]) -> tuple[Message, ...]:
    """Replace each of these marks with a paragraph that notes the omission."""

    def noted(text: str) -> str:
        pieces = (OMITTED if piece in marks else piece for piece in split(text, marks))
        return "\n\n".join(filter(None, pieces))

    return tuple(replace(one, content=noted(one.content)) for one in messages)


def without(ask: GenerationRequest, marks: Collection[str]) -> GenerationRequest:
    """Return the request with notes in place of these images."""
    if not marks:
        return ask
    images = {mark: data for mark, data in ask.images.items() if mark not in marks}
    low_detail = tuple(mark for mark in ask.low_detail if mark in images)
    messages = with_notes(ask.messages or (), marks)
    return replace(ask, messages=messages, images=images, low_detail=low_detail)
