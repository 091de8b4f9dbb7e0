"""Defines how a model family describes itself: its traits, and where its experts are.

What all families share is in `coeld.importing.families.drawing`.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, Literal

import numpy as np
from numpy.typing import NDArray

from coeld.importing.families.settings import Settings
from coeld.importing.formats import mxfp4
from coeld.importing.formats.checkpoint import Checkpoint, finite
from coeld.importing.formats.ggml_blocks import PARSERS
from coeld.store.qwen4 import Ngrams, Streams
from coeld.store.shape import Activation, Attention, Mixer, Rope, Routing, Shape

Floats = NDArray[np.float32]
Change = Callable[[NDArray[Any]], NDArray[Any]]

SILU: Final = Activation()


@dataclass(frozen=True, slots=True)
class TensorSource:
    """Describes a tensor of the checkpoint, and how it becomes one of the model."""

    name: str
    """Within a layer, the name omits the layer's prefix."""
    shape: tuple[int, ...]
    """The whole tensor must have this shape in the checkpoint."""
    index: int | None = None
    """If set, only this index of the first dimension is read: one expert of many."""
    change: Change = lambda value: value
    """Rearranges what was read. In a quantized tensor it may only select and reorder rows."""
    beside: "TensorSource | None" = None
    """Names the exponents of MXFP4 weights in safetensors."""
    scale: float = 1.0
    """Multiplies all values."""
    common: bool = False
    """All layers read this tensor, so its name has no layer's prefix."""
    rows: tuple[int, ...] = ()
    """If set, only the rows from the first to before the second of these are read."""

    def full_name(self, prefix: str) -> str:
        return self.name if self.common else prefix + self.name

    def kind(self, checkpoint: Checkpoint, prefix: str = "") -> str:
        """Returns the format that holds its values exactly; "" if it is not quantized."""
        if checkpoint.kind != "gguf":
            return "MXFP4" if self.beside else ""
        kind = checkpoint.tensors[self.full_name(prefix)].type
        return kind if kind in PARSERS else ""

    def read(self, checkpoint: Checkpoint, prefix: str = "") -> Floats:
        """Reads the tensor as float32. `prefix` is the layer's. Raises BadModelFile."""
        if self.beside is None:
            value = self._own(checkpoint.read, prefix)
        else:
            value = mxfp4.to_floats(*self._mxfp4(checkpoint, prefix))
            finite(value, prefix + self.name, checkpoint.source)
        value = self.change(value)
        return value if self.scale == 1 else value * np.float32(self.scale)

    def read_blocks(self, checkpoint: Checkpoint, prefix: str = "") -> NDArray[np.uint8]:
        """Reads a quantized matrix as rows of ggml blocks, without `scale`. Raises BadModelFile."""
        if self.beside is not None:
            return self.change(mxfp4.to_ggml(*self._mxfp4(checkpoint, prefix)))
        data = self._own(checkpoint.read_bytes, prefix)
        return self.change(data if self.rows else data.reshape(self.shape[-2], -1))

    def _own(self, read: Callable[..., NDArray[Any]], prefix: str) -> NDArray[Any]:
        if self.index is None:
            return read(self.full_name(prefix), *self.rows)
        return read(prefix + self.name, self.index, self.index + 1).squeeze(0)

    def _mxfp4(self, checkpoint: Checkpoint, prefix: str) -> list[NDArray[np.uint8]]:
        parts = filter(None, (self, self.beside))
        return [part._own(checkpoint.read, prefix).astype(np.uint8) for part in parts]

    def then(self, change: Change) -> "TensorSource":
        """Returns a source that also applies `change` to what this one reads."""
        return replace(self, change=lambda value: change(self.change(value)))

    def split(self, at: int) -> "tuple[TensorSource, TensorSource]":
        """Returns one source for the first `at` rows, and one for the others."""
        return self.then(lambda rows: rows[:at]), self.then(lambda rows: rows[at:])

    def scaled(self, factor: float) -> "TensorSource":
        """Returns a source whose values are multiplied by `factor`."""
        return replace(self, scale=self.scale * factor)


Trunk = dict[str, tuple[TensorSource, ...]]
"""Maps the manifest's names to sources. Several sources are joined along the first dimension."""
Expert = dict[str, TensorSource]
"""Holds `gate`, `up` (I, H), `down` (H, I); with biases also `gate.b`, `up.b` (I,), `down.b`
(H,)."""
PARTS: Final = ("gate", "up", "down")


@dataclass(frozen=True, slots=True, kw_only=True)
class Traits:
    """Holds what a family does differently."""

    theta: float = 10_000.0
    """This rotary base applies where the configuration names none."""
    norm_epsilon: float = 1e-6
    """This default of transformers applies where config.json names none."""
    yarn_truncate: bool = True
    block_max: int = 128
    """At most this many weights may share one scale."""
    permuted: bool = False
    """GGUF files hold q and k for interleaved rotary embedding."""
    biases: tuple[bool, bool] = (False, False)
    """Says whether q, k and v have biases, and whether o has one."""
    qk_norm: Literal["none", "head", "all"] = "none"
    sinks: bool = False
    windows: tuple[int, ...] = ()
    attention_scale: float | None = None
    """None means 1 / sqrt(head_dim)."""
    embedding_scale: float = 1.0
    residual_scale: float = 1.0
    """What attention and experts add to the residual is multiplied by this."""
    logits_scale: float = 1.0
    activation: Activation = SILU
    width: int
    """Counts the neurons of an expert, or of the dense feed-forward block."""
    routing: Routing | None = None
    experts_key: str = "num_experts"
    top_k_key: str = "num_experts_per_tok"
    shared_width: int = 0
    shared_score: bool = False
    """The shared expert's output is multiplied by the sigmoid of its own score."""
    ffn_norm: tuple[str, str] = ("post_attention_layernorm", "ffn_norm")
    router: str = "mlp.gate"
    """Names the router in Hugging Face folders."""
    router_bias: bool = False
    packed: bool = False
    """In Hugging Face folders, the experts' matrices are packed in a way that the family knows."""
    mixers: tuple[Mixer, ...] = ()
    """Gives each layer's mixer if they differ. This and the following fields are as in `Shape`."""
    rope: Rope | None = None
    """None rotates whole heads, as the configuration says."""
    dense_layers: int = 0
    dense_width: int = 0
    post_norms: bool = False
    logit_cap: float = 0.0
    streams: Streams | None = None
    ngrams: Ngrams | None = None
    layer_embedding: int = 0
    tail_widening: int = 1
    epsilon_key: str = "rms_norm_eps"
    final_norm: tuple[str, str] = ("norm", "output_norm")
    output_gates: tuple[str, str] = ("", "")
    """With streams, the names of the head's gate matrices are this and "down" or "up"."""
    norm_offset: float = 0.0
    """In Hugging Face folders, this is added to the weights of the norms that all families have."""
    skipped: tuple[str, ...] = ()
    """Tensors with these prefixes are not imported here: vision towers and draft heads."""


Feed = Callable[[Shape, Traits, int], Expert]
"""Maps (unsliced shape, traits, expert index) to that expert's tensors."""


@dataclass(frozen=True, slots=True)
class Family:
    """Describes a kind of model. Its own file and the list of families suffice to import it;
    README.md names the files for its tests and its catalogue entry."""

    name: str
    """Matches the `model_type` of Hugging Face's config.json."""
    architecture: str
    """Matches GGUF's `general.architecture`, or is empty if llama.cpp defines none."""
    read: Callable[[Settings], Traits]
    """Raises BadModelFile or UnsupportedModel."""
    expert: Feed
    """Locates an expert in Hugging Face folders. GGUF files name them alike in all families."""
    shared: Callable[[int, Traits], Expert] = lambda _hidden, _traits: {}
    """Locates the shared expert and its `score` in Hugging Face folders, if there is one."""
    layer: Callable[[Settings, Shape, int], dict[str, TensorSource]] = (
        lambda _settings, _shape, _at: {}
    )
    """Locates the tensors of a layer's trunk that other families lack or name differently."""


def tensor(settings: Settings, in_folder: str, in_gguf: str, *shape: int) -> TensorSource:
    return TensorSource(in_gguf if settings.gguf else in_folder, shape)


def as_shared(block: Expert) -> dict[str, TensorSource]:
    return {f"shared_{name}": source for name, source in block.items()}


def read_attention(settings: Settings, kv_heads: int | None = None) -> Attention:
    """Reads the sizes of attention, without a window. Raises BadModelFile."""
    hidden = settings.count("hidden_size", "embedding_length")
    heads = settings.count("num_attention_heads", "attention.head_count")
    kv_heads = kv_heads or settings.count("num_key_value_heads", "attention.head_count_kv", heads)
    head_dim = settings.count("head_dim", "attention.key_length", max(1, hidden // heads))
    settings.require("", "attention.value_length", head_dim)
    return Attention(heads, kv_heads, head_dim, 0)


def feed_forward(names: str, h: int, width: int, called: Sequence[str] = PARTS) -> Expert:
    """Locates a block whose matrices are separate tensors. `{}` in `names` is each one's name."""
    shapes = (width, h), (width, h), (h, width)
    parts = zip(PARTS, called, shapes, strict=True)
    return {part: TensorSource(names.format(name), shape) for part, name, shape in parts}


def named_experts(names: str, called: Sequence[str] = PARTS) -> Feed:
    """Locates experts as most Hugging Face families store them. `#` in `names` is the index."""
    return lambda shape, _traits, index: feed_forward(
        names.replace("#", str(index)), shape.hidden, shape.expert_width, called
    )


def fused_block(names: str, h: int, width: int, called: Sequence[str]) -> Expert:
    """Locates a block of two tensors. In the first, the rows of up follow those of gate."""
    gate, up = TensorSource(names.format(called[0]), (2 * width, h)).split(width)
    return {"gate": gate, "up": up, "down": TensorSource(names.format(called[1]), (h, width))}


def stacked(block: Expert, experts: int, index: int) -> Expert:
    """Selects one expert, where each tensor of the block holds all experts along a first
    dimension."""
    return {name: replace(s, shape=(experts, *s.shape), index=index) for name, s in block.items()}


def fused_experts(names: str, called: Sequence[str] = ("gate_up", "down")) -> Feed:
    """Locates experts that are stacked in the two tensors of a `fused_block`."""
    return lambda shape, _traits, index: stacked(
        fused_block(names, shape.hidden, shape.expert_width, called), shape.experts, index
    )


DENSE: Final = named_experts("mlp.{}_proj.weight")
