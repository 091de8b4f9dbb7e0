"""Keeps the lots this device holds: experts, and what they carry (coeld.sizing.shares). An
offloaded lot has only the latter in memory (coeld.engine.model.offload).

What is held is a value with tables of addresses; when a lot comes or goes, there is another. A pass
keeps the one that it began with, and with it the weights. Threads: the loader changes the set, the
decoder and the peers' connections run it.
"""

import threading
import weakref
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence, Set
from functools import cached_property, partial
from typing import Final, NamedTuple

import numpy as np

from coeld.engine.model.graphs import Table, expert_rows, part_row
from coeld.engine.model.native.structs import PART_FIELDS
from coeld.engine.model.requantize import requantize
from coeld.engine.model.shards import Carried, carried_by
from coeld.engine.model.verification import Probe, expert_probes, trunk_probes
from coeld.engine.model.weights import Cut, WeightMemory, Weights, never, side_by_side
from coeld.errors import BadChecksum
from coeld.host.heap import ThreadBuffer, mapping_large_buffers
from coeld.ids import Lot
from coeld.sizing.lot_sets import LotSet, lot_set
from coeld.store.manifest import Manifest
from coeld.store.shape import BlobRef, Matrices, Shape, expert_matrices, tensor_bytes
from coeld.store.store import Store

STEP_LOTS: Final = 32
"""While the back end changes, this many lots at a time are in memory twice."""


class LotsDamaged(BadChecksum):
    """Blobs of these lots are missing or damaged. The others that were asked for are loaded."""

    def __init__(self, message: str, lots: frozenset[Lot]) -> None:
        super().__init__(message)
        self.lots = lots


class ExpertSource(NamedTuple):
    """Gives a back end an expert, or a slice of the shared one. Reading raises LotsDamaged."""

    ref: BlobRef
    matrices: Matrices
    width: int
    """Each stripe has this many neurons."""
    rows: Callable[[Weights], list[list[int]]]
    """Makes the table row of each stripe."""
    weights: Callable[[], Weights]
    model: Callable[[], memoryview] | None = None
    """Reads its blob, if it has one of its own. That is valid until the thread reads another."""


class Held:
    """Describes what is in memory at one time. It never changes, but is replaced."""

    def __init__(
        self,
        weights: Mapping[Lot, Sequence[Weights]],
        lots: int,
        experts: Table,
        shards: Table,
        offloaded: Mapping[Lot, int],
        cold: frozenset[Lot] = frozenset(),
        requantized: LotSet = 0,
    ) -> None:
        """A layer has so many `lots`."""
        self.weights = weights
        """Maps each lot to its expert, unless that is offloaded, and then to what it carries."""
        self.offloaded = offloaded
        """Maps offloaded lots to the bytes of their experts. Their rows of `experts` are zeros."""
        self.cold = cold
        """The experts of these standby lots stay on disk. They do not make the device offload
        others."""
        self.requantized = requantized
        """These lots were loaded to be held in fewer bits than stored."""
        self.shape = len(experts), lots
        self.experts, self.shards = experts, shards
        """The tables have the shape (layers, count, PART_FIELDS); rows of what is not here are of
        no use. A lot has a row for each of its stripes. The slices of a shared expert follow the
        other experts."""
        self.bits, self.cold_bits = lot_set(weights, lots), lot_set(cold, lots)
        self.on_disk = lot_set(offloaded, lots) | self.cold_bits
        counts = Counter(lot.layer for lot in weights)
        self.whole = frozenset(layer for layer in counts if counts[layer] == lots)
        """All lots of these layers are here."""

    @cached_property
    def resident(self) -> dict[Lot, Weights]:
        on_disk = self.cold.union(self.offloaded)
        return {lot: parts[0] for lot, parts in self.weights.items() if lot not in on_disk}

    @cached_property
    def resident_bytes(self) -> int:
        return sum(tensor_bytes(expert.ref) for expert in {*self.resident.values()})

    @cached_property
    def expert_bytes(self) -> int:
        """Return the size of all experts, resident or offloaded."""
        return self.resident_bytes + sum(self.offloaded.values())


class ExpertSet:
    """Loads and drops lots."""

    def __init__(
        self, manifest: Manifest, store: Store, gently: Callable[[], bool] = never
    ) -> None:
        shape = manifest.shape
        self._manifest, self._store, self._gently = manifest, store, gently
        self._carried = carried_by(manifest)
        lots = (Lot(*at) for at in np.ndindex(shape.layers, shape.experts))
        parts = (part for lot in lots for part in self._parts(lot))
        self._memory = WeightMemory(store, parts, shape.stripes)
        counts = shape.parts + manifest.shared_slices, manifest.shards
        experts, shards = (np.zeros((shape.layers, n, PART_FIELDS), np.int64) for n in counts)
        self.held = Held({}, shape.experts, experts, shards, {})
        self.resident_bytes = 0
        """Counts the bytes of experts, including those that only a running pass still holds."""
        self._counted, self._counting = weakref.WeakSet[Weights](), threading.RLock()
        self._requantized: frozenset[Lot] = frozenset()
        """These lots are here in fewer bits than they are stored in."""
        self._cold: frozenset[Lot] = frozenset()
        self._empty = {Lot(*at) for at in np.ndindex(shape.dense_layers, shape.experts)}
        """These lots of dense layers are always resident."""
        self._open: Callable[[ExpertSource], Weights] | None = None
        self._blobs = ThreadBuffer()
        self._change = threading.Lock()
        """This lock is held while the set changes; running takes no lock."""

    @property
    def lots(self) -> frozenset[Lot]:
        return frozenset(self.held.weights)

    @property
    def bytes(self) -> int:
        """Count a shard once, even if two of its layer's lots carry it."""
        held = {(lot.layer, part) for lot, parts in self.held.weights.items() for part in parts}
        return sum(tensor_bytes(part.ref) for _layer, part in held)

    @property
    def evictable(self) -> list[Lot]:
        """Return resident lots that can be read from disk as they are."""
        return sorted(self.held.resident.keys() - self._requantized - self._empty)

    def stored_bytes(self, lots: Iterable[Lot]) -> int:
        """Return the stored size of these lots' experts."""
        return sum(self._manifest.layers[layer].expert_bytes[expert] for layer, expert in lots)

    def bytes_to_load(self, lots: Iterable[Lot], offloaded: bool = False) -> int:
        """Return the stored size of those parts of these lots that are not in memory yet."""
        held = self.held
        parts: list[BlobRef | Cut] = []
        for lot in set(lots) - held.resident.keys():
            expert, *carried = self._parts(lot)
            if not offloaded:
                parts.append(expert)
            if lot not in held.weights:
                parts += carried
        return sum(tensor_bytes(part.ref if isinstance(part, Cut) else part) for part in parts)

    def load(
        self, lots: Iterable[Lot], requantized: bool = False, offloaded: Collection[Lot] = ()
    ) -> None:
        """Read these lots from the store, to hold them as they are stored, or `requantized`. The
        experts of the `offloaded` ones only have to be in the store.

        Lots that are here already stay as they are. Raises LotsDamaged once all that are sound are
        here, if others are not; OSError.
        """
        with self._change:
            wanted, offloaded = sorted({*lots} - self.lots), {*offloaded} - self._empty
            found = self._read(wanted, requantized, offloaded)
            self._requantized = self._requantized.union(found if requantized else ())
            self._put(found, offloaded)
        self._require(wanted, found)

    def set_cold(self, lots: Iterable[Lot], cold: bool) -> None:
        """Set whether these lots count as cold instead of offloaded, from now on."""
        with self._change:
            self._cold = self._cold.union(lots) if cold else self._cold.difference(lots)
            self._put({}, ())

    def offload(self, lots: Iterable[Lot]) -> None:
        """Free the experts of these lots, and go on serving them."""
        with self._change:
            some = {*lots}.intersection(self.evictable)
            self._put({lot: self.held.weights[lot][1:] for lot in some}, some)

    def make_resident(self, lots: Iterable[Lot]) -> None:
        """Read the experts of these offloaded lots into memory. Raises as `load` does."""
        with self._change:
            wanted = [lot for lot in lots if lot in self.held.offloaded]
            found = self._read(wanted, False, ())
            self._put(found, ())
        self._require(wanted, found)

    def drop(self, lots: Iterable[Lot]) -> None:
        """Let go of these lots; a pass that has begun finishes."""
        with self._change:
            gone, held = frozenset(lots), self.held
            self._requantized, self._cold = self._requantized - gone, self._cold - gone
            left = {lot: parts for lot, parts in held.weights.items() if lot not in gone}
            self._hold(left, held.experts, held.shards, held.cold.union(held.offloaded) - gone)

    @property
    def native(self) -> bool:
        return self._open is None

    def use_backend(self, open_expert: Callable[[ExpertSource], Weights]) -> None:
        """Hold resident experts as `open_expert` returns them, also those that are here already.
        Requantized ones are left as they are. Raises as `load` does."""
        with self._change:
            self._open = open_expert
            lots = sorted(self.held.resident.keys() - self._requantized)
            for some in (lots[at : at + STEP_LOTS] for at in range(0, len(lots), STEP_LOTS)):
                found = self._read(some, False, ())
                self._put(found, ())
                self._require(some, found)

    def probes(self) -> dict[str, Probe]:
        """Return a probe for each format in the trunk and in the experts that are served."""
        found = dict(trunk_probes(self._manifest, self._store))
        kinds = {
            (id(self._expert(lot).tensors), lot in self._requantized): lot for lot in self.lots
        }
        for (_tensors, requantized), lot in kinds.items():
            expert = self._expert(lot), partial(self._stored, lot), requantized
            found = dict(expert_probes(self._shape(lot), self._store, *expert)) | found
        return found

    def _stored(self, lot: Lot) -> Weights:
        """Return an expert as it is stored. Raises LotsDamaged."""
        ref = self._expert(lot)
        (weights,) = self._memory.load([ref])
        if weights is None:
            raise LotsDamaged(self._store.damage_message([ref]), frozenset([lot]))
        return weights

    def _model(self, lot: Lot) -> memoryview:
        """Return an expert's blob. Raises LotsDamaged."""
        ref = self._expert(lot)
        model = self._blobs.take(ref.bytes)
        if not self._store.read(ref, [model]):
            self._store.remove_damaged([ref])
            raise LotsDamaged(self._store.damage_message([ref]), frozenset([lot]))
        return model

    def _require(self, wanted: Sequence[Lot], found: Collection[Lot]) -> None:
        if bad := [lot for lot in wanted if lot not in found]:
            parts = (part for lot in bad for part in self._parts(lot))
            refs = [part.source if isinstance(part, Cut) else part for part in parts]
            damaged = {ref.sha256: ref for ref in refs if not self._store.read(ref)}
            raise LotsDamaged(
                self._store.damage_message([*damaged.values()] or refs), frozenset(bad)
            )

    def _parts(self, lot: Lot) -> list[BlobRef | Cut]:
        return [self._expert(lot), *(each.cut for each in self._carried.get(lot, ()))]

    def _shape(self, lot: Lot) -> Shape:
        return self._manifest.shape.of_layer(lot.layer)

    def _expert(self, lot: Lot) -> BlobRef:
        return self._manifest.experts[lot.layer][lot.expert]

    def _read(
        self, lots: Sequence[Lot], requantized: bool, offloaded: Collection[Lot]
    ) -> dict[Lot, list[Weights]]:
        """Read lots, and return those that are sound. Experts are requantized one by one, so that
        few are here twice."""
        lots = [lot for lot in lots if lot not in offloaded or self._store.has(self._expert(lot))]
        # The expert is a lot's first part. It is skipped if it stays on disk or is converted below.
        later = requantized or self._open is not None
        wanted = {lot: self._parts(lot)[1 if later or lot in offloaded else 0 :] for lot in lots}
        read = self._memory.load([p for some in wanted.values() for p in some], self._gently)[::-1]
        found = {lot: [read.pop() for _ in parts] for lot, parts in wanted.items()}
        for lot in lots if requantized else ():
            (stored,) = self._memory.load([self._expert(lot)])
            found[lot].insert(0, stored and requantize(self._shape(lot), stored))
        if later and not requantized:
            resident = [lot for lot in lots if lot not in offloaded]
            opened = side_by_side(lambda lot: self._opened(lot, found[lot]), resident, self._gently)
            with mapping_large_buffers():
                found.update(zip(resident, opened, strict=True))
        return {lot: [*filter(None, parts)] for lot, parts in found.items() if all(parts)}

    def _opened(self, lot: Lot, carried: Sequence[Weights | None]) -> list[Weights | None]:
        """Return a lot's parts, with its experts in the back end. None is a damaged part."""
        assert self._open is not None
        shape, ref = self._shape(lot), self._expert(lot)
        source = ExpertSource(
            ref,
            expert_matrices(shape, ref.tiled),
            shape.expert_width // shape.stripes,
            lambda weights: expert_rows(shape, weights, lot.expert),
            partial(self._stored, lot),
            partial(self._model, lot),
        )
        try:
            parts: list[Weights | None] = [source.weights() if ref.empty else self._open(source)]
        except LotsDamaged:
            return [None]
        for each, weights in zip(self._carried.get(lot, ()), carried, strict=True):
            parts.append(
                weights if each.attends or not weights else self._open(_shared(each, weights))
            )
        return parts

    def _put(self, new: Mapping[Lot, Sequence[Weights]], offloaded: Collection[Lot]) -> None:
        shape, held = self._manifest.shape, self.held
        experts, shards = held.experts.copy(), held.shards.copy()
        on_disk = {*held.offloaded, *held.cold}
        for lot, carried in new.items():
            rows = experts[lot.layer, lot.expert * shape.stripes : (lot.expert + 1) * shape.stripes]
            if lot in offloaded:
                rows[:] = 0
                on_disk.add(lot)
            else:
                expert, *carried = carried
                rows[:] = expert_rows(self._shape(lot), self._counted_in(expert), lot.expert)
                on_disk.discard(lot)
            for each, weights in zip(self._carried.get(lot, ()), carried, strict=True):
                table = shards if each.attends else experts
                table[each.layer, each.place] = part_row(weights, each.matrices)
        self._hold({**held.weights, **new}, experts, shards, on_disk)

    def _hold(
        self,
        weights: Mapping[Lot, Sequence[Weights]],
        experts: Table,
        shards: Table,
        on_disk: Set[Lot],
    ) -> None:
        count, layers = self._manifest.shape.experts, self._manifest.layers
        offloaded = {
            lot: layers[lot.layer].expert_bytes[lot.expert] for lot in on_disk - self._cold
        }
        cold, requantized = self._cold & on_disk, lot_set(self._requantized, count)
        self.held = Held(weights, count, experts, shards, offloaded, frozenset(cold), requantized)

    def _counted_in(self, expert: Weights) -> Weights:
        if expert not in self._counted:
            self._counted.add(expert)
            size = tensor_bytes(expert.ref)
            self._count(size)
            weakref.finalize(expert, _uncount, weakref.ref(self), size).atexit = False
        return expert

    def _count(self, size: int) -> None:
        with self._counting:
            self.resident_bytes += size


def _shared(carried: Carried, weights: Weights) -> ExpertSource:
    matrices = carried.matrices
    _name, _hidden, width = matrices[-1]
    return ExpertSource(
        weights.ref, matrices, width, lambda w: [part_row(w, matrices)], lambda: weights
    )


def _uncount(owner: "weakref.ref[ExpertSet]", size: int) -> None:
    if (experts := owner()) is not None:
        experts._count(-size)
