"""The kernel variants that this processor runs, and a way to run attention in chunks."""

from itertools import pairwise

import numpy as np

from coeld.engine.model import native
from lab.models.attention_layers import AttentionLayers, Chunk, Pages

KERNELS = [name for name in ("vnni", "avx512", "avx2", "dotprod", "plain") if native.use(name)]
native.use(None)


def in_chunks(layer: AttentionLayers, x, cuts=(), images=()):
    pages = Pages(layer, images)
    spans = pairwise((0, *cuts, len(x)))
    return np.concatenate([layer.run(Chunk(pages, first, x[first:stop])) for first, stop in spans])
