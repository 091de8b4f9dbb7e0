"""Fills in the structs of native/operators/streams.h. They hold addresses of a blob's weights."""

from coeld.engine.model.weights import Array, Weights
from coeld.store.manifest import Manifest
from coeld.store.shape import Shape
from coeld.store.tensors import NGRAM_NORMS


def by_stream(name: str, tensor: Array) -> Array:
    """Return a view of a layer's tensor in the order that the kernels read. They take the
    injection matrices stream by stream."""
    if not name.endswith("_inject"):
        return tensor
    return tensor.reshape(len(tensor), len(tensor), -1).swapaxes(0, 1)


def stream_gates(shape: Shape, weights: Weights, block: str) -> list[int]:
    """Return the StreamGates of the block "attention", "ffn" or "output"."""
    assert shape.streams
    down, up = (weights.matrix(*each) for each in shape.streams.matrices(shape.hidden, block))
    floats = ("norm", "") if block == "output" else (f"{block}_norm", f"{block}_inject")
    return [shape.streams.count, shape.streams.rank, *down, *up, *_addresses(weights, *floats)]


def ngram_layer(manifest: Manifest, trunk: Weights) -> list[int]:
    """Return the NgramLayer. In a page of the KV cache, its row follows those of the layers."""
    shape, ngrams = manifest.shape, manifest.shape.ngrams
    assert shape.streams
    assert ngrams
    key, value = (trunk.matrix(*m) for m in ngrams.matrices(shape.hidden, shape.residual_width))
    place = shape.layers, manifest.shards
    sizes = shape.streams.count, ngrams.width, ngrams.taps, ngrams.size
    return [*place, *sizes, *key, *value, *_addresses(trunk, *NGRAM_NORMS, "ngram_taps")]


def _addresses(weights: Weights, *names: str) -> list[int]:
    return [weights.tensors[name].ctypes.data if name else 0 for name in names]
