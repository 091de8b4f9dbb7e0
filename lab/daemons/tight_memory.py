"""Gives real engines as little memory as a board has at its full context.

A model of a few layers has a KV cache of some megabytes, less than a process's memory varies. So a
control group cannot set the size exactly, and the engine's reading of the memory is replaced: while
its folder has the file `memory`, experts and KV cache have so many bytes together.

The engine also appends to `prefilled` how many tokens it has to compute of each new request of a
client, and to `fetched` the seconds of each fetch that found pages.
"""

import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from coeld.engine.model.kv_cache.page_format import OS_PAGE, PageFormat
from coeld.sizing.context import PAGE_TOKENS
from coeld.sizing.facts import STATES_PER_REQUEST, buffer_bytes
from coeld.store.manifest import Manifest
from lab.daemons.group import FaultyDevice

SITECUSTOMIZE = """
import sys

if "coeld.engine" in sys.orig_argv:
    sys.path.append({root!r})
    from lab.daemons.tight_memory import install

    install({folder!r})
"""
SPARE_SHARE = 0.05
"""A conversation's own pages leave this share of their size free."""
SAVED_PAGES = 3
"""Recurrent layers keep the inputs of this many pages."""
MARGIN_BYTES = 200_000
"""This replaces the offloader's margin, which exceeds the whole KV cache here."""


class TightDevice(FaultyDevice):
    def command(self, *words: str | Path) -> list[str | Path]:
        command, root = super().command(*words), str(Path(__file__).parents[2])
        with (self.folder / "site" / "sitecustomize.py").open("a") as file:
            file.write(SITECUSTOMIZE.format(root=root, folder=str(self.folder)))
        return command

    def set_memory(self, size_bytes: int) -> None:
        (new := self.folder / "memory.new").write_text(str(size_bytes))
        new.replace(self.folder / "memory")


def leave_memory_for(devices: Sequence[TightDevice], manifest: Manifest, tokens: int) -> None:
    """Leave each loaded device memory for its own part of so many tokens, and for no copies."""
    for device in devices:
        status = device.wait()
        stats, node = status["engine"]["stats"], status["node"]
        lots = sum(
            ((1 << count) - 1) << layer * manifest.shape.experts + first
            for layer, first, count in node["routes"]["primary"].get(node["me"], ())
        )
        fmt = PageFormat(manifest, stats["kv_bits"])
        share = fmt.share(fmt.as_array(fmt.carried_by(lots)))
        pages = (1 + SPARE_SHARE) * -(-tokens // PAGE_TOKENS) * share.kv.bit_count()
        pages += STATES_PER_REQUEST * share.state.bit_count()
        pages += SAVED_PAGES * share.replayed.bit_count()
        device.set_memory(stats["offload"]["expert_bytes"] + int(pages) * OS_PAGE + MARGIN_BYTES)


def install(name: str) -> None:
    from coeld.engine.core.request import Request
    from coeld.engine.model.offload import offloader
    from coeld.engine.parallel.kv_copies.fetcher import PageFetch
    from coeld.engine.serving import budget, open_model

    folder, read_memory = Path(name), budget.read_memory
    share_memory, open_request, fill = open_model.share_memory, Request.open, PageFetch._fill

    def record(file: str, value: object) -> None:
        with (folder / file).open("a") as lines:
            print(value, file=lines)

    def share_less(kv, experts, manifest: Manifest, mapped_bytes: int, *rest) -> None:
        def read_less():
            free = int((folder / "memory").read_text()) - kv.bytes - experts.bytes
            available = free + mapped_bytes + buffer_bytes(manifest.shape)
            return replace(read_memory(), available_bytes=available)

        if (folder / "memory").exists():
            budget.read_memory, offloader.MARGIN_BYTES = read_less, MARGIN_BYTES
        share_memory(kv, experts, manifest, mapped_bytes, *rest)

    def count(request: Request, sequence: int, cached: list[int], route: object) -> None:
        if not (request.generated or request.optional):
            record("prefilled", len(request.tokens) - min(cached))
        open_request(request, sequence, cached, route)

    def timed(fetch: PageFetch, sources: object) -> None:
        began_s = time.monotonic()
        fill(fetch, sources)
        if fetch._reading:
            record("fetched", time.monotonic() - began_s)

    open_model.share_memory, Request.open, PageFetch._fill = share_less, count, timed
