"""Takes images and files out of messages (coeld.wire.images). Pure: nothing is fetched."""

import base64
import binascii
import contextlib
import re
import secrets
from collections.abc import Sequence
from typing import Final, NamedTuple

from coeld.errors import BadRequest
from coeld.wire.images import IMAGES_MAX, marks_in, new_marks, with_notes
from coeld.wire.requests import Message

ATTACHMENTS_MAX: Final = 1024
"""One conversation may have this many."""
DATA_URL: Final = re.compile(r"\s*data:[^,]{0,256},", re.IGNORECASE)
URL_SAFE: Final = bytes.maketrans(b"-_", b"+/")
SEND_DATA: Final = (
    "an image must be sent as base64 data, such as data:image/jpeg;base64,/9j/4AAQ…: coeld fetches "
    "no URL and opens no file."
)


class Conversation(NamedTuple):
    """Holds the fields of a `GenerationRequest` that a client's messages determine."""

    messages: tuple[Message, ...]
    images: dict[str, bytes]
    low_detail: tuple[str, ...] = ()


class Attachments:
    """Collects the attachments of one request. The methods that add one return its mark."""

    def __init__(self) -> None:
        self._images: dict[str, bytes] = {}
        self._low_detail: list[str] = []
        self._refusals: dict[str, str] = {}
        self._prefix = 10**19 + secrets.randbelow(9 * 10**19)
        """All marks begin with this, so that one search finds any of them."""

    def image(self, source: str, is_low_detail: bool = False) -> str:
        """Add an image from a data URL of any media type, or from bare base64."""
        if not (data := _decoded(source)):
            return self.refused(SEND_DATA)
        mark = self._mark()
        self._images[mark] = data
        if is_low_detail:
            self._low_detail.append(mark)
        return mark

    def refused(self, why: str) -> str:
        mark = self._mark()
        self._refusals[mark] = why
        return mark

    def settled(self, messages: Sequence[Message]) -> Conversation:
        """Return the messages, with notes for what cannot be shown, and the images. Raises
        BadRequest."""
        if refused := new_marks(messages, self._refusals):
            raise BadRequest(f"messages: {self._refusals[refused[0]]}", "messages")
        if (count := len(new_marks(messages, self._images))) > IMAGES_MAX:
            text = f"messages: {count} images in one message. Send at most {IMAGES_MAX}."
            raise BadRequest(text, "messages")
        theirs = (one.content for one in messages if one.role in ("user", "tool"))
        shown = [mark for text in theirs for mark in marks_in(text, self._images)][-IMAGES_MAX:]
        omitted = {*self._refusals, *self._images} - {*shown}
        images = {mark: self._images[mark] for mark in shown}
        return Conversation(with_notes(messages, omitted), images, tuple(self._low_detail))

    def _mark(self) -> str:
        if (count := len(self._images) + len(self._refusals)) >= ATTACHMENTS_MAX:
            text = f"messages: more than {ATTACHMENTS_MAX} images and files. Leave out old ones."
            raise BadRequest(text, "messages")
        return f"{self._prefix}{count:04}"


def _decoded(source: str) -> bytes:
    """Decode base64, or return no bytes if it is invalid. Line breaks, the URL-safe alphabet and no
    padding are fine."""
    prefix = DATA_URL.match(source)
    start = prefix.end() if prefix else 0
    with contextlib.suppress(ValueError):  # the usual form, without three more copies
        return binascii.a2b_base64(source[start:], strict_mode=True)
    letters = source[start:].encode().translate(URL_SAFE, b" \t\r\n=")
    try:
        return base64.b64decode(letters + b"=" * (-len(letters) % 4), validate=True)
    except ValueError:
        return b""
