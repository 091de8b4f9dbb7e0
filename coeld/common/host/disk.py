"""How fast the disk reads that holds the models.

It is measured at each start on the largest file that is there, which the kernel is told to forget
first. Without a file worth measuring nothing is known.
"""

import mmap
import os
import time
from pathlib import Path
from typing import Final

MEASURE_BYTES: Final = 16_000_000
"""Read to measure: half a second of a slow card."""
FILE_BYTES_MIN: Final = 1 << 20
"""Smaller files tell more of seeking than of reading."""


def read_mb_per_s(store_dir: Path) -> int:
    """Megabytes (10^6 bytes) per second, at least 1; 0: not known. Blocks for a moment."""
    try:
        size, path = max((path.stat().st_size, path) for path in (store_dir / "blobs").iterdir())
        if size < FILE_BYTES_MIN:
            return 0
        # Mapped: the allocator would keep that much for good, once for each thread that measures.
        with (
            path.open("rb", buffering=0) as file,
            mmap.mmap(-1, MEASURE_BYTES, mmap.MAP_PRIVATE) as buffer,
        ):
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            began = time.perf_counter()
            count = file.readinto(buffer) or 0
            return max(1, int(count / (time.perf_counter() - began) / 1e6))
    except (OSError, ValueError):
        return 0  # no store yet, an empty one, or a disk that fails: who needs it will say so


def blocked_for_service(store_dir: Path) -> bool:
    """Whether this is the systemd service, and it can neither write nor create its store."""
    nearest = next(path for path in (store_dir, *store_dir.parents) if os.access(path, os.F_OK))
    return "STATE_DIRECTORY" in os.environ and not os.access(nearest, os.W_OK)
