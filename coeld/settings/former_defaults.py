"""Finds the lines of an agent.toml that hold a default which has since been replaced.

Such a line usually comes from a copy of an example. It keeps its meaning, so its owner would not
get the new default.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Final

from coeld.settings.toml_text import read_toml, written_values

FORMER_DEFAULTS: Final = {
    ("memory.narrow", True): "lets a shortage of memory make answers worse",
    ("engine.prefix_cache_disk_mb", 2000): "leaves prompts readable on this disk",
    ("engine.image_pixels_max", 400_000): "makes small text in large images unreadable",
}
"""Maps a key and its former default to what that value does."""


def former_defaults(path: Path) -> Iterator[str]:
    """Yield a sentence for each such line of a valid file. Raises ConfigError."""
    written = written_values(read_toml(path), str(path))
    for (key, former), effect in FORMER_DEFAULTS.items():
        if key in written and written[key].value == former:
            line = f"{key.partition('.')[2]} = {str(former).lower()}"
            yield (
                f"{written[key].source}: `{line}` is a former default, which {effect}. "
                "Delete the line, unless you chose that value."
            )
