"""Finds rows of the table: on this device's disk, or else on that of a peer that holds their part.

The route table says which device holds which parts. A peer that fails, or no longer has a part, is
replaced by the next holder within the same lookup, so its death interrupts no pass.
"""

import contextlib
from collections import defaultdict
from collections.abc import Collection, Iterator
from functools import cached_property
from typing import Final

import numpy as np

from coeld.engine.model.ngrams.hashing import RowIds
from coeld.engine.model.ngrams.reader import Encoded, Found, TableReader
from coeld.engine.parallel.transport import frames
from coeld.engine.parallel.transport.client import Peers
from coeld.errors import FrameError, PeerError, PeerRefused, RowsMissing
from coeld.ids import NodeId
from coeld.sizing.facts import BATCH_TOKENS_MAX
from coeld.store.ngram_table import NgramTable
from coeld.store.store import Store

ID: Final = np.dtype("<i8")
ATTEMPTS: Final = 2
"""A peer that fails is asked once more if no other has the rows."""


class RowLookup:
    """Serves one thread at a time."""

    def __init__(self, table: NgramTable, store: Store, peers: Peers) -> None:
        self._table, self._store, self._peers = table, store, peers

    @cached_property
    def _reader(self) -> TableReader:
        return TableReader(self._table, self._store)

    def rows(self, ids: RowIds) -> bytes:
        """Return these rows as they are stored. Raises RowsMissing."""
        rows, found = self._reader.read(ids)
        parts = ids // self._table.part_rows
        attempts = defaultdict[NodeId, int](int)
        lacking = set[tuple[NodeId, int]]()
        while not found.all():
            wanted = defaultdict[NodeId, list[int]](list)
            spent = [node for node, count in attempts.items() if count >= ATTEMPTS]
            for part in np.unique(parts[~found]).tolist():
                wanted[self._holder(part, spent, lacking)].append(part)
            chosen = {n: np.flatnonzero(~found & np.isin(parts, own)) for n, own in wanted.items()}
            replies = self._ask({node: ids[at] for node, at in chosen.items()})
            for node, at in chosen.items():
                if node in replies:
                    rows[at], found[at] = replies[node]
                    lacking.update((node, part) for part in parts[at[~found[at]]].tolist())
                else:
                    attempts[node] += 1
        return rows.tobytes()

    def serve(self, request: frames.Lookup) -> frames.PeerReply:
        """Answer a peer from this device's disk. Raises FrameError."""
        count, rest = divmod(len(request.ids), ID.itemsize)
        ids = np.frombuffer(request.ids, ID, count)
        too_many = count > BATCH_TOKENS_MAX * self._table.heads
        if rest or too_many or ((ids < 0) | (ids >= self._table.rows)).any():
            raise FrameError(f"an invalid lookup of {count} rows")
        rows, found = self._reader.read(ids)
        return frames.PeerReply(ngrams=found.tobytes() + rows[found].tobytes())

    def _holder(
        self, part: int, spent: Collection[NodeId], lacking: Collection[tuple[NodeId, int]]
    ) -> NodeId:
        """Choose whom to ask for a part, so that all holders' disks work. Raises RowsMissing."""
        routes, me = self._peers.board.table, self._peers.introduction.node
        holders = [
            node
            for node, held in sorted(routes.table_parts.items() if routes else ())
            if held >> part & 1 and node != me and node not in spent and (node, part) not in lacking
        ]
        working = sorted(holders - self._peers.health.excluded_ranks().keys())
        if not holders:
            raise RowsMissing(f"no reachable device has part {part} of the embedding table")
        return (working or holders)[part % len(working or holders)]

    def _ask(self, wanted: dict[NodeId, RowIds]) -> dict[NodeId, tuple[Encoded, Found]]:
        """Ask all at once, and return the replies of those that did not fail."""
        asked, replies = {}, {}
        with contextlib.ExitStack() as borrowed:
            for node, ids in wanted.items():
                with self._noting_failure(node):
                    peer = borrowed.enter_context(self._peers.borrowed(node))
                    size = len(ids) * (1 + self._table.row_bytes)
                    peer.ask(frames.Lookup(ids.astype(ID).tobytes()), size)
                    self._peers.flush([peer])
                    asked[node] = peer
            for node, peer in asked.items():
                with self._noting_failure(node):
                    (reply,) = self._peers.replies([peer])
                    replies[node] = self._unpacked(reply.ngrams, len(wanted[node]))
        return replies

    def _unpacked(self, data: bytes, count: int) -> tuple[Encoded, Found]:
        values, size = np.frombuffer(data, np.uint8), self._table.row_bytes
        found, rows = values[:count] != 0, np.empty((count, size), np.uint8)
        if len(values) != count + size * found.sum():
            raise FrameError("a reply with other rows")
        rows[found] = values[count:].reshape(-1, size)
        return rows, found

    @contextlib.contextmanager
    def _noting_failure(self, node: NodeId) -> Iterator[None]:
        try:
            yield
        except PeerRefused:
            pass
        except PeerError as error:
            self._peers.health.failed(node, str(error))
