"""Reads the catalogue's files, and finds what they say about an installed model.

Sampling defaults are looked up when a model answers, so a corrected entry needs no new import.
coeld.importing.sources.catalogue describes the keys.
"""

import re
import tomllib
from functools import cache
from pathlib import Path
from typing import Any, Final

FOLDER: Final = Path(__file__).parents[1] / "catalogue"
"""This is a link to the repository's `models/`, so that those are installed with the package."""
UNFILTERED: Final = {"top_p": 1.0, "min_p": 0.0}
"""A filter that the maker does not name is off. Top-k stays on, or ranks would send all logits."""
HUB_REPOSITORY: Final = re.compile(r"hf:[^@:]+")


@cache
def entry_tables() -> dict[str, dict[str, Any]]:
    """Returns the content of each file, by the entry's name and sorted by that."""
    paths = sorted(FOLDER.glob("*.toml"), key=lambda path: path.stem)
    return {path.stem: tomllib.loads(path.read_text()) for path in paths}


def entry_name_for(source: str) -> str:
    """Names the entry for a manifest's source, hf:ORG/NAME@COMMIT:FILE or ollama:NAME; else ""."""
    return _names_by_origin().get(_origin(source), "")


def makers_sampling(source: str, reasons: bool = True) -> dict[str, float] | None:
    """Returns the catalogue's defaults for an answer with or without reasoning, if it has any."""
    table = entry_tables().get(entry_name_for(source), {})
    values = table.get("sampling")
    if not reasons:
        values = table.get("sampling_without_reasoning", values)
    return UNFILTERED | values if values else None


@cache
def _names_by_origin() -> dict[str, str]:
    names: dict[str, str] = {}
    for name, table in entry_tables().items():
        sources = [table[key] for key in ("source", "types_source") if key in table]
        sources += [f"ollama:{alias}" for alias in table.get("aliases", ())]
        names |= dict.fromkeys(map(_origin, sources), name)
    return names


def _origin(source: str) -> str:
    return found[0].lower() if (found := HUB_REPOSITORY.match(source)) else source
