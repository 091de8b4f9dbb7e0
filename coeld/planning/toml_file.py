"""Reads the TOML files that come with coeld: shapes of models, and profiles of devices."""

from collections.abc import Mapping
from functools import cache
from importlib import resources


@cache
def shipped(folder: str) -> Mapping[str, str]:
    """Return the text of each file in a folder, by its name."""
    files = (resources.files("coeld.planning") / folder).iterdir()
    found = {file.name: file.read_text("utf-8") for file in files if file.name.endswith(".toml")}
    return {name.removesuffix(".toml"): found[name] for name in sorted(found)}
