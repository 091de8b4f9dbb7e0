"""A KV cache that runs out of addresses before it runs out of memory, as on a Raspberry Pi 4."""

import mmap
import resource
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from coeld.engine.model.kv_cache.checkpoints import cache_for
from coeld.errors import CacheFull
from coeld.sizing.context import PAGE_TOKENS
from coeld.sizing.facts import buffer_bytes
from lab.daemons.driver import ROOT
from tests.harness.kv_pages import MODELS, manifest_of

PAGES = 30


def exhaust_addresses(name: str) -> None:
    """Runs in a process of its own, which has addresses for so many more pages."""
    kv = cache_for(manifest := manifest_of(name))
    fmt, buffers = kv.formats[16], buffer_bytes(manifest.shape)
    share = fmt.share(np.broadcast_to(np.arange(manifest.shards) == 0, fmt.shards.shape))
    used = int(Path("/proc/self/statm").read_text().split()[0]) * mmap.PAGESIZE
    resource.setrlimit(resource.RLIMIT_AS, (used + buffers + PAGES * fmt.bytes,) * 2)
    for number in range(PAGES):
        kv.extend(table := kv.open(number, share, [], False), 0, [number] * 2 * PAGE_TOKENS)
        kv.release(table)
    assert [page.keys[0] for page in kv._unpinned][::2][-8:] == [*range(PAGES - 8, PAGES)]
    assert len(kv._unpinned) <= PAGES
    np.empty(buffers // 2, np.uint8)  # a batch still finds room
    table = kv.open(PAGES, share, [], False)
    with pytest.raises(CacheFull, match="address space"):
        kv.extend(table, 0, [PAGES] * 2 * PAGES * PAGE_TOKENS)
    kv.release(table)
    kv.extend(kv.open(PAGES + 1, share, [], False), 0, [0] * 2 * PAGE_TOKENS)


def test_old_pages_are_evicted_and_a_request_that_cannot_fit_is_refused() -> None:
    code = f"from {__name__} import exhaust_addresses as run; run({MODELS[0]!r})"
    subprocess.run([sys.executable, "-c", code], cwd=ROOT, check=True)
