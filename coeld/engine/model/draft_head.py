"""Holds this device's share of a model's MTP head (coeld.store.draft_head).

The head is one more layer after the model's last, and is divided like that one. The last stage
computes it with the same ranks, kernels and all-reduces (`Stage.draft`). Only the projection of its
input runs on the coordinator, as the embedding does.

A share is loaded when a coordinator first asks for it, so a swarm that never drafts saves the
memory.
"""

from collections.abc import Callable
from itertools import count

import numpy as np
from msgspec.structs import replace

from coeld.compression.rows import Rows
from coeld.engine.model.batch import PRIVATE
from coeld.engine.model.experts import ExpertSet
from coeld.engine.model.graphs import linear_graph
from coeld.engine.model.kv_cache.checkpoints import cache_for
from coeld.engine.model.runner import Runner
from coeld.engine.model.weights import Weights
from coeld.sizing.lot_sets import LotSet, members
from coeld.store.draft_head import DraftHead
from coeld.store.store import Store


class DraftLayer:
    """Has the head's graphs, loaded lots and KV pages. It is thread-safe."""

    def __init__(
        self, model: Runner, head: DraftHead, store: Store, gently: Callable[[], bool]
    ) -> None:
        """Reads what every device holds of the head. Raises BadChecksum, OSError."""
        store.verify([head.projection])
        manifest = model.manifest.of_draft_head(head)
        own = Weights(head.projection, store.tensors(head.projection))
        self.head, self.digest = head, head.digest
        self.runner = Runner(manifest, store, _with_lm_head(own, model.last))
        self.experts, self.kv = ExpertSet(manifest, store, gently), cache_for(manifest)
        self.keys = count(PRIVATE)
        """Numbers its sequences and tokens. All differ, so that the KV cache keeps nothing of a
        position that is computed again."""
        self._norms = own.tensors | {"model": model.last.tensors["norm"]}
        self._projection = linear_graph(own, "input", head.shape.hidden, 2 * head.shape.hidden)

    def inputs(self, tokens: list[int], hidden: Rows, chained: bool) -> Rows:
        """Return the layer's input for each token. `hidden` has the state of the position before
        it: the model's, or if `chained` the head's own."""
        if not self.runner.shape.streams:
            hidden = self._normed(hidden, "norm" if chained else "model")
        streams = self._normed(hidden, "hidden_norm")
        embedded = self._normed(self.runner.embed(tokens), "embedding_norm")
        joined = np.hstack([embedded.repeat(len(streams) // len(tokens), axis=0), streams])
        return self._projection.run(joined).reshape(len(tokens), -1)

    def _normed(self, x: Rows, norm: str) -> Rows:
        """Normalize each residual stream of each token, and return rows (n * streams, H)."""
        shape = self.runner.shape
        streams = x.reshape(len(x), -1, shape.hidden)
        squares = np.square(streams).mean(axis=2, keepdims=True) + shape.norm_epsilon
        normed: Rows = streams / np.sqrt(squares) * self._norms[norm].reshape(-1, shape.hidden)
        return normed.reshape(-1, shape.hidden)


class DraftHeadShare:
    """Loads and drops the head's lots. One thread does that; any may call `use`."""

    def __init__(self, model: Runner, store: Store, gently: Callable[[], bool]) -> None:
        self._model, self._store, self._gently = model, store, gently
        self._head = model.manifest.draft_head
        self.layer: DraftLayer | None = None
        self.assigned: LotSet | None = None
        """See RouteTable.draft_head."""
        self._loaded: LotSet | None = None
        self.on_missing: Callable[[], None] = lambda: None
        """It is called when the share is asked for, and has yet to be loaded."""

    @property
    def bytes(self) -> int:
        return self.layer.experts.bytes if self.layer else 0

    def use(self) -> DraftLayer | None:
        if self.assigned not in (None, self._loaded):
            self.on_missing()
        return self.layer

    def load(self, make_room: Callable[[int], None]) -> None:
        """Load the assigned share, if all its blobs are here. Raises ModelError, OSError."""
        model, store, assigned = self._model.manifest, self._store, self.assigned
        if assigned is None or assigned == self._loaded:
            return
        experts = model.shape.experts
        # The head may have been added since the model was opened.
        head = self._head = self._head or store.version(model.name, model.hash).draft_head
        if head is None or not all(map(store.has, head.blobs_for(experts, assigned))):
            return
        self.layer = self.layer or DraftLayer(self._model, head, store, self._gently)
        lots = [*members(head.lots(experts, assigned), head.shape.experts)]
        make_room(self.layer.experts.bytes_to_load(lots))
        self.layer.experts.load(lots)
        self._loaded = assigned

    def trim(self) -> None:
        """Free the lots that are no longer assigned. A stage that uses them is refused."""
        if (layer := self.layer) is not None:
            kept = layer.head.lots(self._model.shape.experts, self.assigned or 0)
            layer.experts.drop(members(layer.experts.held.bits & ~kept, layer.head.shape.experts))
        self._loaded = None


def _with_lm_head(own: Weights, last: Weights) -> Weights:
    """Return the head's own final norm and gates, and the model's LM head."""
    names = [name for name in last.tensors if name.startswith("head.")]
    refs = own.ref.tensors | {name: last.ref.tensors[name] for name in names}
    tensors = own.tensors | {name: last.tensors[name] for name in names}
    return Weights(replace(last.ref, tensors=refs), tensors)
