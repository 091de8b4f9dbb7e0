"""Quality of the market's outcome against the best of all regular placements, found by trying them.

Random instances: 2 to 4 devices of unlike speed and memory, wired and wireless links, one asker or
all, dense and routed layers, memory from just enough to three times as much. The outcome is that
of the real auction: every device bids and hears as a node does; records travel through the real
codec, late, repeated and in random order. Regular are blocks of whole layers of any lengths, and
ranges of any lengths that are the same in all layers. The market may be better than these, for its
ranges can differ from layer to layer; that counts as 100 %.
"""

import argparse
import json
import sys
from collections.abc import Iterator
from dataclasses import replace
from itertools import combinations_with_replacement
from pathlib import Path
from random import Random
from statistics import mean
from typing import Any

from coeld.common.facts import ModelDemand
from coeld.common.ids import Lot, ModelHash, NodeId
from coeld.common.records import Delta, Record, decode, encode
from coeld.swarm.deployment.auction import bids, bundle, leaders, owners
from coeld.swarm.deployment.cost import Device, Link
from coeld.swarm.deployment.parts import Placed
from coeld.swarm.deployment.placing import Facts, fresh, placement_ns

ROUNDS_MAX = 200


def instance(seed: int) -> Facts:
    """A random swarm and model small enough to try all regular placements."""
    rng = Random(f"market/{seed}")
    count, lots, layers = rng.randint(2, 4), rng.choice([4, 8, 12]), rng.randint(6, 16)
    used = rng.choice([k for k in (1, 2, 4, 8) if k < lots] + [lots])
    expert_bytes = rng.choice([300_000, 1_000_000, 2_600_000, 5_000_000])
    demand = ModelDemand(
        ModelHash("5e" * 32), "random", layers, lots, expert_bytes, 0,
        top_k=used, hidden=rng.choice([576, 1024, 2048]), head_bytes=10 * expert_bytes,
        attention_bytes=rng.choice([1, 4]) * expert_bytes, shards=rng.choice([1, 4, 8]),
    ).carrying()  # fmt: skip
    weights = [rng.uniform(0.3, 1) for _ in range(count)]
    plenty = rng.choice([1.0, 1.05, 1.2, 1.5, 3.0])
    rooms = [(int(layers * plenty * w / sum(weights)) + 1) * lots for w in weights]
    alone, asker = rng.random() < 0.6, rng.randrange(count)
    devices = tuple(
        Device(
            NodeId(f"{i:016x}"),
            room * demand.lot_bytes,
            rng.choice([2000, 4000, 6000, 10000, 20000]),
            weight=int(not alone or i == asker),
        )
        for i, room in enumerate(rooms)
    )
    wireless = [rng.random() < 0.3 for _ in range(count)]
    wire, air = Link(rng.choice([200, 300, 500]), 110), Link(rng.choice([2000, 4000, 8000]), 30)
    links = tuple(
        tuple(air if wireless[a] or wireless[b] else wire for b in range(count))
        for a in range(count)
    )
    return Facts(demand, devices, links, split=True, copies=2)


# ---- the auction ---------------------------------------------------------------------------------


class Bidder:
    """One device: a proposal of its own, and the records it has heard."""

    def __init__(self, facts: Facts, index: int) -> None:
        self.node = facts.devices[index].node
        self.room, best = facts.model().rooms[index], fresh(facts)
        self.bids = bids(facts.model(), self.node, best.owners if best else {})
        self.heard: dict[NodeId, Record] = {}
        self.record = Record(self.node, 1, 1, model=facts.demand.model)

    def rebid(self) -> bytes | None:
        """What to tell the others, if the claims changed."""
        rivals = leaders(self.heard.values())
        claims = tuple(sorted([*bundle(self.node, self.bids, rivals, 1, ())][: self.room]))
        if claims == self.record.claims:
            return None
        seq, model = self.record.seq + 1, self.record.model
        self.record = Record(self.node, 1, seq, model=model, claims=claims)
        return encode(Delta("market", self.node, 1, (self.record,)))

    def hear(self, data: bytes) -> None:
        message = decode(data)
        assert isinstance(message, Delta)
        for record in message.records:
            if self.heard.get(record.origin, record).seq <= record.seq:
                self.heard[record.origin] = record


def auction(facts: Facts, seed: int) -> tuple[dict[Lot, int], int]:
    """Where the auction puts every lot, as the index of a device, and in how many rounds.

    In each round everybody bids, and news arrive at random.
    """
    rng, bidders = Random(seed), [Bidder(facts, index) for index in range(len(facts.devices))]
    index = {bidder.node: i for i, bidder in enumerate(bidders)}
    waiting: list[tuple[Bidder, bytes]] = []
    for rounds in range(ROUNDS_MAX):
        calm = True
        for bidder in rng.sample(bidders, len(bidders)):
            if data := bidder.rebid():
                calm = False
                waiting += [(other, data) for other in bidders if other is not bidder]
        rng.shuffle(waiting)
        late = [item for item in waiting if rng.random() < 0.3]
        for other, data in waiting:
            other.hear(data)
        if calm and not waiting:
            found = owners(leaders(bidder.record for bidder in bidders))
            return {lot: index[node] for lot, node in found.items()}, rounds
        waiting = late  # and so some arrive twice
    raise AssertionError(f"{seed=}: the auction does not settle")


# ---- what it is measured against -----------------------------------------------------------------


def regular(facts: Facts) -> Iterator[Placed]:
    """All regular placements that fit."""
    layers, experts, rooms = facts.demand.layers, facts.demand.experts, facts.model().rooms

    def rows(length: int, lots_each: int) -> Iterator[tuple[int, ...]]:
        for row in combinations_with_replacement(range(len(rooms)), length):
            if all(row.count(device) * lots_each <= room for device, room in enumerate(rooms)):
                yield row

    yield from (tuple((device,) * experts for device in row) for row in rows(layers, experts))
    yield from ((row,) * layers for row in rows(experts, layers))


def measure(seed: int) -> dict[str, Any]:
    """One instance: shares of the best speed, 1 at most."""
    facts = instance(seed)
    won, rounds = auction(facts, seed)
    layers = map(facts.demand.lots_of, range(facts.demand.layers))
    ours = placement_ns(facts, tuple(tuple(won[lot] for lot in layer) for layer in layers))
    least = min(ours, *(placement_ns(facts, placed) for placed in regular(facts)))
    whole = fresh(replace(facts, measured=False))
    assert whole is not None
    return {
        "seed": seed,
        "devices": len(facts.devices),
        "lots": len(won),
        "price_ns": ours,
        "auction": least / ours,
        "blocks": least / whole.price_ns,
        "rounds": rounds,
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--instances", type=int, default=200)
    parser.add_argument("--seed", type=int, default=0, help="of the first instance")
    parser.add_argument("--json", type=Path, help="write every instance there")
    arguments = parser.parse_args()
    rows = []
    for seed in range(arguments.seed, arguments.seed + arguments.instances):
        rows.append(measure(seed))
        print(f"\r{len(rows)} of {arguments.instances}", end="", file=sys.stderr, flush=True)
    print(f"\n{len(rows)} instances; least price / price:")
    for name in ("auction", "blocks"):
        shares = [100 * row[name] for row in rows]
        print(f"{name:<8} mean {mean(shares):6.2f} %   worst {min(shares):6.2f} %")
    rounds = max(row["rounds"] for row in rows)
    print(f"rounds at most {rounds}")
    if arguments.json:
        arguments.json.write_text(json.dumps(rows, indent=1))
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
