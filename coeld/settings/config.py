"""Loads the configuration into one frozen tree.

Each section is a class in coeld/settings/, where every key has its default, range, unit and
trade-off beside it; `example()` turns that into `agent.toml.example`. A mistake in a file raises a
ConfigError that names the line, key, value and what is allowed. coeld/host/places.py supplies the
default paths.
"""

import ast
import inspect
import itertools
import os
import textwrap
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from coeld.settings import environment
from coeld.settings.api import ApiSettings
from coeld.settings.device import DeviceSettings, MemorySettings
from coeld.settings.engine import EngineSettings, ModelSettings
from coeld.settings.network import NetworkSettings, SwarmSettings, check
from coeld.settings.toml_text import Override, key_fields, parse_toml, read_toml

SYSTEM_FILE: Final = Path("/etc/coeld/agent.toml")
SYSTEM_VARIABLES: Final = Path("/etc/coeld/agent.env")
"""This is the service's EnvironmentFile=. Commands read it too, so that they find the service's
store."""
SEARCHED: Final = (Path("agent.toml"), SYSTEM_FILE)
"""These files are tried in order when no configuration is named."""


class Config(Struct, frozen=True):
    """Holds all sections of agent.toml."""

    device: DeviceSettings = DeviceSettings()
    memory: MemorySettings = MemorySettings()
    engine: EngineSettings = EngineSettings()
    model: ModelSettings = ModelSettings()
    api: ApiSettings = ApiSettings()
    network: NetworkSettings = NetworkSettings()
    swarm: SwarmSettings = SwarmSettings()


def load(path: Path | None, environ: Mapping[str, str] = os.environ) -> Config:
    """Reads the file at `path`, or the first one of SEARCHED, or takes the defaults. Variables in
    `environ` override the file.

    Raises ConfigError when the file cannot be read, is not TOML, or says something impossible.
    """
    path = chosen_file(path)
    if path is None or (path == SYSTEM_FILE and path.is_file()):
        return load_system(environ)
    return parse(read_toml(path), str(path), _overrides(environ))


def chosen_file(path: Path | None) -> Path | None:
    """Returns the file that `load` reads, if any."""
    return path or next((place for place in SEARCHED if place.is_file()), None)


def load_system(environ: Mapping[str, str]) -> Config:
    """Read the service's two files, as far as they exist, and `environ` over them. Raises
    ConfigError."""
    variables = environment.read_environment_file(SYSTEM_VARIABLES)
    unset = {name: value for name, value in variables.items() if name not in environ}
    overrides = _overrides(unset) | _overrides(environ)
    if SYSTEM_FILE.is_file():
        return parse(read_toml(SYSTEM_FILE), str(SYSTEM_FILE), overrides)
    return parse("", "", overrides)


def environment_warnings(environ: Mapping[str, str]) -> Iterator[str]:
    """Yields the likely mistakes in `environ` and in the service's environment file."""
    yield from environment.warnings(Config, environ)
    yield from environment.syntax_warnings(Config, SYSTEM_VARIABLES, environ)


def _overrides(environ: Mapping[str, str]) -> dict[str, Override]:
    """A token from the environment replaces the file's, whichever of the two keys each uses."""
    found = environment.overrides(Config, environ)
    token_keys = ("swarm.token", "swarm.token_file")
    if given := next((found[key] for key in token_keys if key in found), None):
        return dict.fromkeys(token_keys, Override("", given.source)) | found
    return found


def parse(
    text: str, source: str = "configuration", overrides: Mapping[str, Override] | None = None
) -> Config:
    """Parses TOML into a checked Config. Raises ConfigError, naming `source` and the line."""
    return parse_toml(
        text, Config, source, lambda c: check(c.network, c.swarm, c.api.tcp_port), overrides
    )


def example() -> str:
    """Returns the text of agent.toml.example: every key, explained, with its default as a comment.
    A copy therefore follows the defaults of later releases."""
    lines = [
        "# The configuration of one coeld device, as `coeld config` prints it. Every key is shown",
        "# with its default. To change one, remove the # before it and write your value.",
        "# coeld reads ./agent.toml, else /etc/coeld/agent.toml, unless `coeld up --config FILE`",
        "# names another file. An environment variable COELD_<SECTION>_<KEY> overrides the file,",
        "# for example COELD_API_TCP_PORT=8000.",
    ]
    for name, section in Config.__annotations__.items():
        texts = _texts(section)
        lines += ["", f"# {section.__doc__}", f"[{name}]"]
        for key in key_fields(section):
            text = texts[key.name]
            for rules in getattr(key.type, "__metadata__", ()):
                if rules.le is not None:
                    kind = type(key.default)  # typing's cache does not tell 1 from 1.0
                    text += f" Range: {kind(rules.ge)} to {kind(rules.le)}."
            # None stands for a switch that is unset, which TOML cannot express.
            value = msgspec.json.encode(True if key.default is None else key.default).decode()
            lines += ["", *(f"# {line}" for line in textwrap.wrap(text, 96))]
            lines.append(f"# {key.name} = {value}")
    return "\n".join(lines) + "\n"


def _texts(section: type[Struct]) -> dict[str, str]:
    """Returns the docstring of each key of a section, read from its source."""
    (found,) = ast.parse(inspect.getsource(section)).body
    assert isinstance(found, ast.ClassDef)
    return {
        ast.unparse(key.target): " ".join(ast.literal_eval(text.value).split())
        for key, text in itertools.pairwise(found.body)
        if isinstance(key, ast.AnnAssign) and isinstance(text, ast.Expr)
    }
