"""One model, opened on this device: trunk, experts, text and the data path through them.

Put together here for the daemon's engine and for `coeld bench` and `coeld eval` alike, so that
what is measured is what runs.
"""

import time
from collections.abc import Callable, Collection
from functools import partial
from typing import Final, cast

from coeld.datapath.board import RouteBoard
from coeld.datapath.guests import Ledger
from coeld.datapath.partners import Partners
from coeld.datapath.passes import Decoder
from coeld.datapath.scheduler import Scheduler
from coeld.engine.companion import Companion
from coeld.engine.conversations import Conversations
from coeld.engine.experts import ExpertSet
from coeld.engine.kvcache import give_memory_back
from coeld.engine.lane import Here, Lane
from coeld.engine.text import Text
from coeld.engine.trunk import Trunk
from coeld.errors import PeerError
from coeld.ids import NodeId
from coeld.peers.client import PeerPool
from coeld.peers.groups import Meetings
from coeld.routes import RouteTable
from coeld.store.manifest import Manifest
from coeld.store.shape import attention_bytes, tensor_bytes
from coeld.store.store import Store

CONTEXT_TOKENS: Final = 2048
ALONE: Final = NodeId("0" * 16)
FLOWING_S: Final = 0.5
"""Longer without a turn's end: who answers is waiting."""


class OpenModel:
    """Owned by the decoder's thread, except `experts` (the loader's) and `board`
    (anybody's). `peers`: None for a device that is alone, and is given no routes. `guests_max`:
    whole caches that layers run for others may take in all."""

    def __init__(
        self,
        manifest: Manifest,
        store: Store,
        *,
        me: NodeId = ALONE,
        peers: PeerPool | None = None,
        context_tokens: int = CONTEXT_TOKENS,
        patience_s: float = 10.0,
        guests_max: int = 4,
        on_failure: Callable[[NodeId, PeerError], None] = lambda _node, _error: None,
    ) -> None:
        self.manifest = manifest
        self.me = me
        self.context_tokens = min(context_tokens, manifest.shape.context_max)
        store.verify(manifest.text_blobs())
        self.text = Text(manifest, store)
        give_memory_back()  # reading a vocabulary takes three times what it leaves
        self.board = RouteBoard()
        self.trunk = Trunk(manifest, store, self.context_tokens)
        self.experts = ExpertSet(manifest, store, self.is_answering)
        self.partners = Partners(me, manifest.shape.experts, self.board, on_failure)
        self.guests = Ledger(guests_max * self.trunk.new_cache().bytes_for(self.context_tokens))
        self.conversations, self._meetings = Conversations(self.guests), Meetings()
        pool = cast(PeerPool, peers)  # whom only routes name
        self.here = Here(
            self.trunk, self.experts, self.conversations, self.partners, pool, patience_s
        )
        self.decoder = Decoder(partial(Lane, self.here), self.partners, pool, manifest.shape.layers)
        self.scheduler = Scheduler(self.decoder)

    def follow(self, table: RouteTable) -> None:
        """Any thread."""
        if self.decoder.narrow != table.narrow:
            self.conversations.outdate()
        self.board.pin(table)

    def is_answering(self) -> bool:
        """Whether tokens flow: a request that waits for lots, or that was thrown back, wants them
        loaded at full speed."""
        flowing = time.monotonic() - self.scheduler.turned_s < FLOWING_S
        return flowing and any(r.lost_since_s is None for r in list(self.scheduler.active))

    def hold_everything(self, narrow: Collection[int] = ()) -> None:
        """Load all experts: one device. Those of `narrow` layers are held in fewer bits.
        Raises ModelError."""
        lots = self.manifest.demand().lots()
        self.experts.load(lot for lot in lots if lot.layer not in narrow)
        self.experts.load((lot for lot in lots if lot.layer in narrow), narrow=True)

    def welcome(self) -> Companion:
        """For one caller whose layers run here, in one thread of its own."""
        return Companion(Lane(self.here), self.guests, self._meetings)

    @property
    def weights_bytes(self) -> int:
        unsharded = sum(tensor_bytes(ref) - attention_bytes(ref) for ref in self.manifest.trunk)
        return unsharded + self.experts.bytes + self.mapped_bytes

    @property
    def mapped_bytes(self) -> int:
        """Of these, its lots' part of head and embedding."""
        manifest, shape = self.manifest, self.manifest.shape
        whole = manifest.trunk_bytes - sum(map(tensor_bytes, manifest.trunk))
        return whole * len(self.experts.held.weights) // (shape.layers * shape.experts)

    @property
    def plan(self) -> str:
        """One line for people. A *cut* is a layer that is not all here."""
        shape, table, graphs = self.manifest.shape, self.board.table, self.trunk.graphs
        layers, cuts = range(shape.layers), shape.layers - len(self.experts.held.whole)
        others = self.decoder.lane.company(layers) if table and not table.route else ()
        told = f"{graphs} graph{'s' * (graphs != 1)}, {cuts} cut{'s' * (cuts != 1)}"
        return f"{told}, {1 + len(others)} devices in step" if others else told
