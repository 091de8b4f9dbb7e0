"""Virtual time for downloads, and a catalogue that accepts a stand-in for a published file.

`python -m tests.harness.downloads NAME FILE WORD...` runs `coeld WORD...` with such a catalogue.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from coeld.importing.sources import catalogue, pacing
from coeld.store.catalogue_files import entry_tables
from coeld.ui.cli import main
from lab.daemons.hub_server import sha256


class VirtualTime:
    """Makes the pauses of downloads in this process take no time."""

    def __init__(self, monkeypatch) -> None:
        self.now_s = 0.0
        self.after_pause: Callable[[], object] = lambda: None
        monkeypatch.setattr(pacing, "time", self)

    def monotonic(self) -> float:
        return self.now_s

    def sleep(self, seconds: float) -> None:
        self.now_s += seconds
        self.after_pause()


@contextmanager
def pinned_to(name: str, file: Path) -> Iterator[None]:
    """Replaces the hash of NAME[:TYPE], if the catalogue has one, by that of `file`."""
    entry = catalogue.lookup(name)
    table = entry_tables()[entry.variant_of or entry.name]
    if entry.sha256:
        (table["smaller"][entry.quant] if entry.variant_of else table)["sha256"] = sha256(file)
    catalogue.catalogue.cache_clear()
    try:
        yield
    finally:
        entry_tables.cache_clear()
        catalogue.catalogue.cache_clear()


if __name__ == "__main__":
    with pinned_to(sys.argv[1], Path(sys.argv[2])):
        sys.exit(main(sys.argv[3:]))
