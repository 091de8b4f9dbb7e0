"""Holds the open embedding models and rerankers, for coeld.engine.serving.text_encoders."""

import os
from pathlib import Path

from coeld.engine.model.worker_messages import (
    EncodedText,
    EncodeText,
    TextRequest,
    TextSetup,
    UseEncoders,
)
from coeld.engine.worker.encoder import Encoder
from coeld.engine.worker.thread_pool import start_pool
from coeld.host.heap import give_memory_back
from coeld.store.encoders import EncoderManifest
from coeld.store.store import Store


class TextWorker:
    """Finds models by their hash."""

    def __init__(self, setup: TextSetup) -> None:
        start_pool(setup.threads)
        self._store = Store(Path(os.fsdecode(setup.store_dir)))
        self._open: dict[str, Encoder] = {}

    def handle(self, request: TextRequest) -> EncodedText | None:
        if isinstance(request, UseEncoders):
            self._use({manifest.hash: manifest for manifest in request.manifests})
            return None
        return self._encode(request)

    def _use(self, wanted: dict[str, EncoderManifest]) -> None:
        self._open = {key: encoder for key, encoder in self._open.items() if key in wanted}
        give_memory_back()
        for key in wanted.keys() - self._open.keys():
            self._open[key] = Encoder(wanted[key], self._store)

    def _encode(self, ask: EncodeText) -> EncodedText:
        encoder = self._open[ask.model_hash]
        if encoder.manifest.kind == "reranker":
            pair, cut = encoder.pair(ask.query, ask.text, ask.truncate, f"documents[{ask.index}]")
            return EncodedText([encoder.score(pair)], len(pair.ids), cut)
        tokens, cut = encoder.tokens(ask.text, ask.truncate, f"input[{ask.index}]", ask.tokens_max)
        return EncodedText(encoder.embed(tokens), len(tokens), cut)
