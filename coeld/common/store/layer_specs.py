"""What each layer consists of: its token mixer, its feed-forward block and its experts' sizes.

Format 3 manifests list one spec per layer. Specs are tagged by type, so a new kind of mixer or a
model whose layers differ needs no new format: a release that cannot run it refuses it by its specs.
"""

from typing import Literal

from coeld.common.store.shape import Count, Record, Shape, Size


class Attention(Record, frozen=True):
    """Grouped-query attention."""

    type: Literal["gqa"]
    heads: Count
    kv_heads: Count
    head_dim: Count
    window: Size
    """Tokens; 0: all."""


class FeedForward(Record, frozen=True):
    """As in `Shape`: each slice counts as an expert."""

    type: Literal["dense", "moe"]
    experts: Count
    top_k: Count
    width: Count
    shared_width: Size


class LayerSpec(Record, frozen=True):
    mixer: Attention
    ffn: FeedForward
    expert_bytes: tuple[Count, ...]
    """In memory, for each expert."""


def layer_spec(shape: Shape, layer: int, expert_bytes: tuple[int, ...] = ()) -> LayerSpec:
    window = shape.windows[layer] if shape.windows else 0
    sizes = shape.experts, shape.top_k, shape.expert_width, shape.shared_width
    return LayerSpec(
        Attention("gqa", shape.heads, shape.kv_heads, shape.head_dim, window),
        FeedForward("moe" if shape.routing else "dense", *sizes),
        expert_bytes,
    )
