"""Writes the tiny checkpoint of a family in other sizes."""

from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

from lab.models.tiny_checkpoints import FAMILIES, write_folder


def write_resized(folder: Path, name: str, **sizes: int) -> Path:
    resized = replace(FAMILIES[name], config=FAMILIES[name].config | sizes)
    with patch.dict(FAMILIES, resized=resized):
        return write_folder(folder, "resized")
