"""Hashes the n-grams that end in each token to rows of the table.

With t0 the token and t1, t2 … its predecessors, an n-gram's hash is t0 m0 xor t1 m1 … in 64 bits.
Each of its heads takes that modulo its own prime. The tokens of an image are its placeholders.

Per-layer embeddings have no hash, and an image's tokens get the rows of PADDING_TOKEN.
"""

from collections.abc import Sequence
from typing import Final

import numpy as np
from numpy.typing import NDArray

from coeld.store.ngram_table import NgramTable

RowIds = NDArray[np.int64]
PADDING_TOKEN: Final = 0


def row_ids(table: NgramTable, before: Sequence[int], tokens: Sequence[int]) -> RowIds:
    """Return the rows (tokens, heads) of consecutive tokens. `before` ends with their predecessors.

    Predecessors before the start of the sequence, or before an end-of-text token, count as that
    token. A token that is itself end-of-text still has its own predecessors.
    """
    if not table.multipliers:
        return np.add.outer(np.array(tokens, np.int64) * table.heads, np.arange(table.heads))
    reach, count = len(table.multipliers) - 1, len(tokens)
    history = np.array([*[table.eos_token] * reach, *before[-reach:], *tokens], np.int64)
    mixed = history[len(history) - count :] * table.multipliers[0]
    cut = np.zeros(count, np.bool_)
    hashes = []
    for back, multiplier in enumerate(table.multipliers[1:], 1):
        earlier = history[len(history) - count - back : -back]
        cut |= earlier == table.eos_token
        mixed = mixed ^ np.where(cut, table.eos_token, earlier) * multiplier
        hashes.append(mixed)
    by_head = np.stack(hashes, axis=1).repeat(table.heads // reach, axis=1)
    ids: RowIds = by_head % table.head_rows + table.head_offsets
    return ids
