"""Runs the vision encoder on this device. An image opens it, and it closes when idle.

Its weights are used where they are mapped. Caches and experts make room for them meanwhile.
"""

import os
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Final

import numpy as np
import onnxruntime as ort

from coeld.compression.rows import Rows
from coeld.engine.serving.vision.clips import Clip
from coeld.engine.worker.clip_graph import clip_inputs, for_clips
from coeld.engine.worker.encoder import UNABLE, open_graph
from coeld.errors import BadChecksum, ModelError, Overloaded
from coeld.host.heap import give_memory_back
from coeld.host.memory import read_memory
from coeld.store.store import Store, size_text
from coeld.store.vision import Tower, Vision

FLOAT_COST: Final = 3
"""Attention's multiplications in float32 cost this many in int8."""
OPEN_BYTES_PER_S: Final = 500e6


class VisionEncoder:
    """Encodes clips for any thread. One is encoded at a time, which bounds the memory."""

    def __init__(self, store: Store) -> None:
        self._store, self._lock = store, threading.Lock()
        self._open: tuple[Vision, ort.InferenceSession] | None = None
        self._verified: Vision | None = None
        """This encoder's checksums were right, so reopening it need not read all weights again."""
        self._used = False
        self.bytes = 0
        """Counts its weights while it is open, and what a clip needs beyond a single tile."""
        self.make_room: Callable[[], None] = lambda: None
        """This is called when `bytes` has grown, before the weights are read."""
        self._run = ort.RunOptions()
        """Frees the arena after each tile. Without an arena, activations fragment the heap."""
        self._run.add_run_config_entry("memory.enable_memory_arena_shrinkage", "cpu:0")
        self.speed: Callable[[], float] = lambda: 1e5
        """Returns this device's speed, in int8 multiplications per microsecond."""
        self._free_at_s = 0.0
        """The current tile will be done at this time."""

    def quote(self, vision: Vision, patches: int) -> tuple[float, float]:
        """Return the seconds until it can begin, and for each unit of `work`. Raises as `require`
        does."""
        self.require(vision, patches)
        opening_s = 0.0 if self._open else vision.bytes / OPEN_BYTES_PER_S
        return max(0.0, self._free_at_s - time.monotonic()) + opening_s, 1e-6 / self.speed()

    def encode(self, vision: Vision, clip: Clip) -> Rows:
        """Return the embedding of each block. Raises CoeldError."""
        tower, inputs = vision.tower, clip_inputs(vision.tower, clip)
        all_patches, patches = len(inputs["patches"]), clip.frames[0].size * tower.merge**2
        with self._lock:
            self.require(vision, all_patches)
            amount = work(tower, patches) * all_patches / patches
            self._free_at_s = time.monotonic() + amount / self.speed() / 1e6
            try:
                extra = activation_bytes(tower, all_patches) - activation_bytes(tower, patches)
                self._reserve(vision.bytes + extra)
                rows: Rows = self._session(vision).run(None, inputs, self._run)[0]
            except (*UNABLE, OSError, MemoryError) as exc:
                raise ModelError(f"The vision encoder has failed: {exc}") from exc
            finally:
                self._free_at_s, self._used, self.bytes = 0.0, True, vision.bytes
        give_memory_back()
        if not np.isfinite(rows).all():
            raise ModelError("The vision encoder computed infinite values: add the model again.")
        return rows

    def close_if_idle(self) -> None:
        """Close the encoder if it has encoded nothing since the last call."""
        if self._lock.acquire(blocking=False):
            if not self._used:
                self._open, self.bytes = None, 0
            self._used = False
            self._lock.release()

    def require(self, vision: Vision, patches: int) -> None:
        """Raises CoeldError if a tile of so many patches cannot be encoded here."""
        if missing := [ref for ref in vision.blobs() if not self._store.has(ref)]:
            raise BadChecksum(self._store.damage_message(missing))
        needed = activation_bytes(vision.tower, patches)
        if needed > read_memory().available_bytes:
            raise Overloaded(
                f"No device has {size_text(needed)} of memory free to encode an image. Lower "
                "engine.image_pixels_max, or memory.budget_mb."
            )

    def _reserve(self, size: int) -> None:
        if size > self.bytes:
            self.bytes = size
            self.make_room()

    def _session(self, vision: Vision) -> ort.InferenceSession:
        if (opened := self._open) is None or opened[0] != vision:
            if vision != self._verified:
                self._store.verify(vision.blobs())
                self._verified = vision
            path = self._store.blob_path(vision.graph)
            session = open_graph(
                path, prepack=False, arena=True, rewrite=partial(for_clips, vision.tower)
            )
            opened = self._open = vision, session
        return opened[1]


def work(tower: Tower, patches: int) -> int:
    """Count the work for one tile, in int8 multiplications."""
    matrices = 4 * tower.hidden + (3 if tower.family == "gemma4" else 2) * tower.width
    return tower.layers * patches * tower.hidden * (matrices + FLOAT_COST * 2 * patches)


def activation_bytes(tower: Tower, patches: int) -> int:
    """Estimate the most memory that encoding one tile takes."""
    scores = 0 if _tiles_attention() else tower.hidden // 64 * patches
    return (64 << 20) + 4 * patches * (8 * tower.hidden + 4 * tower.width + scores)


def _tiles_attention() -> bool:
    """Return whether ONNX Runtime tiles attention, for which it must know the L2 cache's size."""
    try:
        return os.sysconf(191) > 0  # _SC_LEVEL2_CACHE_SIZE
    except (OSError, ValueError):
        return False
