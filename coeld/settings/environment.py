"""Reads settings from environment variables: COELD_API_TCP_PORT sets api.tcp_port.

NAME_FILE names a file that holds the value of NAME, for secrets. An empty variable counts as unset.
A variable that is no setting only gets a warning, because other programs use the prefix too.
"""

import json
import re
import tomllib
from collections.abc import Iterator, Mapping, MutableMapping
from contextlib import suppress
from difflib import get_close_matches
from pathlib import Path
from typing import Any, Final

import msgspec

from coeld.errors import ConfigError
from coeld.settings.text_files import decoded, read_text
from coeld.settings.toml_text import Override, accepts, is_list, nested_keys, without_password

PREFIX: Final = "COELD_"
FILE_SUFFIX: Final = "_FILE"
VALUE_CHARS_MAX: Final = 1 << 16
OTHER_VARIABLES: Final = (
    "COELD_STORE",
    "COELD_KERNELS",
    "COELD_GPU_LOG_LEVEL",
    "COELD_BUILD_CACHE",
    "COELD_FULL",
)
"""These belong to coeld, but to no key of agent.toml."""
SERVICE_LINK: Final = re.compile(
    r"\w+_(SERVICE_HOST=|SERVICE_PORT\w*=|PORT_\d+_(TCP|UDP|SCTP)\w*=|PORT=(tcp|udp|sctp)://)"
)
"""Kubernetes sets these NAME=VALUE pairs in every pod for a service named coeld or coeld-*."""
ASSIGNMENT: Final = re.compile(r"^[ \t]*(\w+)[ \t]*=((?:\\[\s\S]|.)*)", re.MULTILINE)
"""A backslash continues a value on the next line."""
STATEMENT: Final = re.compile(r"^[ \t]*(?![#;])(\S(?:\\[\s\S]|.)*)", re.MULTILINE)
"""Matches what is neither empty nor a comment."""
EXPORT: Final = re.compile(r"export[ \t]+(\w+)[ \t]*=")
COMMENT: Final = re.compile(r"[ \t]#(?!\d+$)")
"""Matches what a shell would take for a comment, except in a name such as "Pi #2"."""
NOT_UTF8: Final = re.compile("[\ud800-\udfff]")
BOOLEANS: Final = dict.fromkeys(("true", "yes", "on", "1"), True) | dict.fromkeys(
    ("false", "no", "off", "0"), False
)


def overrides(kind: type, environ: Mapping[str, str]) -> dict[str, Override]:
    """Returns the keys of `kind` that `environ` sets. Raises ConfigError."""
    given = _ours(environ)
    keys = _keys_by_variable(kind)
    found = {}
    for name, (key, wanted) in keys.items():
        text, source = given.get(name), name
        file_name = name + FILE_SUFFIX
        if file_name in given and file_name not in keys:
            if text is not None:
                raise ConfigError(f"{name} and {file_name} are both set. Unset one of them.")
            text, source = _read(file_name, given[file_name]), file_name
        if text is not None:
            found[key] = Override(_value(source, text, wanted), source)
    return found


def warnings(kind: type, environ: Mapping[str, str]) -> Iterator[str]:
    """Yields a message for each variable with the prefix that is no setting, without its value."""
    known = [*_keys_by_variable(kind)]
    for name in sorted(_ours(environ)):
        if name not in OTHER_VARIABLES and name.removesuffix(FILE_SUFFIX) not in known:
            nearest = _nearest(name, [*known, *OTHER_VARIABLES])
            hint = f"Did you mean {nearest}?" if nearest else "`coeld config` lists the settings."
            yield f"{name} is not a setting and is ignored. {hint}"


def syntax_warnings(kind: type, path: Path, environ: Mapping[str, str]) -> Iterator[str]:
    """Yields a message, without the value, for each line of an environment file that has no effect,
    and for comments after a value. Comments are also found in `environ`, if `path` is not their
    source or only root may read it."""
    try:
        text = _file_text(path)
    except ConfigError:  # commands that need the file report this
        text = ""
    for match in STATEMENT.finditer(text):
        if mistake := _mistake(kind, match[1], environ):
            yield f"{_place(path, match)}: {mistake}"
    values = {name: (name, environ[name]) for name in _ours(environ)}
    for match in ASSIGNMENT.finditer(text):
        values[match[1]] = f"{_place(path, match)}: {match[1]}", match[2]
    for source, value in values.values():
        if COMMENT.search(value) and _without_quotes(value) == value:
            yield f"{source} includes the text after # in its value. Give a comment its own line."


def _mistake(kind: type, line: str, environ: Mapping[str, str]) -> str:
    """Says why a line has no effect. A name that is also in `environ` is reported from there."""
    if exported := EXPORT.match(line):
        return f"{exported[1]} is ignored. Remove the word `export`."
    if not (assignment := re.match(r"([\w.-]+)[ \t]*=", line)):
        return "this line is ignored. Write it as NAME=VALUE, or begin it with #."
    name = assignment[1]
    meant = PREFIX + re.sub("[.-]", "_", name).upper().removeprefix(PREFIX)
    if name in _ours(environ) or not line[assignment.end() :].strip():
        return ""
    if name != meant and meant in _keys_by_variable(kind):
        return f"{name} is not a setting and is ignored. Did you mean {meant}?"
    return next(warnings(kind, {name: "set"}), "")


def read_environment_file(path: Path) -> dict[str, str]:
    """Returns the NAME=VALUE lines of a file for systemd's EnvironmentFile=, or nothing if this
    user may not read it. Only the values of settings must be UTF-8. Raises ConfigError."""
    found = {}
    for match in ASSIGNMENT.finditer(_file_text(path)):
        name, value = match.groups()
        if name.startswith(PREFIX) and NOT_UTF8.search(value):
            raise ConfigError(
                f"{_place(path, match)}: {name} is not UTF-8. Save the file as UTF-8."
            )
        found[name] = _unquoted(value.replace("\\\n", "").strip())
    return found


def with_variable(path: Path, name: str, value: str) -> bytes:
    """Returns an environment file's content with one variable set. UTF-16 becomes UTF-8, which
    systemd needs, and other bytes stay as they are. Raises ConfigError."""
    others = ASSIGNMENT.sub(lambda found: "" if found[1] == name else found[0], _file_text(path))
    others = others.rstrip("\n")
    separator = "\n\n" if others.endswith("\\") else "\n"  # a backslash continues its line
    return f"{others}{separator if others else ''}{name}={value}\n".encode(errors="surrogateescape")


def _file_text(path: Path) -> str:
    try:
        text = decoded(path.read_bytes(), "surrogateescape")
        if text.startswith("\0"):  # a power cut can zero a file, which would then set nothing
            raise ValueError("it begins with NUL bytes; write it again")
        return re.sub(r"\r\n?", "\n", text)
    except (FileNotFoundError, NotADirectoryError, PermissionError):
        return ""
    except (OSError, ValueError) as exc:
        reason = exc.strerror if isinstance(exc, OSError) else exc
        raise ConfigError(f"{path} cannot be read: {reason}.") from exc


def _place(path: Path, match: re.Match[str]) -> str:
    line = match.string.count("\n", 0, match.start()) + 1
    return f"{path}, line {line}"


def strip_quotes(environ: MutableMapping[str, str]) -> None:
    """Strips literal quotes from the variables that are read elsewhere, as from settings."""
    for name in environ.keys() & {*OTHER_VARIABLES, "OLLAMA_MODELS"}:
        environ[name] = _without_quotes(environ[name])


def _without_quotes(value: str) -> str:
    """A list in a Compose file, and `docker run --env-file`, pass quotes on as part of a value."""
    quoted = re.fullmatch(r"""\s*('[^']*'|"[^"]*")\s*""", value)
    return quoted[1][1:-1] if quoted else value


def _unquoted(text: str) -> str:
    if quoted := re.fullmatch(r"'(.*)'|\"(.*)\"", text):
        return quoted[1] or re.sub(r"\\([\"\\`$])", r"\1", quoted[2] or "")
    return re.sub(r"\\(.)", r"\1", text)


def _keys_by_variable(kind: type) -> dict[str, tuple[str, Any]]:
    return {
        PREFIX + key.replace(".", "_").upper(): (key, wanted)
        for key, wanted in nested_keys(kind).items()
    }


def _ours(environ: Mapping[str, str]) -> dict[str, str]:
    return {
        name: text
        for name, value in environ.items()
        if name.upper().startswith(PREFIX)
        and (text := _without_quotes(value).strip())
        and not SERVICE_LINK.match(f"{name}={value}")
    }


def _nearest(name: str, known: list[str]) -> str:
    """Prefers the same key in another section, then the most similar name."""
    typed = name.upper().removeprefix(PREFIX)
    names = [each.removeprefix(PREFIX) for each in known]
    endings = (typed, typed.partition("_")[2])
    same_key = [each for each in names if each.partition("_")[2] in endings and "_" in each]
    found = (
        get_close_matches(typed, names, cutoff=0.85)
        or same_key
        or [each for each in names if each.endswith(f"_{typed}")]
        or get_close_matches(typed, names)
    )
    return PREFIX + found[0] if found else ""


def _read(name: str, path: str) -> str:
    try:
        return read_text(Path(path), 5 * VALUE_CHARS_MAX).strip()
    except ConfigError as exc:
        raise ConfigError(f"{name}: {without_password(str(exc))}") from None


def _value(name: str, text: str, wanted: Any) -> Any:
    """Converts `text` to the key's type where it can. The caller refuses what remains wrong."""
    if len(text) > VALUE_CHARS_MAX:
        raise ConfigError(f"{name}: the value is longer than {VALUE_CHARS_MAX} characters.")
    if NOT_UTF8.search(text):
        raise ConfigError(f"{name}: the value is not UTF-8.")
    if is_list(wanted):
        is_ipv6 = re.match(r"\[[0-9a-fA-F]*:[0-9a-fA-F]*:", text)
        if text.startswith("[") and not is_ipv6:
            return _array(name, text)
        return ",".join(map(_without_quotes, re.split("[,\n]", text)))
    if wanted in (bool, bool | None):
        return BOOLEANS.get(text.lower(), text)
    if not accepts(wanted, text) and re.fullmatch(r"[-+.\w]{1,30}", text):
        for number in (int, float):
            with suppress(ValueError):
                return number(text)
    return text


def _array(name: str, text: str) -> list[str]:
    for read in (json.loads, lambda array: tomllib.loads(f"value = {array}")["value"]):
        with suppress(ValueError, RecursionError):
            return msgspec.convert(read(text), list[str])
    raise ConfigError(f'{name}: the value is not a valid list. Write a,b or ["a", "b"].')
