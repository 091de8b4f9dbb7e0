"""TOML that people write, as typed values; a mistake is named with its line and what is allowed."""

import re
import reprlib
import tomllib
from importlib import resources
from typing import Annotated, Any, Final, TypeVar

import msgspec
from msgspec import Meta

from coeld.common.errors import ConfigError
from coeld.common.text_files import line_of
from coeld.common.toml_text import parse_toml

WORDS: Final = {
    r" \| null": "", ", got .*": "", "`int`": "a whole number", "`float`": "a number",
    "`str`": "a line of text", "`bool`": "true or false", "`array`": "tables [[{key}]]",
    " matching regex .*": "", ">=": "of at least", "<=": "of at most",
}  # fmt: skip
"""What msgspec says, for people."""

Value = TypeVar("Value")
Text = Annotated[str, Meta(max_length=500, pattern=r"\A[^\x00-\x1f\x7f]*\Z")]


def shipped(folder: str) -> dict[str, str]:
    """Names of the files that come with coeld, and their text."""
    files = (resources.files("coeld.planning") / folder).iterdir()
    found = {file.name: file.read_text("utf-8") for file in files if file.name.endswith(".toml")}
    return {name.removesuffix(".toml"): found[name] for name in sorted(found)}


def parse(text: str, kind: type[Value], source: str) -> Value:
    """Raises ConfigError."""
    tables = parse_toml(text, source)
    try:
        return msgspec.convert(tables, kind)
    except msgspec.ValidationError as exc:
        cause, _, place = str(exc).partition(" - at `$.")
        place = place.rstrip("`")
        if field := re.fullmatch("Object missing required field `(.*)`", cause):
            raise ConfigError(
                f"{source}{line_of(text, place)} lacks the key {field[1]!r}."
            ) from exc
        if field := re.fullmatch("Object contains unknown field `(.*)`", cause):
            line = line_of(text, f"{place}.{field[1]}".lstrip("."))
            raise ConfigError(f"{source}{line} has the unknown key {field[1]!r}.") from exc
        raise mistake(text, source, place, cause) from exc


def mistake(text: str, source: str, place: str, expected: str) -> ConfigError:
    """That the value at a `place` such as device[0].count is not what was expected."""
    value: Any = tomllib.loads(text)
    for name, index in re.findall(r"(\w+)|\[(\d+)\]", place):
        value = value[name or int(index)]
    for word, plain in WORDS.items():
        expected = re.sub(word, plain, expected)
    key = place.rpartition(".")[2]
    said = expected.replace("{key}", key).replace("Expected", "expected")
    return ConfigError(f"{source}{line_of(text, place)}: {key} = {reprlib.repr(value)}, {said}.")
