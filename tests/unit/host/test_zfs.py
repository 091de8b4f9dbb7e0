"""The part of ZFS's cache that can shrink counts as available memory."""

import pytest

from coeld.host.memory import read_memory
from tests.fakes.cpus import imitate


@pytest.mark.parametrize(("size", "gained"), [(12_500_000_000, 12_000_000_000), (400_000_000, 0)])
def test_the_cache_counts_above_its_minimum(tmp_path, size: int, gained: int) -> None:
    imitate(tmp_path, {"proc/meminfo": "MemTotal: 15625000 kB\nMemAvailable: 1200000 kB"})
    without = read_memory(tmp_path).available_bytes
    stats = f"name  type data\nc_min    4    500000000\nsize     4    {size}\nhdr_size 4    7"
    imitate(tmp_path, {"proc/spl/kstat/zfs/arcstats": stats})
    assert read_memory(tmp_path).available_bytes == without + gained
