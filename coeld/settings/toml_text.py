"""Converts hand-written TOML to a Struct, or refuses it with the line, key and cause."""

import re
import tomllib
import unicodedata
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from difflib import get_close_matches
from functools import cache
from pathlib import Path
from types import NoneType
from typing import Annotated, Any, Final, Literal, NamedTuple, TypeVar, get_args, get_origin

import msgspec
from msgspec import Meta, structs

from coeld.errors import ConfigError
from coeld.settings.text_files import read_text, size_bytes

T = TypeVar("T")
Line = Annotated[
    str, Meta(max_length=500, pattern=r"\A[^\x00-\x1f\x7f]*\Z", title="a line of text")
]

Secret = Annotated[str, Meta(pattern=r"\A[^\0]*\Z", title="a text between quotes")]
"""An error never shows the value of a key of this type."""

IsSet = Annotated[bool, "is set"]
"""A section's field NAME_is_set of this type is no key. It records whether the key NAME is set."""
IS_SET: Final = "_is_set"

BYTES_MAX: Final = 1 << 20
LONG_KEY: Final = re.compile(
    r"""(?<![\w-])(?:(?:[\w-]++|"[^"\n]*+"|'[^'\n]*+')[ \t]*+\.[ \t]*+){64}"""
)
"""Matches a key of more than 64 parts. tomllib's time and memory grow with their square."""
PLAIN: Final = {bool: "true or false", int: "a whole number", float: "a number"}
TOO_LONG: Final = "the number is too long"
MISTAKES: Final = {
    "[\u201c\u201d\u201e\u2018\u2019]": 'put text between straight quotes, "like this"',
    "(?i)(yes|on|true|no|off|false)\\b": "write true or false, in lower case",
    r"\d{1,3}(,\d{3})+\b": "write {digits}",
    r"[\d_]+,\d": "write a point instead of the comma, and no thousands separator",
    r"\d+([ ']\d{3})+": "write {digits}",
    r"\d+\.\d+\.": "write an address between quotes, a number without thousands separators",
    r"[\d_.]+ ?[a-zA-Z]": 'write the number alone, in the key\'s unit, or "2 GB" for a size',
    r'".*\\': r"write \\ instead of \, or put the text between single quotes",
    r"[^\W\d]": "put text between quotes",
}
"""Maps the beginnings of values that are not valid TOML to advice. {digits} stands for the digits
of the match."""


class Override(NamedTuple):
    """Holds a value that replaces the file's, and its source for error messages."""

    value: Any
    source: str


def read_toml(path: Path) -> str:
    """Returns a file's text; of a huge one, enough for `parse_toml` to refuse. Raises
    ConfigError."""
    return read_text(path, 5 * BYTES_MAX)


def parse_toml(
    text: str,
    kind: type[T],
    source: str,
    check: Callable[[T], None] = lambda _: None,
    overrides: Mapping[str, Override] | None = None,
) -> T:
    """Keys ending in _mb or _gb may have a unit, as "2 GB". `check` compares keys with each other,
    and raises a ConfigError that begins with a key. `overrides` replace keys such as api.tcp_port.
    Raises ConfigError, naming `source` or the override's."""
    tables = _load(text, source)
    overrides = overrides or {}
    for key, override in overrides.items():
        section, _, name = key.partition(".")
        table = tables.setdefault(section, {})
        if isinstance(table, dict):
            table[name] = _normalized(name, override.value)
    tables = _coerced(tables, kind)

    def error(key: str, message: str) -> ConfigError:
        place = overrides[key].source if key in overrides else source + _line_of(text, key)
        return ConfigError(f"{place}: {message}" if place else message)

    if found := next(_problems(tables, kind, "", [*nested_keys(kind)]), None):
        raise error(*found)
    try:
        value = msgspec.convert(_with_presence(tables, kind), kind)
        check(value)
    except (ConfigError, msgspec.ValidationError) as exc:
        raise error(str(exc).split()[0].rstrip(":,"), str(exc)) from None
    return value


def written_values(text: str, source: str) -> dict[str, Override]:
    """Returns the keys that a valid file sets in its sections, each with its value and line."""
    return {
        (key := f"{section}.{name}"): Override(value, source + _line_of(text, key))
        for section, table in _load(text, source).items()
        for name, value in table.items()
    }


@cache
def key_fields(kind: Any) -> tuple[structs.FieldInfo, ...]:
    """Returns the fields of a table that a file can set."""
    return tuple(field for field in structs.fields(kind) if field.type != IsSet)


def nested_keys(kind: Any) -> dict[str, Any]:
    """Returns the type of each key in the sections of `kind`, by names such as api.tcp_port."""
    return {
        f"{section}.{name}": wanted
        for section, table in _keys(kind).items()
        for name, wanted in _keys(table).items()
    }


def is_list(kind: Any) -> bool:
    """Returns whether `kind` is a list of plain values, not of tables."""
    return _item(kind) is not None and not _keys(_item(kind))


def accepts(kind: Any, value: Any) -> bool:
    """Returns whether `value` is valid for a key of this type."""
    return not _error(value, kind)


def without_password(text: str) -> str:
    """Hides the login of any URL in `text`."""
    return re.sub("(?s)(//|:/).*@", r"\1…@", text)


def _coerced(value: Any, kind: Any) -> Any:
    """Accepts "a" or "a, b" for a list, and a choice in any letter case."""
    if isinstance(value, dict):
        known = _keys(kind)
        return {name: _coerced(item, known.get(name)) for name, item in value.items()}
    if isinstance(value, str) and is_list(kind):
        return [item.strip() for item in re.split("[,\n]", value) if item.strip()]
    if isinstance(value, str) and get_origin(kind) is Literal and value.lower() in get_args(kind):
        return value.lower()
    return value


def _with_presence(table: Any, kind: Any) -> Any:
    """Fills in the `IsSet` fields of a table and of its sections."""
    if not (known := _keys(kind)):
        return table
    flags = {name + IS_SET: True for name in table if name + IS_SET in kind.__struct_fields__}
    return {name: _with_presence(value, known.get(name)) for name, value in table.items()} | flags


def _problems(table: Any, kind: Any, prefix: str, nested: list[str]) -> Iterator[tuple[str, str]]:
    """Yields the keys of a table that are unknown, invalid or missing, each with a message."""
    known = _keys(kind)
    for name, value in table.items():
        key, wanted = prefix + name, known.get(name)
        if wanted is None and (meant := _dotted_key(name, value, nested)):
            yield f"{prefix}{meant}", f"{meant} is under [{prefix[:-1]}]. {_placed(meant, value)}"
        elif wanted is None and value != {}:
            here = [prefix + one for one in known]
            near = [one for one in nested if one.endswith(f".{name}")]
            own = [prefix + one for one in get_close_matches(name, known)]
            near = near or own or get_close_matches(key, nested)
            hint = f"Did you mean {near[0]}?" if near else f"Known here: {', '.join(here)}."
            yield key, f"unknown key {key}. {hint}"
        elif _keys(wanted) and isinstance(value, dict):
            yield from _problems(value, wanted, f"{key}.", nested)
        elif _keys(_item(wanted)) and not _error(value, list[dict[str, Any]]):
            for index, each in enumerate(value):
                yield from _problems(each, _item(wanted), f"{key}[{index}].", nested)
        elif wanted and (error := _error(value, wanted)):
            is_secret = Secret in (wanted, _item(wanted))
            shown = "…" if is_secret else without_password(repr(value))[:200]
            rule = _describe(wanted, key) or f"valid ({error})"
            advice = " Remove the quotes." if _is_valid_unquoted(value, wanted) else ""
            yield key, f"{key} = {shown}: must be {rule}.{advice}"
    for field in key_fields(kind):
        if field.required and field.name not in table:
            yield prefix[:-1], f"the key {prefix}{field.name} is missing."


def _is_valid_unquoted(value: Any, kind: Any) -> bool:
    if isinstance(value, str) and re.fullmatch(r"[-+.\w]{1,30}", value):
        with suppress(ValueError):
            return accepts(kind, tomllib.loads(f"value = {value}")["value"])
    return False


def _dotted_key(name: str, value: Any, nested: list[str]) -> str:
    """Returns the key that was meant, if one like api.tcp_port was written inside a section."""
    keys = (f"{name}.{inner}" for inner in (value if isinstance(value, dict) else ()))
    return next((key for key in keys if key in nested), "")


def _placed(key: str, table: dict[str, Any]) -> str:
    """Says how to write a key. Only numbers and truth values are repeated: text may be secret."""
    section, _, name = key.partition(".")
    shown = str(table[name]).lower() if isinstance(table[name], int | float) else "…"
    return f"Write `{name} = {shown}` under [{section}]."


def _keys(kind: Any) -> dict[str, Any]:
    """Returns the type of each key of a table, or {} for other types."""
    is_table = hasattr(kind, "__struct_fields__")
    return {field.name: field.type for field in key_fields(kind)} if is_table else {}


def _item(kind: Any) -> Any:
    """Returns the type of a list's items, or None for other types."""
    kind = get_args(kind)[0] if get_origin(kind) is Annotated else kind
    return get_args(kind)[0] if get_origin(kind) is tuple else None


def _error(value: Any, kind: Any) -> str:
    try:
        msgspec.convert(value, kind)
    except msgspec.ValidationError as exc:
        return str(exc)
    return ""


def _describe(kind: Any, key: str) -> str:
    """Describes a type, as "a whole number between 0 and 65535". A choice of tables gives ""."""
    args = get_args(kind)
    if _keys(kind):
        return f"a section, write it as [{key}]"
    if item := _item(kind):
        return f"tables, write each as [[{key}]]" if _keys(item) else "a list of texts"
    if get_origin(kind) is Literal:
        return " or ".join(msgspec.json.encode(choice).decode() for choice in args)
    if get_origin(kind) is Annotated:
        first, rules = args
        return rules.title or f"{_describe(first, key)} between {rules.ge} and {rules.le}"
    return _describe(args[0], key) if NoneType in args else PLAIN.get(kind, "")


def _line_of(text: str, key: str) -> str:
    """Locates a key such as swarm.name or device[0].count, as ", line 3". Returns "" if the key is
    written in an unusual way."""
    return next((f", line {number}" for number, name in _names(text) if name == key), "")


def _names(text: str) -> Iterator[tuple[int, str]]:
    """Yields the line number and the full name of each section and key."""
    table, seen = "", Counter[str]()
    for number, line in enumerate(text.split("\n"), 1):
        if header := re.match(r"\s*(\[?)\[\s*([\w.-]+)", line):
            table = f"{header[2]}[{seen[header[2]]}]" if header[1] else header[2]
            seen[header[2]] += 1
            yield number, table
        elif name := re.match(r"\s*([\w.-]+)\s*=", line):
            yield number, f"{table}.{name[1]}".lstrip(".")


def _defined_twice(text: str, number: int, is_section: bool) -> str:
    """Describes the second definition in line `number`, with the line of the first."""
    names = dict(_names(text))
    name = names.get(number, "")
    first = next((n for n, each in names.items() if f"{each}.".startswith(f"{name}.")), number)
    if first >= number:
        return "this is defined twice; keep one definition"
    if is_section:
        return (
            f"the section [{name}] is defined twice, here and in line {first}; set these keys "
            "there, and delete this section"
        )
    return f"this is defined twice, here and in line {first}; keep one definition"


def _load(text: str, source: str) -> dict[str, Any]:
    if len(text) > BYTES_MAX:
        raise ConfigError(f"{source} is larger than {BYTES_MAX} bytes: is it the right file?")
    if found := LONG_KEY.search(text):
        raise ConfigError(f"{source}: {_place(text[: found.start()])}: the key has too many parts.")
    try:
        return {key: _normalized(key, value) for key, value in tomllib.loads(text).items()}
    except tomllib.TOMLDecodeError as exc:
        raise ConfigError(f"{source}: {_syntax_error(text, str(exc))}.") from exc
    except RecursionError as exc:
        raise ConfigError(f"{source}: not valid TOML: it is nested too deeply.") from exc
    except ValueError as exc:  # Python's limit on the digits of an integer
        longest = max(re.finditer(r"\d\w*", text), key=lambda found: len(found[0]))
        raise ConfigError(f"{source}: {_place(text[: longest.start()])}: {TOO_LONG}.") from exc


def _normalized(key: str, value: Any) -> Any:
    """Converts sizes to the key's unit. Raises ValueError for a huge integer."""
    if isinstance(value, dict):
        return {name: _normalized(name, item) for name, item in value.items()}
    if isinstance(value, list):
        return [_normalized(key, item) for item in value]
    if isinstance(value, int) and value.bit_length() > 128:
        raise ValueError(TOO_LONG)
    if isinstance(value, str) and value.strip()[-1:].isalpha():
        with suppress(ValueError):  # what is not a size stays a string, and is refused later
            if key.endswith("_mb"):
                return size_bytes(value) // 1_000_000
            if key.endswith("_gb"):  # installed RAM, whose "8 GB" are 8 GiB
                return size_bytes(re.sub("(?i)([kmgt])b", r"\1ib", value)) / 2**30
    return value


def _place(before: str) -> str:
    """Returns the line and key at the end of `before`, as "line 3, count"."""
    lines = before.split("\n")
    key = re.match(r"\s*([\w.-]{1,64})\s*=", lines[-1])
    return f"line {len(lines)}" + (f", {key[1]}" if key else "")


def _syntax_error(text: str, message: str) -> str:
    """Returns the parser's `message`, or the likely cause where it is a common mistake."""
    lines = text.replace("\r\n", "\n").split("\n")
    at = re.search(r"at line (\d+), column (\d+)", message)
    number, column = (int(at[1]), int(at[2])) if at else (len(lines), len(lines[-1]) + 1)
    line, place = lines[number - 1], _place("\n".join(lines[:number]))
    if message.startswith(("Cannot overwrite", "Cannot declare")):
        return f"{place}: {_defined_twice(text, number, line.lstrip().startswith('['))}"
    cause = _odd_character(line[column - 1 : column]) or _common_mistake(line.strip())
    return f"{place}: {cause}" if cause else f"not valid TOML: {message}"


def _odd_character(found: str) -> str:
    """Returns advice if the parser stopped at a character that is invisible or looks like
    another."""
    if found in ("\0", "\r"):
        return "unexpected encoding or line ending; save the file as UTF-8 with LF or CRLF"
    if found in "\t " or (found.isprintable() and found not in "\u2013\u2014\u2212\uff1d"):
        return ""
    name = unicodedata.name(found, "control character").lower()
    return f"TOML does not allow the {name} (U+{ord(found):04X}) here; delete or retype it"


def _common_mistake(line: str) -> str:
    if line.startswith(("```", "~~~")):
        return "this is a Markdown code fence; delete the opening and the closing one"
    if line.startswith(("//", ";")):
        return "a comment starts with #"
    if re.match(r"[\w.-]+\s*:\s", line):
        return "write key = value, with = instead of the colon"
    value = line.partition("=")[2].strip()
    for start, advice in MISTAKES.items():
        if found := re.match(start, value):
            return advice.format(digits=re.sub(r"\D", "", found[0])[:40])
    return ""
