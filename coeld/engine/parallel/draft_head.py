"""Runs a model's MTP head (coeld.store.draft_head) on this device, for one sequence."""

from itertools import count, islice

import numpy as np
from msgspec.structs import replace

from coeld.compression.rows import Rows
from coeld.engine.model.batch import PRIVATE, Batch, Opening, Segment
from coeld.engine.model.experts import ExpertSet
from coeld.engine.model.graphs import linear_graph
from coeld.engine.model.kv_cache.checkpoints import cache_for
from coeld.engine.model.runner import Runner
from coeld.engine.model.weights import Weights
from coeld.engine.parallel.rank import Local, Rank
from coeld.store.draft_head import DraftHead
from coeld.store.store import Store


class HeadRunner:
    """Runs a one-layer model with a KV cache of its own, in one thread at a time."""

    def __init__(self, model: Local, head: DraftHead, store: Store) -> None:
        """Loads the weights. Raises BadChecksum, OSError."""
        store.verify([head.projection])
        manifest, last = model.runner.manifest.of_draft_head(head), model.runner.last
        own = Weights(head.projection, store.tensors(head.projection))
        self.bytes, self._norms = head.bytes, own.tensors | {"model": last.tensors["norm"]}
        self.runner = Runner(manifest, store, _with_lm_head(own, last))
        experts = ExpertSet(manifest, store)
        experts.load(manifest.demand().lots())
        local = model._replace(runner=self.runner, experts=experts, kv=cache_for(manifest))
        self._rank = Rank(local, range(1), None, guest=False)
        self._rank.open(Opening([(0, [])]))
        self._keys = count(PRIVATE)
        """The keys all differ, so that the cache keeps nothing of a position that is computed
        again."""
        self._projection = linear_graph(own, "input", head.shape.hidden, 2 * head.shape.hidden)

    def forward(self, position: int, tokens: list[int], hidden: Rows, chained: bool) -> Rows:
        """Return the head's hidden state for the last token. `hidden` has the state of the
        position before each token: the model's, or if `chained` the head's own. What followed
        `position` is dropped."""
        if not self.runner.shape.streams:
            hidden = self._normed(hidden, "norm" if chained else "model")
        streams = self._normed(hidden, "hidden_norm")
        embedded = self._normed(self.runner.embed(tokens), "embedding_norm")
        joined = np.hstack([embedded.repeat(len(streams) // len(tokens), axis=0), streams])
        x = self._projection.run(joined)
        segment = Segment(0, position, [*islice(self._keys, len(tokens))], outputs=1)
        return self._rank.hidden_states(Batch([segment]), x.reshape(len(tokens), -1))

    def _normed(self, x: Rows, norm: str) -> Rows:
        """Normalize each residual stream of each token, and return rows (n * streams, H)."""
        shape = self.runner.shape
        streams = x.reshape(len(x), -1, shape.hidden)
        squares = np.square(streams).mean(axis=2, keepdims=True) + shape.norm_epsilon
        normed: Rows = streams / np.sqrt(squares) * self._norms[norm].reshape(-1, shape.hidden)
        return normed.reshape(-1, shape.hidden)


def _with_lm_head(own: Weights, last: Weights) -> Weights:
    """Return the head's own final norm and gates, and the model's LM head."""
    names = [name for name in last.tensors if name.startswith("head.")]
    refs = own.ref.tensors | {name: last.ref.tensors[name] for name in names}
    tensors = own.tensors | {name: last.tensors[name] for name in names}
    return Weights(replace(last.ref, tensors=refs), tensors)
