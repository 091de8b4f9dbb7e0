"""How much of a model this device may claim and hold, and what the swarm lacks. Pure."""

from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property

from msgspec.structs import replace

from coeld.common.facts import ModelDemand
from coeld.common.ids import Lot, NodeId
from coeld.common.records import Claim, Record
from coeld.swarm.deployment.cost import CostModel, Device
from coeld.swarm.deployment.fleet import considered
from coeld.swarm.deployment.offloading import lots_max
from coeld.swarm.deployment.placing import cache_bytes, whole_layers
from coeld.swarm.deployment.widths import capacity, in_narrow, usable_bytes


class Room:
    """Memory for the lots of one model: what this device may claim and hold, by its budget, those
    of others, and the width of lots."""

    def __init__(
        self,
        stored: ModelDemand,
        me: Record,
        records: Sequence[Record],
        narrow: bool,
        quotas: Iterable[Device] = (),
    ) -> None:
        """`records`: of all devices with the model, this one too; `narrow`: the lots fit only if
        some are held in fewer bits (coeld.swarm.deployment.widths). `quotas`: count in place of the
        budgets (coeld.swarm.deployment.offloading)."""
        on_disk = lots_max(stored, me.memory_budget_bytes - stored.trunk_bytes, me.offload_bytes)
        if rooms := {d.node: d.memory_bytes for d in quotas if d.disk_mb_per_s}:
            me, *records = (_with_room(stored, record, rooms) for record in (me, *records))
        self.stored, self.me, self.records, self.narrow = stored, me, records, narrow
        self.demand = in_narrow(stored) if narrow else stored
        """With lots as small as they may have to be."""
        self.lots = capacity(me.memory_budget_bytes, self.demand)
        """How many fit here."""
        self.beside_trunk_bytes = max(0, me.memory_budget_bytes - stored.trunk_bytes)
        usable = usable_bytes(me.memory_budget_bytes, stored)
        self.capacity_bytes = self.beside_trunk_bytes if narrow else usable
        """For lots; in whole ones while all have one size."""
        servable = 0 if narrow else on_disk * stored.lot_bytes
        self.keep_bytes = max(self.capacity_bytes, servable)
        """Of lots that may stay until others serve them: the engine offloads what does not fit."""
        self.wide_bytes = max(self.beside_trunk_bytes, servable)
        """Of lots that may be won before some have to be requantized."""

    def claimable(self, most: int, whole: bool) -> int:
        """How many lots to claim, `most` at most.

        With `whole`, parts of layers only where nothing else covers the model: a layer that is
        together needs no exchange. Where the model does not fit at all nobody can answer, and a
        part loaded then would stay when others come.
        """
        mine, experts = min(most, self.lots), self.demand.experts
        in_whole = sum(room // experts * experts for room in self._rooms)
        only_parts = in_whole < self.demand.layers * experts <= sum(self._rooms)
        return mine if only_parts or not whole else mine // experts * experts

    def most(self, model: CostModel, owners: Mapping[Lot, NodeId]) -> int:
        """How many lots to claim at most, if `owners` are as proposed: the KV caches of layers that
        this device would then serve as spans need room too, before replicas do."""
        if self.narrow or not model.spans:
            return self.lots
        mine = [lot for lot, node in owners.items() if node == self.me.origin]
        layers = whole_layers(self.stored, mine)
        caches = cache_bytes(self.stored, len(layers), len(model.askers))
        owned = -(-self.stored.bytes_of(mine) // max(1, self.stored.lot_bytes))
        return max(capacity(self.me.memory_budget_bytes - caches, self.stored), owned)

    @property
    def others_suffice(self) -> bool:
        """Have the other devices room for the model as it is stored? Not those that are sparing."""
        others = (r for r in self.records if r.origin != self.me.origin and not r.sparing)
        room = sum(capacity(record.memory_budget_bytes, self.stored) for record in others)
        return room >= self.stored.layers * self.stored.experts

    def fill_bytes(self, most: int, whole: bool) -> int:
        """What loading may fill up to."""
        if self.narrow:
            return self.capacity_bytes
        spare = self.stored.slack_bytes
        return min(self.capacity_bytes, self._claimable_bytes(most, whole) + spare)

    def take(self, claims: Iterable[Claim], most: int, whole: bool) -> tuple[Claim, ...]:
        """The first of these claims that fit, by lot. Layers of unequal size cannot be counted in
        advance, so with `whole` the one that does not fit is given up."""
        left, taken = self._claimable_bytes(most, whole), list[Claim]()
        for claim in claims:
            if (left := left - self.demand.size(claim.lot)) < 0:
                if whole and self.demand.expert_sizes:
                    taken = [each for each in taken if each.lot.layer != claim.lot.layer]
                break
            taken.append(claim)
        return tuple(sorted(taken))

    def _claimable_bytes(self, most: int, whole: bool) -> int:
        if self.demand.expert_sizes:
            counted = min(most, self.lots) * self.demand.lot_bytes
            return min(self.capacity_bytes, counted + self.demand.slack_bytes)
        return self.claimable(most, whole) * self.demand.lot_bytes

    def missing_bytes(self, unclaimed: int) -> int:
        """What the swarm lacks, once every device claims what it can and `unclaimed` lots are left:
        room for a part of a layer is room, though it is not claimed, and so is room for what cannot
        be loaded. In fewer bits they fit."""
        lacking = self.stored.layers * self.stored.experts - sum(self._rooms)
        return 0 if self.narrow else max(0, min(unclaimed, lacking)) * self.stored.lot_bytes

    @cached_property
    def _rooms(self) -> list[int]:
        """How many lots fit at each device that is considered."""
        counted = considered(self.stored, self.records)
        return [capacity(record.memory_budget_bytes, self.demand) for record in counted]


def _with_room(demand: ModelDemand, record: Record, rooms: Mapping[NodeId, int]) -> Record:
    if record.origin not in rooms:
        return record
    return replace(record, memory_budget_bytes=demand.trunk_bytes + rooms[record.origin])
