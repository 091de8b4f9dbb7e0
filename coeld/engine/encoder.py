"""An embedding model, open on this device: its tokenizer, and its graph in ONNX Runtime."""

from collections.abc import Sequence
from typing import Final

import numpy as np
import onnxruntime as ort
from tokenizers import Tokenizer

from coeld.common.errors import BadRequest, ContextTooLong
from coeld.common.store.encoders import EncoderManifest, Encoders
from coeld.common.store.store import Store
from coeld.engine.memory.heap import give_memory_back

DIGITS: Final = 7
"""Of a float32."""
CHARS_PER_TOKEN_MAX: Final = 64
"""The tokenizer sees no more of a text than this for each token that the model reads."""


class Encoder:
    """Memory is bounded by `manifest.memory_bytes` as long as one text is embedded at a time."""

    def __init__(self, manifest: EncoderManifest, store: Store) -> None:
        """After `graphs.use_threads`. Raises ModelError."""
        self.manifest, encoders = manifest, Encoders(store)
        encoders.verify(manifest)
        self._tokenizer = Tokenizer.from_file(str(encoders.path(manifest, manifest.tokenizer)))
        give_memory_back()
        options = ort.SessionOptions()
        options.use_per_session_threads = False
        options.log_severity_level = 3
        options.enable_cpu_mem_arena = False  # it would keep the longest text's activations
        options.enable_mem_pattern = False  # one would be cached for each length
        graph = str(encoders.path(manifest, manifest.graph))
        self._session = ort.InferenceSession(graph, options, providers=["CPUExecutionProvider"])
        give_memory_back()

    def tokens(
        self, text: str | Sequence[int], truncate: bool, param: str = "input"
    ) -> tuple[list[int], bool]:
        """The tokens to embed, and whether the text was cut. Token ids are taken as they are.
        Raises BadRequest or ContextTooLong, naming `param`."""
        limit = self.manifest.tokens_max
        tokens, cut = self._encoded(text) if isinstance(text, str) else self._given(text, param)
        if not (text and tokens):
            raise BadRequest(f"{param} is empty: there is nothing to embed.", param)
        if cut and not truncate:
            raise ContextTooLong(
                f"{param} is longer than the {limit} tokens that {self.manifest.name} reads: "
                "split it, or set truncate to true (context_length_exceeded)",
                param,
            )
        return tokens, cut

    def embed(self, tokens: Sequence[int]) -> list[float]:
        """Of what `tokens` returned. Other threads run meanwhile."""
        (vector,) = self._session.run(None, {"tokens": np.array(tokens, np.int64)})
        return [round(value, DIGITS) for value in vector.tolist()]

    def _encoded(self, text: str) -> tuple[list[int], bool]:
        limit, tokenizer = self.manifest.tokens_max, self._tokenizer
        head = text[: limit * CHARS_PER_TOKEN_MAX]
        # Only the batch call releases the GIL.
        (encoding,) = tokenizer.encode_batch([self.manifest.prompt + head], False, False)
        room = limit - tokenizer.num_special_tokens_to_add(False)
        cut = len(encoding) > room or len(head) < len(text)
        encoding.truncate(room)
        return list(tokenizer.post_process(encoding).ids), cut

    def _given(self, tokens: Sequence[int], param: str) -> tuple[list[int], bool]:
        kept, vocab = list(tokens[: self.manifest.tokens_max]), self.manifest.vocab
        if any(not 0 <= token < vocab for token in kept):
            raise BadRequest(
                f"{param}: tokens of {self.manifest.name} are below {vocab}. Send text, not the "
                "ids of another tokenizer.",
                param,
            )
        return kept, len(kept) < len(tokens)
