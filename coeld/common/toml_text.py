"""TOML written by hand or pasted from a web page: parsed, or refused with line, key and cause."""

import re
import tomllib
import unicodedata
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from coeld.common.errors import ConfigError
from coeld.common.text_files import read_text, size_bytes

BYTES_MAX: Final = 1 << 20
TOO_LONG: Final = "the number is too long"
MISTAKES: Final = {
    "[\u201c\u201d\u201e\u2018\u2019]": 'a text stands between straight quotes, "like this"',
    "(?i)(yes|on|true|no|off|false)\\b": "write true or false, in small letters",
    r"[\d_]+,\d": "write a point instead of the comma, and no thousands separator",
    r"\d+[ ']\d{3}": "write the number without thousands separators",
    r"\d+\.\d+\.": "write an address between quotes, a number without thousands separators",
    r"[\d_.]+ ?[a-zA-Z]": 'write the number alone, in the key\'s unit, or "2 GB" for a size',
    r'".*\\': r"write \\ instead of \, or put the text between single quotes",
    r"[^\W\d]": "a text stands between quotes",
}
"""Beginnings of values that are no TOML, and what to do."""


def read_toml(path: Path) -> str:
    """The file's text; of a huge file, enough for `parse_toml` to refuse it. Raises ConfigError."""
    return read_text(path, 5 * BYTES_MAX)


def parse_toml(text: str, source: str) -> dict[str, Any]:
    """Keys ending in _mb or _gb may have a unit, as "2 GB". Raises ConfigError, naming `source`."""
    if len(text) > BYTES_MAX:
        raise ConfigError(f"{source} is larger than {BYTES_MAX} bytes: is it the right file?")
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
    """With sizes converted to the key's unit. Raises ValueError for a huge integer."""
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
    """Line and key at the end of `before`, as "line 3, count"."""
    lines = before.split("\n")
    key = re.match(r"\s*([\w.-]{1,64})\s*=", lines[-1])
    return f"line {len(lines)}" + (f", {key[1]}" if key else "")


def _syntax_error(text: str, message: str) -> str:
    """The parser's `message`, or the likely cause where it is a common mistake."""
    lines = text.replace("\r\n", "\n").split("\n")
    at = re.search(r"at line (\d+), column (\d+)", message)
    number, column = (int(at[1]), int(at[2])) if at else (len(lines), len(lines[-1]) + 1)
    line, place = lines[number - 1], _place("\n".join(lines[:number]))
    if message.startswith(("Cannot overwrite", "Cannot declare")):
        return f"{place}: this is defined twice; keep one definition"
    cause = _odd_character(line[column - 1 : column]) or _common_mistake(line.strip())
    return f"{place}: {cause}" if cause else f"not valid TOML: {message}"


def _odd_character(found: str) -> str:
    """Advice if the parser stopped at a character that is invisible or looks like another."""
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
    return next((advice for start, advice in MISTAKES.items() if re.match(start, value)), "")
