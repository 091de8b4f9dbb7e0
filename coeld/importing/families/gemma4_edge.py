"""Reads what Gemma 4 E2B and E4B add: per-layer embeddings, and a tail (coeld.store.tail)."""

from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

from msgspec import structs

from coeld.engine.model.ngrams.hashing import PADDING_TOKEN
from coeld.importing.families.drawing import text_root
from coeld.importing.families.family import TensorSource, Traits, tensor
from coeld.importing.families.settings import COUNTS, SIZES, Settings
from coeld.store.shape import Shape

SHARED_LAYERS: Final = "num_kv_shared_layers", "attention.shared_kv_layers"
WIDTH: Final = "intermediate_size", "feed_forward_length"
EMBEDDING: Final = "hidden_size_per_layer_input", "embedding_length_per_layer_input"


class EdgeSizes(NamedTuple):
    """Holds sizes that are named as in `Traits`, and the layers of the tail."""

    width: int
    tail: range
    tail_widening: int
    layer_embedding: int


def read_edge(settings: Settings, default_embedding: int) -> EdgeSizes:
    """`default_embedding` holds for Hugging Face folders. Raises BadModelFile, UnsupportedModel."""
    settings.ignore("vocab_size_per_layer_input")  # the table's shape is checked
    embedding = settings.count(*EMBEDDING, 0 if settings.gguf else default_embedding, SIZES)
    if embedding:
        settings.require("pad_token_id", "", PADDING_TOKEN)
    layers = settings.count("num_hidden_layers", "block_count")
    tail = range(layers - settings.count(*SHARED_LAYERS, 0, range(layers)), layers)
    widths = settings.per_layer(*WIDTH, layers, int)
    if widths is None or not all(width in COUNTS for width in widths):
        settings.bad(*WIDTH, settings.value(*WIDTH))
    width, widening = widths[0], widths[-1] // widths[0]
    if widths != [width] * tail.start + [width * widening] * len(tail):
        settings.refuse(WIDTH[settings.gguf], widths)
    if settings.flag("use_double_wide_mlp", "", default=False) and tail:
        widening = 2
    return EdgeSizes(width, tail, widening, embedding)


def with_edge(settings: Settings, traits: Traits, edge: EdgeSizes) -> Traits:
    """Some files keep the tail's unused keys and values, which are skipped."""
    front, tail = traits.mixers[: edge.tail.start], traits.mixers[edge.tail.start :]
    if not {*tail} <= {*front}:
        settings.refuse(SHARED_LAYERS[settings.gguf], len(tail))
    unused = "blk.{}.attn_{}" if settings.gguf else text_root(settings) + "layers.{}.self_attn.{}"
    return replace(
        traits,
        mixers=(*front, *(structs.replace(mixer, shares_kv=True) for mixer in tail)),
        layer_embedding=edge.layer_embedding,
        tail_widening=edge.tail_widening,
        skipped=(*traits.skipped, *(unused.format(at, part) for at in edge.tail for part in "kv")),
    )


def layer_embedding(settings: Settings, shape: Shape, at: int) -> dict[str, TensorSource]:
    """Each layer stores its own rows of the input's projection, and a copy of their norm."""
    h, width, root = shape.hidden, shape.layer_embedding, text_root(settings)
    one = partial(tensor, settings)
    names = f"{root}per_layer_model_projection.weight", "per_layer_model_proj.weight"
    projection = one(*names, shape.layers * width, h)
    norm = one(f"{root}per_layer_projection_norm.weight", "per_layer_proj_norm.weight", width)
    return {
        "ple_in": replace(projection, common=True, rows=(at * width, (at + 1) * width)),
        "ple_norm": replace(norm, common=True),
        "ple_gate": one("per_layer_input_gate.weight", "inp_gate.weight", width, h),
        "ple_out": one("per_layer_projection.weight", "proj.weight", h, width),
        "ple_post_norm": one("post_per_layer_input_norm.weight", "post_norm.weight", h),
    }
