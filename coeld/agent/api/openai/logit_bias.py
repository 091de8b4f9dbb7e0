"""Parses `logit_bias`: OpenAI's object, or llama.cpp's pairs, whose keys may be texts. Pure."""

import re
from typing import Annotated, Any, Final

from msgspec import Meta

from coeld.errors import BadRequest
from coeld.wire.requests import BIAS_MAX

TEXT_CHARS_MAX: Final = 4096
"""All texts together may be this long, because the engine tokenizes them in one step."""
TOKEN_ID: Final = re.compile(r"-?[0-9]{1,18}")

Bias = Annotated[float, Meta(ge=-BIAS_MAX, le=BIAS_MAX)] | bool
"""False bans a token."""
LogitBias = dict[str, Bias] | list[tuple[Annotated[int, Meta(ge=0, le=1 << 31)] | str, Bias]]


def biases_of(given: LogitBias) -> dict[str, Any]:
    """Return a GenerationRequest's `logit_bias` and `text_bias`. Raises BadRequest."""
    if isinstance(given, dict):
        given = [(int(k) if TOKEN_ID.fullmatch(k) else k, value) for k, value in given.items()]
    if any(value is True for _, value in given):
        raise BadRequest("logit_bias: a bias is a number, or false to ban a token.", "logit_bias")
    biases = {key: -BIAS_MAX if value is False else value for key, value in given}
    texts = {key: value for key, value in biases.items() if isinstance(key, str)}
    if sum(map(len, texts)) > TEXT_CHARS_MAX:
        text = f"logit_bias: its texts exceed {TEXT_CHARS_MAX} characters. Send token ids."
        raise BadRequest(text, "logit_bias")
    tokens = {key: value for key, value in biases.items() if isinstance(key, int)}
    return {"logit_bias": tokens, "text_bias": texts}
