"""Runs an embedding model or reranker on this device: its tokenizer and its ONNX graph."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import numpy as np
import onnxruntime as ort
from onnxruntime.capi import onnxruntime_pybind11_state as state
from tokenizers import Encoding, Tokenizer

from coeld.engine.worker.integer_products import signed_weights_saturate, with_unsigned_weights
from coeld.engine.worker.thread_pool import pooled_options
from coeld.errors import BadRequest, ContextTooLong
from coeld.host.heap import give_memory_back
from coeld.store.encoders import EncoderManifest, Encoders
from coeld.store.store import Store

DIGITS: Final = 7
"""A float32 has this many significant digits."""
CHARS_PER_TOKEN_MAX: Final = 64
"""The tokenizer sees no more of a text than this for each token that the model reads."""
WEIGHTS_FOLDER: Final = "session.model_external_initializers_file_folder_path"
UNABLE: Final = state.Fail, state.InvalidGraph, state.NotImplemented, state.RuntimeException
"""ONNX Runtime's Python API raises these where it cannot run a graph."""


def open_graph(
    path: Path, prepack: bool = True, arena: bool = False, rewrite: Callable[[bytes], bytes] = bytes
) -> ort.InferenceSession:
    """Open a graph, after `start_pool`. Without `prepack`, weights are used where they are
    mapped. `rewrite` may change the serialized graph."""
    options = pooled_options()
    options.log_severity_level = 3
    options.enable_cpu_mem_arena = arena  # it keeps the longest input's activations
    options.enable_mem_pattern = False  # one would be cached for each length
    options.enable_mem_reuse = False  # buffers would be held from the first layer to the last
    options.add_session_config_entry("session.disable_prepacking", str(int(not prepack)))
    options.add_session_config_entry(WEIGHTS_FOLDER, str(path.parent))
    model = rewrite(path.read_bytes())
    if signed_weights_saturate():
        model = with_unsigned_weights(model)
    return ort.InferenceSession(model, options, providers=["CPUExecutionProvider"])


class Encoder:
    """Memory is bounded by `manifest.memory_bytes` as long as one text is embedded at a time."""

    def __init__(self, manifest: EncoderManifest, store: Store) -> None:
        """Call `start_pool` first. Raises ModelError."""
        self.manifest, encoders = manifest, Encoders(store)
        encoders.verify(manifest)
        self._tokenizer = Tokenizer.from_file(str(encoders.path(manifest, manifest.tokenizer)))
        give_memory_back()
        self._session = open_graph(encoders.path(manifest, manifest.graph))
        give_memory_back()

    def tokens(
        self, text: str | Sequence[int], truncate: bool, param: str = "input", tokens_max: int = 0
    ) -> tuple[list[int], bool]:
        """Return the tokens to embed, and whether the text was cut. Token ids are taken as they
        are. Unless `tokens_max` is 0, it lowers the model's limit. Raises BadRequest or
        ContextTooLong, naming `param`."""
        limit = min(tokens_max or self.manifest.tokens_max, self.manifest.tokens_max)
        if isinstance(text, str):
            tokens, cut = self._encoded(text, limit)
        else:
            tokens, cut = self._given(text, limit, param)
        if not tokens:
            raise BadRequest(f"{param} is empty: there is nothing to embed.", param)
        if cut and not truncate:
            raise self._too_long(param, limit)
        return tokens, cut

    def embed(self, tokens: Sequence[int]) -> list[float]:
        """Return the vector for the result of `tokens`."""
        (vector,) = self._session.run(None, {"tokens": np.array(tokens, np.int64)})
        rounded: list[float] = vector.astype(np.float64).round(DIGITS).tolist()
        return rounded

    def pair(
        self, query: str, document: str, truncate: bool, param: str = "documents"
    ) -> tuple[Encoding, bool]:
        """Return what a reranker reads, and whether it was cut: the longer text first, as in
        transformers. Raises ContextTooLong, naming `param`."""
        room = self.manifest.tokens_max - self._tokenizer.num_special_tokens_to_add(True)
        first, first_cut = self._head(query, self.manifest.prompt)
        second, second_cut = self._head(document)
        cut = first_cut or second_cut or len(first) + len(second) > room
        if cut and not truncate:
            raise self._too_long(param, self.manifest.tokens_max, " with the query")
        shorter, longer = sorted((first, second), key=len)
        _truncate(shorter, room // 2)
        _truncate(longer, room - len(shorter))
        return self._tokenizer.post_process(first, second), cut

    def score(self, pair: Encoding) -> float:
        """Return the logit of what `pair` returned."""
        inputs = {"tokens": pair.ids, "token_types": pair.type_ids}
        (logits,) = self._session.run(None, {k: np.array(v, np.int64) for k, v in inputs.items()})
        return float(logits[0])

    def _encoded(self, text: str, limit: int) -> tuple[list[int], bool]:
        room = limit - self._tokenizer.num_special_tokens_to_add(False)
        if room < 1:
            raise BadRequest(
                f"The input after truncation exceeds maximum context length: num_ctx {limit} "
                "leaves no room for text. Raise it, or leave it out.",
                "options.num_ctx",
            )
        encoding, cut = self._head(text, self.manifest.prompt)
        cut = cut or len(encoding) > room
        _truncate(encoding, room)
        return list(self._tokenizer.post_process(encoding).ids), cut

    def _head(self, text: str, prompt: str = "") -> tuple[Encoding, bool]:
        """Encode the start of a text without special tokens, and return also whether there was
        more."""
        head = text[: self.manifest.tokens_max * CHARS_PER_TOKEN_MAX]
        encoding = self._tokenizer.encode(prompt + head, add_special_tokens=False)
        return encoding, len(head) < len(text)

    def _too_long(self, param: str, limit: int, more: str = "") -> ContextTooLong:
        is_own = limit == self.manifest.tokens_max
        whose = f"that {self.manifest.name} reads" if is_own else "of num_ctx"
        return ContextTooLong(
            f"{param}{more} is longer than the {limit} tokens {whose}: split it, or set truncate "
            "to true (context_length_exceeded)",
            param,
        )

    def _given(self, tokens: Sequence[int], limit: int, param: str) -> tuple[list[int], bool]:
        kept, vocab = list(tokens[:limit]), self.manifest.vocab
        if any(not 0 <= token < vocab for token in kept):
            raise BadRequest(
                f"{param}: tokens of {self.manifest.name} are below {vocab}. Send text, not the "
                "ids of another tokenizer.",
                param,
            )
        return kept, len(kept) < len(tokens)


def _truncate(encoding: Encoding, length: int) -> None:
    """An encoding keeps what was last cut off, in pieces, and a pair keeps every combination of
    them. Two steps leave one piece."""
    encoding.truncate(length + 1)
    encoding.truncate(length)
