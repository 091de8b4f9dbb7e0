"""What to bid for, given what everybody else bids: the consensus-based bundle algorithm. Pure.

CBBA (Choi, Brunet, How: "Consensus-Based Decentralized Auctions for Robust Task Allocation",
IEEE T-RO 2009) with two simplifications that this problem allows. Every device publishes only its
own claims, so there is no news of third parties to reconcile and a dead device's claims vanish
with it; and bids are independent, so both phases (bundle, release what was outbid) are one greedy
pass. Tasks are copies of lots, copy 0 the owner, higher ones replicas; every copy 0 comes before
any copy 1, so memory is spent on coverage first. All bids of all devices are in one total order
(copy, bid, node, lot), hence there is exactly one stable outcome, the one a central greedy would
find, whatever the order in which claims travel.

A bid says first whether the placement that its device believes in (coeld.swarm.deployment.placing)
gives it the lot or a replica, and how much that knows; then decides a rendezvous hash of device and
*layer*. So other replicas are whole layers, which stay where they are when devices join or leave.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final

from coeld.common.ids import Lot, NodeId
from coeld.common.records import Claim, Record
from coeld.swarm.deployment.cost import CostModel
from coeld.swarm.deployment.parts import with_replicas
from coeld.swarm.deployment.placing import is_whole, tie

Bid = tuple[int, int]
"""How well founded it is, and the hash. Larger wins."""
Task = tuple[Lot, int]
"""A lot and which copy of it."""
Offer = tuple[Bid, NodeId]
"""A bid and who bids: larger wins."""


def bids(
    model: CostModel, me: NodeId, owners: Mapping[Lot, NodeId], copies: int = 1
) -> dict[Lot, Bid]:
    """This device's bid for every lot; `owners` is the proposal, which may be partial, `model`
    what it was made of, `copies` how many there should be in all.

    Of proposals that contradict each other the one that knows more devices is right: who has just
    started believes itself alone. Who is far slower than those that suffice is not considered: it
    takes replicas that nobody else wants, so that the others keep theirs when it joins.
    """
    considered = int(any(d.node == me and d.memory_bytes for d in model.devices))
    proposed, copied = 3 + len(model.devices), replicas(model, owners, copies).get(me, ())

    def rank(lot: Lot) -> int:
        return proposed if owners.get(lot) == me else 2 if lot in copied else considered

    return {lot: (rank(lot), tie(me, lot.layer)) for lot in model.demand.lots()}


def replicas(model: CostModel, owners: Mapping[Lot, NodeId], copies: int) -> dict[NodeId, set[Lot]]:
    """The lots that each device should hold besides those it owns, for `copies` of each in all.
    None where a few layers are in parts: there is hardly room then, and bids alone decide."""
    demand = model.demand
    if copies < 2 or len(owners) < len(demand.lots()):
        return {}
    if is_whole(owners):
        whole = _whole_replicas(model, owners, copies).items()
        return {node: {lot for i in layers for lot in demand.lots_of(i)} for node, layers in whole}
    nodes = [device.node for device in model.devices]
    rows = map(demand.lots_of, range(demand.layers))
    placed = tuple(tuple(nodes.index(owners[lot]) for lot in row) for row in rows)
    held = with_replicas(model, placed, copies)
    return {
        node: {
            lot for lot in owners if held[lot.layer][lot.expert] >> d & 1 and owners[lot] != node
        }
        for d, node in enumerate(nodes)
    }


def _whole_replicas(
    model: CostModel, owners: Mapping[Lot, NodeId], copies: int
) -> dict[NodeId, set[int]]:
    """The layers that each device should hold besides those it owns, so that each has `copies` in
    all: by a hash of holder and owner, so that spans are copied whole. But where nobody with room
    left could take a layer, another goes elsewhere for it (augmenting paths: Kuhn, 1955), so that
    no layer lacks a copy that there is room for.
    """
    demand, nodes = model.demand, [device.node for device in model.devices]
    owned = [owners[Lot(layer, 0)] for layer in range(demand.layers)]
    fit = zip(nodes, model.rooms, strict=True)
    rooms = {node: lots // demand.experts - owned.count(node) for node, lots in fit}
    held: dict[NodeId, set[int]] = {node: set() for node in nodes}

    def give(layer: int, tried: set[NodeId]) -> bool:
        able = [n for n in nodes if n != owned[layer] and layer not in held[n] and n not in tried]
        able.sort(key=lambda n: (tie(n, owned[layer]), n), reverse=True)
        for node in able:
            if len(held[node]) < rooms[node]:
                held[node].add(layer)
                return True
        for node in able:
            tried.add(node)
            for other in sorted(held[node]):
                if give(other, tried):
                    held[node] ^= {layer, other}
                    return True
        return False

    for _ in range(1, copies):
        for layer in range(demand.layers):
            give(layer, set())
    return held


def leaders(records: Iterable[Record], rivals: Mapping[Task, Offer] = {}) -> dict[Task, Offer]:
    """The best claim on every task among these devices and `rivals`, the leaders of others."""
    best = dict(rivals)
    for record in records:
        origin = record.origin
        for lot, copy, bid in record.claims:
            task, offer = (lot, copy), (bid, origin)
            if offer > best.setdefault(task, offer):
                best[task] = offer
    return best


def bundle(
    me: NodeId,
    offered: Mapping[Lot, Bid],
    rivals: Mapping[Task, Offer],
    copies: int,
    barred: Collection[Lot],
) -> Iterator[Claim]:
    """Of the bids `offered` here the claims that no rival beats, the best first. A device makes as
    many as fit.

    `rivals` are the leaders among the others; lots in `barred` could not be loaded here lately.
    """
    ranked = [(offered[lot], lot) for lot in sorted(offered) if lot not in barred]
    ranked.sort(key=lambda item: item[0], reverse=True)  # of equals the first lot
    won: set[Lot] = set()
    for copy in range(copies):
        for mine, lot in ranked:
            if lot not in won:
                rival = rivals.get((lot, copy))
                if rival is None or (mine, me) > rival:
                    won.add(lot)
                    yield Claim(lot, copy, mine)


# ---- the outcome, as this device sees it ---------------------------------------------------------


def owners(leading: Mapping[Task, Offer]) -> dict[Lot, NodeId]:
    """The winner of copy 0 of every lot that somebody claims."""
    return {lot: offer[1] for (lot, copy), offer in leading.items() if copy == 0}


# ---- since when it rests -------------------------------------------------------------------------


QUIET_S: Final = 0.06
"""How long the auction must be quiet before lots that nobody serves are loaded: longer avoids
loading what is about to be lost to a better bid."""
SETTLE_S: Final = 1.0
"""The same for moves and replicas, which nobody waits for, and before anyone is told that memory is
missing."""
PATIENCE_S: Final = 10.0
"""Longest wait for rest before moves: a swarm that never comes to rest must still load."""
URGENT_PATIENCE_S: Final = 2.0
"""The same for lots that nobody serves: devices that start together have to hear each other and
think first."""


class Quiet:
    """How long no claim has changed. Only of an auction at rest, with the claims of all present
    devices known, is it true to say that memory is missing: before, the next bid may cover it."""

    def __init__(self) -> None:
        self.changed_at = self._unrest_since = float("-inf")

    def disturb(self, now: float) -> None:
        """A claim changed. Unrest begins anew if the auction had settled before."""
        if now - self.changed_at > SETTLE_S:
            self._unrest_since = now
        self.changed_at = now

    @property
    def rests(self) -> tuple[float, float]:
        """From when on it counts as quiet, and as settled."""
        return (
            min(self.changed_at + QUIET_S, self._unrest_since + URGENT_PATIENCE_S),
            min(self.changed_at + SETTLE_S, self._unrest_since + PATIENCE_S),
        )
