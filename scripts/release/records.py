"""The results and times of single tests, as a file with one JSON object per line."""

import json
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from scripts.release.step import file_digest


class Record(NamedTuple):
    test: str
    file_digest: str
    outcome: str
    """It is "passed", "skipped", "failed", or "error" for a failed teardown or collection."""
    skip_reason: str = ""
    wall_s: float = 0
    cpu_s: float = 0

    @property
    def file(self) -> Path:
        return Path(self.test.partition("::")[0])


def append(path: Path, records: Iterable[Record]) -> None:
    with path.open("a") as file:
        file.write("".join(f"{json.dumps(record._asdict())}\n" for record in records))


def read(path: Path) -> list[Record]:
    """Return the last record of each test."""
    found = {}
    for line in path.read_text().splitlines() if path.exists() else ():
        with suppress(ValueError):  # a line that was cut short
            record = Record(**json.loads(line))
            found[record.test] = record
    return [*found.values()]


def keep_passed(path: Path) -> None:
    """Keep only the tests that need not run again. An error in a teardown can be due to any test
    of its file, so that file loses all results, as an edited one does."""
    records = read(path)
    digests = {file: file_digest(file) for file in {record.file for record in records}}
    digests |= {record.file: "" for record in records if record.outcome == "error"}
    path.unlink(missing_ok=True)
    append(path, (r for r in records if r.outcome == "passed" and r.file_digest == digests[r.file]))
