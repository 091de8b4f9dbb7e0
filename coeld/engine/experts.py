"""The lots this device holds in memory: experts, and what they carry (coeld.shares).

What is held is a value with tables of addresses; when a lot comes or goes, there is another. A pass
keeps the one that it began with, and with it the weights. Threads: the loader changes the set, the
decoder and the peers' connections run it.
"""

import threading
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

import numpy as np

from coeld.compression.weights import requantize
from coeld.engine.graphs import Table, open_model, part_row, some_experts
from coeld.engine.native.structs import PART_FIELDS
from coeld.engine.shards import carried_by
from coeld.engine.weights import Cut, Memory, Weights, never
from coeld.errors import BadChecksum
from coeld.ids import Lot
from coeld.shares import lot_bits
from coeld.store.manifest import Manifest
from coeld.store.shape import BlobRef, Shape, expert_matrices, narrow_ref, tensor_bytes
from coeld.store.store import Store

PROBED: Final = 5
"""Rows with which an expert is compared: few go other ways through the kernels than many."""


class LotsDamaged(BadChecksum):
    """Blobs of these lots are missing or damaged. The others that were asked for are loaded."""

    def __init__(self, message: str, lots: frozenset[Lot]) -> None:
        super().__init__(message)
        self.lots = lots


class Held:
    """What is in memory at one time. Never changed: there is another instead."""

    def __init__(
        self, weights: Mapping[Lot, Sequence[Weights]], lots: int, experts: Table, shards: Table
    ) -> None:
        """A layer has so many `lots`."""
        self.weights = weights
        """Of each lot its expert, then what it carries."""
        self.experts, self.shards = experts, shards
        """(layers, count, PART_FIELDS); rows of what is not here are of no use. The slices of a
        shared expert follow the other experts."""
        self.bits = lot_bits(weights, lots)
        counts = Counter(lot.layer for lot in weights)
        self.whole = frozenset(layer for layer in counts if counts[layer] == lots)
        """Layers."""


class ExpertSet:
    """Lots in memory."""

    def __init__(
        self, manifest: Manifest, store: Store, gently: Callable[[], bool] = never
    ) -> None:
        shape = manifest.shape
        self._manifest, self._store, self._gently = manifest, store, gently
        self._carried = carried_by(manifest)
        lots = (Lot(*at) for at in np.ndindex(shape.layers, shape.experts))
        self._memory = Memory(store, (part for lot in lots for part in self._parts(lot)))
        counts = shape.experts + manifest.shared_slices, manifest.shards
        tables = (np.zeros((shape.layers, count, PART_FIELDS), np.int64) for count in counts)
        self.held = Held({}, shape.experts, *tables)
        self._narrow: frozenset[Lot] = frozenset()
        """What is here in fewer bits than it is stored in."""
        self._change = threading.Lock()
        """Held while the set changes; running takes no lock."""

    @property
    def lots(self) -> frozenset[Lot]:
        return frozenset(self.held.weights)

    @property
    def bytes(self) -> int:
        return sum(tensor_bytes(part.ref) for parts in self.held.weights.values() for part in parts)

    def load(self, lots: Iterable[Lot], narrow: bool = False) -> None:
        """Read these lots from the store, to hold them as they are stored, or `narrow`.

        One that is here in the other form changes it, and answers meanwhile. Raises LotsDamaged
        once all that are sound are here, if others are not; OSError.
        """
        with self._change:
            there = self._narrow if narrow else self.lots - self._narrow
            wanted = sorted(frozenset(lots) - there)
            found = self._read(wanted, narrow)
            self._put(found)
            self._narrow = self._narrow.union(found) if narrow else self._narrow.difference(found)
        if bad := [lot for lot in wanted if lot not in found]:
            parts = (part for lot in bad for part in self._parts(lot))
            refs = [part.source if isinstance(part, Cut) else part for part in parts]
            damaged = {ref.sha256: ref for ref in refs if not self._store.read(ref)}
            raise LotsDamaged(self._store.complaint([*damaged.values()] or refs), frozenset(bad))

    def drop(self, lots: Iterable[Lot]) -> None:
        """Let go of these lots; a pass that has begun finishes."""
        with self._change:
            gone, held = frozenset(lots), self.held
            self._narrow -= gone
            left = {lot: parts for lot, parts in held.weights.items() if lot not in gone}
            self.held = Held(left, self._manifest.shape.experts, held.experts, held.shards)

    def deviation(self) -> float | None:
        """How far an expert here is from what ONNX Runtime's own operators make of its file, which
        is a model by itself: the largest error of a row, as a part of the row. None: there is none
        here as it is stored."""
        lot, shape = min(self.lots - self._narrow, default=None), self._manifest.shape
        if lot is None:
            return None
        expert = self.held.weights[lot][0]
        rows = np.random.default_rng(0).standard_normal((PROBED, shape.hidden))
        x, gate = rows.astype(np.float32), np.ones((PROBED, 1), np.float32)
        blob = open_model(str(self._store.blob_path(expert.ref)))
        exact, run = blob.run(None, {"x": x, "gate": gate})[0], some_experts(shape, [expert])
        alone = np.concatenate([run(row[None], gate[:1]) for row in x])
        errors = np.square(np.stack([run(x, gate), alone]) - exact).mean(axis=2)
        return float(np.sqrt(errors / np.maximum(np.square(exact).mean(axis=1), 1e-30)).max())

    def _parts(self, lot: Lot) -> list[BlobRef | Cut]:
        return [self._expert(lot), *(each.cut for each in self._carried.get(lot, ()))]

    def _expert(self, lot: Lot) -> BlobRef:
        return self._manifest.experts[lot.layer][lot.expert]

    def _read(self, lots: Sequence[Lot], narrow: bool) -> dict[Lot, list[Weights]]:
        """Those that are sound. Experts become narrow one by one, so that few are here twice."""
        wanted = {lot: self._parts(lot)[1 if narrow else 0 :] for lot in lots}
        read = iter(self._memory.load([p for some in wanted.values() for p in some], self._gently))
        found = {lot: [next(read) for _ in parts] for lot, parts in wanted.items()}
        for lot in lots if narrow else ():
            expert = _narrow_weights(self._manifest.shape, self._memory, self._expert(lot))
            found[lot].insert(0, expert)
        return {lot: [*filter(None, parts)] for lot, parts in found.items() if all(parts)}

    def _put(self, new: Mapping[Lot, Sequence[Weights]]) -> None:
        shape, held = self._manifest.shape, self.held
        experts, shards = held.experts.copy(), held.shards.copy()
        for lot, (expert, *carried) in new.items():
            experts[lot] = part_row(expert, expert_matrices(shape))
            for each, weights in zip(self._carried.get(lot, ()), carried, strict=True):
                table = shards if each.attends else experts
                table[lot.layer, each.place] = part_row(weights, each.matrices)
        self.held = Held({**held.weights, **new}, shape.experts, experts, shards)


def _narrow_weights(shape: Shape, memory: Memory, ref: BlobRef) -> Weights | None:
    """An expert in 4 bits that is stored in 8; as it is if it has no narrow form. None if its blob
    is missing or damaged."""
    stored = memory.load([ref])[0]
    narrow = narrow_ref(shape, ref)
    if stored is None or narrow is ref:
        return stored
    made = {name: value.copy() for name, value in stored.tensors.items() if name[-2:] == ".b"}
    for name in ("fc1", "fc2"):
        w, s = requantize(stored.tensors[f"{name}.w"][0], stored.tensors[f"{name}.s"][0])
        made |= {f"{name}.w": w[None], f"{name}.s": s[None]}
    return Weights(narrow, made)
