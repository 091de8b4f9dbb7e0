"""Describes the mechanisms that Qwen4 adds to a transformer. N is an RMS norm of each stream."""

from typing import Annotated, Final

from msgspec import Meta

from coeld.sizing.facts import IndexCache
from coeld.store.fields import NUMBER_MAX, Count, Matrices, Record, Size, Taps

STREAMS_MAX: Final = 8
"""A model has at most this many residual streams, as in streams.h."""
INDEX_BLOCK: Final = 4
"""An indexer selects tokens in blocks of this many."""
GATES: Final = tuple(f"{b}_{m}" for b in ("attention", "ffn") for m in ("down", "up", "inject"))
"""Names the tensors of a layer's gates."""
NGRAM_MAX: Final = 4
"""An n-gram has at most this many tokens."""


class Streams(Record, frozen=True):
    """Describes several residual streams R with gates (hyper-connections).

    Each begins as the embedding. With n = N(R), a block's input is the mean over the streams of
    sigmoid(up(silu(down(n) / count))) * n, and its output is added to stream i with the weight
    2 sigmoid(inject(n)[i] / count). The LM head's input is formed like a block's.
    """

    count: Annotated[int, Meta(ge=2, le=STREAMS_MAX)]
    rank: Count

    def matrices(self, hidden: int, block: str) -> Matrices:
        """Returns the gate matrices of the block "attention", "ffn" or "output"."""
        width = self.count * hidden
        return (f"{block}_down", self.rank, width), (f"{block}_up", width, self.rank)

    def layer_weights(self, hidden: int) -> int:
        """Counts the weights of a layer's two gates: down, up and inject."""
        return 2 * (2 * self.rank + self.count) * self.count * hidden


class Ngrams(Record, frozen=True):
    """Describes how the rows e of a table of hashed n-grams enter the streams before one layer.

    With s[i] = N(key(e))[i] . N(R)[i] / sqrt(hidden), stream i gets G[i] = value(e) *
    sigmoid(sign(s[i]) sqrt(max(|s[i]|, 1e-6))), and silu(convolution(N(G))). The convolution is
    causal, by channel, and its taps are `size` tokens apart.
    """

    layer: Size
    size: Annotated[int, Meta(ge=2, le=NGRAM_MAX)]
    """The longest n-grams have this many tokens."""
    heads: Count
    """Counts the rows per token. Each length of n-gram, from 2 on, has equally many."""
    head_dim: Count
    taps: Taps
    eos_token: Size
    """No n-gram reaches back beyond this token, and it stands in for those before the start."""

    @property
    def width(self) -> int:
        """Counts the values of a token's rows."""
        return self.heads * self.head_dim

    @property
    def reach(self) -> int:
        """Counts the earlier tokens that the convolution spans."""
        return (self.taps - 1) * self.size

    def matrices(self, hidden: int, residual_width: int) -> Matrices:
        return ("ngram_key", residual_width, self.width), ("ngram_value", hidden, self.width)


class Indexer(Record, frozen=True):
    """Describes the indexer of sparse attention.

    The keys of each INDEX_BLOCK tokens are averaged, normed, and rotated for the block's first
    position. A block's score is the sum over the heads of relu(q . k). Attention sees `budget`
    tokens in the best complete blocks, the earlier ones among equals, and the incomplete block.
    """

    heads: Count
    head_dim: Count
    budget: Annotated[int, Meta(ge=1, lt=NUMBER_MAX, multiple_of=INDEX_BLOCK)]

    def matrices(self, hidden: int) -> Matrices:
        return ("index_q", self.heads * self.head_dim, hidden), ("index_k", self.head_dim, hidden)

    def cache(self, shards: int, value_bytes: int) -> IndexCache:
        token_bytes = shards * self.head_dim * value_bytes
        return IndexCache(self.budget, INDEX_BLOCK, self.heads, self.head_dim, token_bytes)
