"""Makes a command's Python processes run a `sitecustomize.py` at their start."""

import os
from collections.abc import Sequence
from pathlib import Path


def with_site(argv: Sequence[str | Path], folder: str) -> list[str | Path]:
    """Put `folder` first on the command's PYTHONPATH, even if it sets that itself with `env`."""

    def extended(word: str | Path) -> str | Path:
        name, _, paths = str(word).partition("=")
        if name != "PYTHONPATH":
            return word
        return f"PYTHONPATH={os.pathsep.join(filter(None, (folder, paths)))}"

    return ["env", *map(extended, (f"PYTHONPATH={os.environ.get('PYTHONPATH', '')}", *argv))]
