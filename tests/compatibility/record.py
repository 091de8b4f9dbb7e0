"""Reads and writes the record of the baseline, the previous release."""

import json
import lzma
import subprocess
import sys
from functools import cache
from pathlib import Path
from typing import Any

FOLDER = Path(__file__).with_name("baseline")
FILES = {"types": "types.json", "constants": "constants.json", "derived": "derived.json.xz"}


@cache
def read(part: str, folder: Path = FOLDER) -> Any:
    data = (path := folder / FILES[part]).read_bytes()
    return json.loads(lzma.decompress(data) if path.suffix == ".xz" else data)


def record_from(source: Path, folder: Path) -> None:
    """Let the release in `source` write its record to a new folder, with its own recorder."""
    command = sys.executable, "-m", "tests.compatibility.record", folder
    subprocess.run(command, cwd=source, check=True)


def _write(folder: Path) -> None:
    """Record the package in the working directory."""
    import coeld
    from tests.compatibility import cases, derived, protocol

    assert Path(coeld.__file__).is_relative_to(Path.cwd()), f"{coeld.__file__} is another release"
    results = {
        kind: {name: [case, derived.derive(kind, case)] for name, case in found.items()}
        for kind, found in cases.cases().items()
    }
    parts = {"types": protocol.types(), "constants": protocol.constants(), "derived": results}
    folder.mkdir()
    for part, content in parts.items():
        lines = (f"{json.dumps(key)}: {json.dumps(value)}" for key, value in content.items())
        data = "{{\n{}\n}}\n".format(",\n".join(lines)).encode()
        path = folder / FILES[part]
        path.write_bytes(lzma.compress(data) if path.suffix == ".xz" else data)


if __name__ == "__main__":
    _write(Path(sys.argv[1]))
