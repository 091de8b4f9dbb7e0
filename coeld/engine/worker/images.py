"""Decodes images and runs the vision encoder, for coeld.engine.serving.vision.

The encoder's weights are used where they are mapped, so the kernel can reclaim them while it idles.
"""

import os
from functools import partial
from pathlib import Path
from typing import assert_never

import onnxruntime as ort

from coeld.engine.model.worker_messages import (
    DecodeImage,
    EncodeClip,
    ImageRequest,
    ImageSetup,
    MeasureImage,
    PackedArray,
)
from coeld.engine.worker.clip_graph import for_clips
from coeld.engine.worker.encoder import UNABLE, open_graph
from coeld.engine.worker.image_decoding import cut, decode, measure
from coeld.engine.worker.thread_pool import start_pool
from coeld.errors import ModelError
from coeld.host.heap import give_memory_back
from coeld.store.store import Store
from coeld.store.vision import Vision


class ImageWorker:
    """Holds the session of the latest encoder."""

    def __init__(self, setup: ImageSetup) -> None:
        start_pool(setup.threads)
        self._store = Store(Path(os.fsdecode(setup.store_dir)))
        self._open: tuple[Vision, ort.InferenceSession] | None = None
        self._run = ort.RunOptions()
        """Frees the arena after each tile. Without an arena, activations fragment the heap."""
        self._run.add_run_config_entry("memory.enable_memory_arena_shrinkage", "cpu:0")

    def handle(self, request: ImageRequest) -> object:
        try:
            match request:
                case MeasureImage(data):
                    return measure(data)
                case DecodeImage(data, tower, sizes, tile):
                    return [*map(PackedArray.of, cut(tower, sizes, tile, decode(data, sizes[0])))]
                case EncodeClip():
                    return self._encode(request)
                case _:
                    assert_never(request)
        finally:
            give_memory_back()

    def _encode(self, request: EncodeClip) -> PackedArray:
        inputs = {name: array.values for name, array in request.inputs.items()}
        try:
            return PackedArray.of(self._session(request.vision).run(None, inputs, self._run)[0])
        except (*UNABLE, OSError, MemoryError) as exc:
            raise ModelError(f"The vision encoder has failed: {exc}") from exc

    def _session(self, vision: Vision) -> ort.InferenceSession:
        if self._open is None or self._open[0] != vision:
            path, rewrite = self._store.blob_path(vision.graph), partial(for_clips, vision.tower)
            self._open = vision, open_graph(path, prepack=False, arena=True, rewrite=rewrite)
        return self._open[1]
