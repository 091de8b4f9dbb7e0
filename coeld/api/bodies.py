"""Decodes JSON request bodies into typed structs; errors name the offending field. Pure."""

import json
import re
from typing import Any, Final, TypeVar

import msgspec

from coeld.errors import BadRequest

T = TypeVar("T")

SURROGATE: Final = re.compile("[\ud800-\udfff]")


def read(body: bytes, kind: type[T]) -> T:
    """Decode a body as `kind`. Raises BadRequest."""
    return typed(json_object(body), kind)


def json_object(body: bytes) -> dict[str, Any]:
    """Raises BadRequest."""
    try:
        value = loads(body)
    except UnicodeDecodeError as exc:
        text = f"The body is not valid JSON: byte {exc.start} is not valid {exc.encoding.upper()}."
        raise BadRequest(f"{text} Encode it as UTF-8.") from exc
    except (ValueError, RecursionError) as exc:
        raise BadRequest(f"The body is not valid JSON: {exc}.") from exc
    if not isinstance(value, dict):
        raise BadRequest("The body must be a JSON object.")
    return value


def loads(text: str | bytes) -> Any:
    """Parse JSON. Lone surrogates, which a client leaves when it cuts a string inside an emoji and
    which no tokenizer accepts, become U+FFFD. Raises ValueError, RecursionError."""
    return _without_surrogates(json.loads(text, parse_constant=_reject_constant))


def _reject_constant(text: str) -> None:
    raise ValueError(f"{text} is not a JSON number")


def _without_surrogates(value: Any) -> Any:
    if isinstance(value, str):
        return value if value.isascii() else SURROGATE.sub("\ufffd", value)
    if isinstance(value, list):
        return [*map(_without_surrogates, value)]
    if isinstance(value, dict):
        return {_without_surrogates(key): _without_surrogates(one) for key, one in value.items()}
    return value


def typed(value: dict[str, Any], kind: type[T], path: str = "") -> T:
    """Validate an object found at `path` in the body. Null fields count as absent, and 5.0 as 5.
    Raises BadRequest."""
    try:
        fields = {name: _int_if_whole(one) for name, one in value.items() if one is not None}
        return msgspec.convert(fields, kind, str_keys=True)
    except msgspec.ValidationError as exc:
        what, _, where = str(exc).partition(" - at ")
        param = (path + where.rpartition("`$")[2]).strip("`.").removesuffix("[...]")
        if missing := re.search("field `(.+)`", what):
            param = f"{param}.{missing[1]}".lstrip(".")
        raise BadRequest(f"{param}: {what[0].lower()}{what[1:]}.", param or None) from None


def _int_if_whole(value: Any) -> Any:
    return int(value) if isinstance(value, float) and value.is_integer() else value
