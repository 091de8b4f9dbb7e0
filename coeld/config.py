"""The configuration: one frozen tree that explains itself.

Each section is a class in coeld/settings/, where every key carries its default, range, unit and
trade-off beside it; `example()` turns that into `agent.toml.example`. What is wrong in a file is a
ConfigError that names line, key, value and what is allowed. Where files lie when nothing is said:
coeld/host/places.py.
"""

import ast
import difflib
import inspect
import itertools
import re
import textwrap
import tomllib
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, get_args

import msgspec
from msgspec import Meta, Struct

from coeld.errors import ConfigError
from coeld.settings.api import Api
from coeld.settings.device import Device, Memory
from coeld.settings.engine import Engine, Model
from coeld.settings.network import Network, Swarm, check
from coeld.text_files import line_of, read_text, size_bytes

SEARCHED: Final = (Path("agent.toml"), Path("/etc/coeld/agent.toml"))
"""Where a configuration is looked for when none is named, in this order."""


class Config(Struct, frozen=True):
    """Everything that can be set."""

    device: Device = Device()
    memory: Memory = Memory()
    engine: Engine = Engine()
    model: Model = Model()
    api: Api = Api()
    network: Network = Network()
    swarm: Swarm = Swarm()


SECTIONS: Final[dict[str, type[Struct]]] = {
    section.name: section.type for section in msgspec.structs.fields(Config)
}
KEYS: Final[dict[str, Any]] = {
    f"{name}.{field.name}": field.type
    for name, section in SECTIONS.items()
    for field in msgspec.structs.fields(section)
}
"""With the type of each."""


def load(path: Path | None) -> Config:
    """Read the file at `path`, or the first one of SEARCHED, or take the defaults.

    Raises ConfigError when the file cannot be read, is not TOML, or says something impossible.
    """
    if path is None:
        path = next((place for place in SEARCHED if place.is_file()), None)
        if path is None:
            return Config()
    return parse(read_text(path), str(path))


def parse(text: str, source: str = "configuration") -> Config:
    """TOML to a checked Config. Raises ConfigError, naming `source` and the line."""
    try:
        tables = tomllib.loads(text)
    except (ValueError, RecursionError) as exc:
        raise ConfigError(f"{source}: {_why_no_toml(text, exc)}") from exc
    _read_sizes(tables)
    for key, value in _keys(tables):
        if problem := _problem(key, value):
            raise ConfigError(f"{source}{line_of(text, key)}: {problem}")
    config = msgspec.convert(tables, Config)
    try:
        check(config.network, config.swarm, config.api.tcp_port)
    except ConfigError as exc:
        key = str(exc).partition(" ")[0]
        raise ConfigError(f"{source}{line_of(text, key)}: {exc}") from None
    return config


def _read_sizes(tables: dict[str, Any]) -> None:
    """Megabytes may be written with a unit, as "2 GB"."""
    for table in tables.values():
        for key, value in table.items() if isinstance(table, dict) else ():
            if key.endswith("_mb") and isinstance(value, str) and not value.strip().isdigit():
                with suppress(ValueError):  # what is no size stays a text, and is refused
                    table[key] = size_bytes(value) // 1_000_000


def _keys(tables: dict[str, Any]) -> Iterator[tuple[str, Any]]:
    """Every key with its section before it; a section that is none, as it is."""
    for name, table in tables.items():
        if isinstance(table, dict):
            yield from ((f"{name}.{key}", value) for key, value in table.items())
        else:
            yield name, table


def _problem(key: str, value: Any) -> str:
    """What is wrong with a key alone, and what would be right; empty: nothing."""
    section, _, name = key.partition(".")
    if key in SECTIONS:
        return f"{key} = {value!r}: this is a section, write it as [{key}]."
    if key not in KEYS:
        here = [one for one in KEYS if one.startswith(f"{section}.")]
        elsewhere = [one for one in KEYS if one.endswith(f".{name or section}")]
        near = elsewhere or difflib.get_close_matches(key, KEYS)
        hint = f"Did you mean {near[0]}?" if near else f"Known here: {', '.join(here or SECTIONS)}."
        return f"unknown key {key}. {hint}"
    try:
        msgspec.convert(value, KEYS[key])
    except msgspec.ValidationError:
        shown = re.sub("//.*@", "//…@", repr(value))  # a password is not repeated
        return f"{key} = {shown}: must be {_wanted(KEYS[key])}."
    return ""


def _wanted(kind: Any) -> str:
    """A type in words: "a whole number between 0 and 65535"."""
    plain = {bool: "true or false", int: "a whole number", float: "a number"}
    if kind in plain:
        return plain[kind]
    if choices := [one for one in get_args(kind) if isinstance(one, str)]:
        return " or ".join(f'"{choice}"' for choice in choices)
    rules = next((one for one in getattr(kind, "__metadata__", ()) if isinstance(one, Meta)), None)
    if rules is None:
        return "a list of texts"
    return rules.title or f"{plain[get_args(kind)[0]]} between {rules.ge} and {rules.le}"


MISTAKES: Final = {
    "[\u201c\u201d\u201e\u2018\u2019]": 'a text stands between straight quotes, "like this"',
    "(?i)(yes|on|true|no|off|false)\\b": "write true or false, in small letters",
    r"[\d_]+,\d": "write a point instead of the comma",
    r"[\d_.]+ ?[a-zA-Z]": 'write the number alone, in the unit that the key names, or "2 GB"',
    r'".*\\': r"write \\ instead of \, or put the text between single quotes",
    r"[^\W\d]": "a text stands between quotes",
}
"""Beginnings of values that are no TOML, and what to do."""


def _why_no_toml(text: str, exc: Exception) -> str:
    at = re.search(r"at line (\d+)", str(exc))
    number = int(at[1]) if at else 0
    line = text.split("\n")[number - 1] if number else ""
    key, _, value = (word.strip() for word in line.partition("="))
    for mistake, advice in MISTAKES.items():
        if value and re.match(mistake, value):
            return f"line {number}, {key}: {advice}."
    if isinstance(exc, tomllib.TOMLDecodeError):
        return f"not valid TOML: {exc}."
    return "not valid TOML: a number is too long, or brackets are nested too deeply."


def example() -> str:
    """The text of agent.toml.example: every key, explained, at its default."""
    lines = [
        "# coeld: configuration of one device. Generated by `coeld config`; every value shown is",
        "# the default. Looked for as ./agent.toml, then /etc/coeld/agent.toml, unless",
        "# `coeld up --config FILE` names another.",
    ]
    for name, section in SECTIONS.items():
        texts = _texts(section)
        lines += ["", f"# {section.__doc__}", f"[{name}]"]
        for key in msgspec.structs.fields(section):
            text = texts[key.name]
            for rules in getattr(key.type, "__metadata__", ()):
                if rules.le is not None:
                    kind = type(key.default)  # typing's cache does not tell 1 from 1.0
                    text += f" Range: {kind(rules.ge)} to {kind(rules.le)}."
            lines += [f"# {line}" for line in textwrap.wrap(text, 96)]
            default = msgspec.json.encode(key.default).decode()
            lines.append(f"{key.name} = {default}")
    return "\n".join(lines) + "\n"


def _texts(section: type[Struct]) -> dict[str, str]:
    """What stands below each key of a section in its source."""
    (found,) = ast.parse(inspect.getsource(section)).body
    assert isinstance(found, ast.ClassDef)
    return {
        ast.unparse(key.target): " ".join(ast.literal_eval(text.value).split())
        for key, text in itertools.pairwise(found.body)
        if isinstance(key, ast.AnnAssign) and isinstance(text, ast.Expr)
    }
