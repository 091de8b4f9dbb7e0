"""Describes a model's *tail*: its last layers, if they have no KV cache (Gemma 4 E2B and E4B).

Each of them reads the cache of its *source*, the last layer before the tail with the same kind of
attention. Later tokens therefore need nothing that the tail computes, and a prompt skips it except
for the tokens whose outputs are wanted.

No keys or values are sent between devices for this. The tail is in the same stage as its sources,
and its attention is carried by the lots that carry theirs (coeld.sizing.shares).
"""

from collections.abc import Sequence

from msgspec.structs import replace

from coeld.sizing.facts import Tail
from coeld.store.shape import Attention, Shape, mixer_weights


def kv_source(shape: Shape, layer: int) -> int:
    """Returns the layer whose cache this one reads, usually itself; -1 if there is none."""
    mixer = shape.mixer(layer)
    if not (isinstance(mixer, Attention) and mixer.shares_kv):
        return layer
    source = replace(mixer, shares_kv=False)
    return max((at for at in range(layer) if shape.mixers[at] == source), default=-1)


def last_border(shape: Shape) -> int:
    """Returns the last layer at which a pipeline stage may begin."""
    return min(kv_source(shape, at) for at in range(shape.tail_start - 1, shape.layers))


def is_valid_tail(shape: Shape) -> bool:
    """Returns whether the engine can run a model's tail, if it has one."""
    tail = range(shape.tail_start, shape.layers)
    is_dense_gemma = shape.post_norms and not shape.routing
    is_sparse = any(isinstance(mixer, Attention) and mixer.indexer for mixer in shape.mixers)
    has_sources = all(0 <= kv_source(shape, layer) < tail.start for layer in tail)
    return not tail or (is_dense_gemma and has_sources and not is_sparse)


def tail_demand(shape: Shape, attention_bytes: Sequence[int]) -> Tail | None:
    """Describes the tail for the planner, given the size of each layer's attention."""
    if (start := shape.tail_start) == shape.layers:
        return None
    size = sum(attention_bytes[start:]) // (shape.layers - start)
    weights = mixer_weights(shape.mixers[start:], shape.hidden, 0, 0)
    return Tail(start, last_border(shape), size, weights, shape.tail_widening)
