"""Has this device's worker process run the vision encoder (coeld.engine.worker.images).

Caches and experts make room for its weights while it is in use.
"""

import threading
import time
from collections.abc import Callable
from typing import Final

import numpy as np

from coeld.compression.rows import Rows
from coeld.engine.model.threads import thread_count
from coeld.engine.model.worker_client import OnDemandWorker
from coeld.engine.model.worker_messages import EncodeClip, ImageSetup, PackedArray
from coeld.engine.serving.vision.clips import Clip, clip_inputs
from coeld.errors import BadChecksum, ModelError, Overloaded
from coeld.host.memory import read_memory
from coeld.store.image_sizes import encoding_bytes, is_large_tile
from coeld.store.store import Store
from coeld.store.vision import Tower, Vision
from coeld.units import size_text
from coeld.wire.health import PAUSE_S_MAX

FLOAT_COST: Final = 3
"""Attention's multiplications in float32 cost this many in int8."""
OPEN_BYTES_PER_S: Final = 500e6
LATE_FACTOR: Final = 10
"""A clip may take this many times as long as predicted, and PAUSE_S_MAX more."""


class VisionEncoder:
    """Encodes clips for any thread. One is encoded at a time, which bounds the memory."""

    def __init__(self, store: Store) -> None:
        self._store, self._lock = store, threading.Lock()
        self.worker = OnDemandWorker(
            "worker for images", lambda: ImageSetup(bytes(store.root), thread_count())
        )
        """This also decodes the images."""
        self._verified: Vision | None = None
        """This encoder's checksums were right, so reopening it need not read all weights again."""
        self._used = False
        self.bytes = 0
        """Counts its weights while it is open, and what a clip needs beyond a small tile."""
        self.make_room: Callable[[], None] = lambda: None
        """This is called when `bytes` has grown, before the weights are read."""
        self.cached_bytes: Callable[[], int] = lambda: 0
        """Returns the memory of the caches that `make_room` can empty."""
        self.speed: Callable[[], float] = lambda: 1e5
        """Returns this device's speed, in int8 multiplications per microsecond."""
        self._free_at_s = 0.0
        """The current tile will be done at this time."""

    def quote(self, vision: Vision, patches: int) -> tuple[float, float]:
        """Return the seconds until it can begin, and for each unit of `work`. Raises as `require`
        does."""
        self.require(vision, patches)
        opening_s = 0.0 if self.bytes else vision.bytes / OPEN_BYTES_PER_S
        return max(0.0, self._free_at_s - time.monotonic()) + opening_s, 1e-6 / self.speed()

    def encode(self, vision: Vision, clip: Clip) -> Rows:
        """Return the embedding of each block. Raises CoeldError."""
        tower, inputs = vision.tower, clip_inputs(vision.tower, clip)
        all_patches, patches = len(inputs["patches"]), clip.frames[0].size * tower.merge**2
        with self._lock:
            self.require(vision, all_patches)
            expected_s = work(tower, patches) * all_patches / patches / self.speed() / 1e6
            self._free_at_s = time.monotonic() + expected_s
            try:
                spare = 0 if is_large_tile(tower, patches) else encoding_bytes(tower, patches)
                self._reserve(vision.bytes + encoding_bytes(tower, all_patches) - spare)
                self._verify(vision)
                request = EncodeClip(vision, {k: PackedArray.of(v) for k, v in inputs.items()})
                deadline_s = PAUSE_S_MAX + LATE_FACTOR * expected_s
                rows: Rows = self.worker.call(request, PackedArray, deadline_s).values
            except (OSError, MemoryError) as exc:
                raise ModelError(f"The vision encoder has failed: {exc}") from exc
            finally:
                self._free_at_s, self._used, self.bytes = 0.0, True, vision.bytes
        if not np.isfinite(rows).all():
            raise ModelError("The vision encoder computed infinite values: add the model again.")
        return rows

    def close_if_idle(self) -> None:
        """Give up the room for the weights if nothing was encoded since the last call."""
        if self._lock.acquire(blocking=False):
            if not self._used:
                self.bytes = 0
            self._used = False
            self._lock.release()

    def require(self, vision: Vision, patches: int) -> None:
        """Raises CoeldError if a tile of so many patches cannot be encoded here."""
        if missing := [ref for ref in vision.blobs() if not self._store.has(ref)]:
            raise BadChecksum(self._store.damage_message(missing))
        needed = encoding_bytes(vision.tower, patches) + self.worker.start_bytes
        freed = self.cached_bytes() if is_large_tile(vision.tower, patches) else 0
        if needed > read_memory().available_bytes + freed:
            raise Overloaded(
                f"No device has {size_text(needed)} of memory free to encode an image. Send a "
                'smaller image or `"detail": "low"`, or end other programs.'
            )

    def _reserve(self, size: int) -> None:
        if size > self.bytes:
            self.bytes = size
            self.make_room()

    def _verify(self, vision: Vision) -> None:
        if vision != self._verified:
            self._store.verify(vision.blobs())
            self._verified = vision


def work(tower: Tower, patches: int) -> int:
    """Count the work for one tile, in int8 multiplications."""
    matrices = 4 * tower.hidden + (3 if tower.family == "gemma4" else 2) * tower.width
    return tower.layers * patches * tower.hidden * (matrices + FLOAT_COST * 2 * patches)
