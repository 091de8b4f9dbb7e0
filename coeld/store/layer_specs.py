"""Describes each layer: its token mixer, its feed-forward block and its experts' sizes.

Manifests of format 3 and later list one spec per layer, tagged by type.
"""

from typing import Literal

from coeld.store.shape import Count, Mixer, Record, Shape, Size


class FeedForward(Record, frozen=True):
    """Describes a feed-forward block. As in `Shape`, each slice counts as an expert."""

    type: Literal["dense", "moe"]
    experts: Count
    top_k: Count
    width: Count
    shared_width: Size


class LayerSpec(Record, frozen=True):
    mixer: Mixer
    ffn: FeedForward
    expert_bytes: tuple[Count, ...]
    """Gives the size of each expert in memory."""


def layer_spec(shape: Shape, layer: int, expert_bytes: tuple[int, ...] = ()) -> LayerSpec:
    sizes = shape.experts, shape.top_k, shape.of_layer(layer).expert_width, shape.shared_width
    if layer < shape.dense_layers:
        sizes = 1, 1, shape.dense_width, 0
    ffn = FeedForward("moe" if shape.routes(layer) else "dense", *sizes)
    return LayerSpec(shape.mixer(layer), ffn, expert_bytes)
