"""Vectors of texts: the mean over a text's tokens of what the last layer makes of them.

A text is read here, in the chunks of a prompt, in step with the owners of what is elsewhere;
answers go on between two chunks.
"""

from collections.abc import Generator, Sequence
from typing import Final

import numpy as np

from coeld.datapath.frames import SpanCall
from coeld.datapath.request import PREFILL_CHUNK_TOKENS
from coeld.engine.open_model import OpenModel

DIGITS: Final = 7
"""Of a float32."""


Vectors = Generator[list[float] | None, None, None]


def embeddings(model: OpenModel, texts: Sequence[Sequence[int]]) -> Vectors:
    """For each text its vector, of length 1; None: a chunk is read. Raises PeerRefused when experts
    cannot be reached."""
    shape, guest = model.manifest.shape, model.welcome()
    weight = np.asarray(model.trunk.last.tensors["norm"], np.float32)
    try:
        for number, tokens in enumerate(texts, 1):
            total = np.zeros(shape.hidden)
            for at in range(0, len(tokens), PREFILL_CHUNK_TOKENS):
                x = model.trunk.embed(tokens[at : at + PREFILL_CHUNK_TOKENS])
                rows = guest.span(SpanCall(number, at, 0, shape.layers, len(x)), x)
                size = np.sqrt(np.square(rows).mean(1, keepdims=True) + shape.norm_epsilon)
                total += (rows / size * weight).sum(0)
                yield None
            guest.free(number)
            total /= np.linalg.norm(total) or 1
            yield [round(one, DIGITS) for one in total.tolist()]
    finally:
        guest.close()
