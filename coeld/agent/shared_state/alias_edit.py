"""Parses an `aliases.json` that someone has edited, and locates its mistakes. Pure.

Stored files are read leniently, because later releases may add defaults. In an edit, an unknown key
is a mistake.
"""

import json
import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from difflib import get_close_matches
from typing import Any, Final, Literal

import msgspec
from msgspec import Struct

from coeld.errors import CoeldError
from coeld.importing.sources.names import find_name, model_name, parse_alias
from coeld.settings.text_files import decoded, foreign_syntax
from coeld.swarm.table.aliases import after_edit, targets
from coeld.wire.defaults import Defaults
from coeld.wire.demand import MODELS_MAX, Alias, Aliases, ModelNames
from coeld.wire.shared_table import TABLE_BYTES_MAX

TEXT_BYTES_MAX: Final = TABLE_BYTES_MAX // 2
"""The aliases are part of the shared table. Beyond its limit, members would exchange none of it."""
CHANGES_MAX: Final = 16 * MODELS_MAX
CHECKSUM_LINE: Final = re.compile(r"^[ \t]{64}\r?$", re.MULTILINE)
SEPARATORS: Final = re.compile(r"[\s,:]*")
KEYS: Final = Defaults.__struct_fields__

JsonPath = Sequence[str | int]


class InvalidEdit(ValueError):
    """The message names the line and the cause."""


class _Edited(Struct, forbid_unknown_fields=True):
    aliases: list[list[Any]]
    version: Literal[1, 2] = 2


def edited_aliases(data: bytes, before: Aliases, models: Collection[str]) -> Aliases:
    """Returns `before` with the changed entries as new ones, which win on all devices. `models`
    are the names of the installed models, on any member. Raises InvalidEdit."""
    try:
        text = decoded(data)
    except ValueError as exc:
        raise InvalidEdit(str(exc)) from None
    if len(text.encode()) > TEXT_BYTES_MAX:
        raise InvalidEdit(f"it is larger than the limit of {TEXT_BYTES_MAX >> 20} MiB")
    if found := CHECKSUM_LINE.search(text, len(text.rstrip())):
        raise _invalid(text, found.start(), "this line is a checksum, and must be deleted")
    rows = _converted(text, _parsed(text), _Edited, ()).aliases
    stored = {alias.name: json.loads(msgspec.json.encode(alias)) for alias in before}
    changed: list[Alias] = []
    known = targets(before, models)
    usable = {*models, *(name for alias in before for name in alias.targets)}
    for index, row in enumerate(rows):
        if not (row and isinstance(row[0], str) and stored.get(row[0]) == row):
            path = "aliases", index
            if len(changed) == CHANGES_MAX:
                raise _invalid(text, _offset(text, path), f"over {CHANGES_MAX} entries are changed")
            _check_keys(text, row, path)
            alias = _converted(text, _normalized(row, models, known), Alias, path)
            _converted(text, alias.defaults.fallbacks, ModelNames, (*path, 3, "fallbacks"))
            _check_models(text, alias, usable, path)
            changed.append(alias)
    return after_edit(before, tuple(changed))


def _parsed(text: str) -> Any:
    data = text.encode()
    try:
        return msgspec.json.decode(data)
    except RecursionError:
        raise _invalid(text, 0, "the JSON is nested too deeply") from None
    except msgspec.DecodeError as exc:
        found = re.fullmatch(r"JSON is malformed: (.*) \(byte (\d+)\)", str(exc))
        if found is None:
            raise _invalid(text, len(text.rstrip()), f"the JSON is invalid ({exc})") from None
        offset = len(data[: int(found[2])].decode(errors="ignore"))
        mistake = foreign_syntax(text, offset) or (offset, f"the JSON is invalid ({found[1]})")
        raise _invalid(text, *mistake) from None


def _check_keys(text: str, row: list[Any], path: JsonPath) -> None:
    defaults = row[3] if len(row) > 3 and isinstance(row[3], dict) else {}
    for key in defaults:
        if key not in KEYS:
            similar = get_close_matches(key[:64], KEYS, n=1)
            hint = f'did you mean "{similar[0]}"?' if similar else f"use {', '.join(KEYS)}"
            cause = f"the key {json.dumps(key[:64])} is unknown ({hint})"
            raise _invalid(text, _offset(text, (*path, 3, key)), cause)


def _check_models(text: str, alias: Alias, models: Collection[str], path: JsonPath) -> None:
    for index, name in enumerate(alias.targets):
        if name not in models:
            similar = get_close_matches(name, models, n=1)
            hint = f'did you mean "{similar[0]}"?' if similar else "see `coeld model list`"
            place: JsonPath = (3, "fallbacks", index - 1) if index else (2,)
            cause = f'no model "{name}" is installed ({hint})'
            raise _invalid(text, _offset(text, (*path, *place)), cause)


def _normalized(row: list[Any], models: Collection[str], aliases: Mapping[str, str]) -> list[Any]:
    """Spells names as `coeld model cp` does. What is invalid stays, for `_converted` to report."""

    def model(name: Any) -> Any:
        if not (name and isinstance(name, str)):
            return name
        return find_name(name, models, aliases) or model_name(name)

    if len(row) < 3:
        return row
    optional: list[Any] = [{}, ""]
    name, ticket, target, defaults, label, *rest = row + optional[len(row) - 3 :]
    if isinstance(name, str):
        with suppress(CoeldError):
            name, spelling = parse_alias(name)
            label = spelling or label
    if isinstance(defaults, dict) and isinstance(defaults.get("fallbacks"), list):
        defaults = defaults | {"fallbacks": [*map(model, defaults["fallbacks"])]}
    return [name, ticket, model(target), defaults, label, *rest]


def _converted(text: str, value: Any, kind: Any, path: JsonPath) -> Any:
    """`path` leads to `value` in `text`."""
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError as exc:
        cause, _, where = str(exc).partition(" - at `$")
        steps = [key or int(index) for key, index in re.findall(r"\.(\w+)|\[(\d+)\]", where)]
        if "matching regex" in cause:
            cause = "a name has at most 64 letters, digits, dots, hyphens and underscores"
        raise _invalid(text, _offset(text, (*path, *steps)), cause[0].lower() + cause[1:]) from None


def _offset(text: str, path: JsonPath) -> int:
    """Returns where the value at `path` begins in valid JSON, or else its nearest parent."""
    decoder = json.JSONDecoder(parse_int=str)

    def skip(at: int) -> int:
        found = SEPARATORS.match(text, at)
        return found.end() if found else at

    start = skip(0)
    for step in path:
        at, index = skip(start + 1), 0
        while text[at] not in "]}":
            key: object = index
            if text[start] == "{":
                key, at = decoder.raw_decode(text, at)
                at = skip(at)
            if key == step:
                break
            at, index = skip(decoder.raw_decode(text, at)[1]), index + 1
        else:
            break
        start = at
    return start


def _invalid(text: str, offset: int, cause: str) -> InvalidEdit:
    line, column = text.count("\n", 0, offset) + 1, offset - text.rfind("\n", 0, offset)
    return InvalidEdit(f"line {line}, column {column}: {cause[:400]}")
