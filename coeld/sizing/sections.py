"""Divides a model into *sections*, whose layers count as equal: its tail, and the rest. Pure."""

from typing import Final, NamedTuple

from coeld.sizing.facts import SCORE_PERCENT, ModelDemand
from coeld.sizing.lot_sets import layer_set

LAYER_PERCENT: Final = 10
"""A layer's small operators take this part of `Device.cut_us`, which also runs on cold caches."""
PEER_PERCENT: Final = 3
"""In an all-reduce, sending to one peer takes this part of `Device.cut_us`."""
PIPELINE_PERCENT: Final = 117
"""A stage's prefill takes longer in a pipeline: its chunks are smaller, and their times vary with
the context."""
SUM_VALUE_COST: Final = 1200
"""In prefill, one value of an all-reduce costs as much as this many multiply-adds: packing,
encrypting, adding and the next norm."""


class Section(NamedTuple):
    """Holds the mean sizes of some layers, as `ModelDemand` names them."""

    layers: range
    attention_bytes: int
    attention_weights: int
    expert_bytes: int
    expert_weights: int

    def common_layers(self, others: range) -> int:
        return max(0, min(self.layers.stop, others.stop) - max(self.layers.start, others.start))


def sections(demand: ModelDemand) -> tuple[Section, ...]:
    """Return the layers that a prompt passes, and then the tail if there is one."""
    attention = demand.attention_bytes, demand.attention_weights or demand.attention_bytes
    weights = demand.expert_weights or demand.expert_bytes
    if (tail := demand.tail) is None:
        return (Section(range(demand.layers), *attention, demand.expert_bytes, weights),)
    front, rest = range(tail.start), range(tail.start, demand.layers)
    of_tail = tail.attention_bytes, tail.attention_weights
    size, count = (
        (mean * demand.layers - own * len(rest)) // len(front)
        for mean, own in zip(attention, of_tail, strict=True)
    )
    return (
        Section(front, size, count, _expert_bytes(demand, front), weights),
        Section(rest, *of_tail, _expert_bytes(demand, rest), weights * tail.widening),
    )


def prefill_work(demand: ModelDemand, first: int, stop: int) -> int:
    """Estimate the multiply-adds for these positions of a prompt. Later tokens cost more, because
    they attend to all earlier ones."""
    front = sections(demand)[0]
    weights = front.attention_weights + demand.gate_weights + demand.used * front.expert_weights
    _, scores = demand.attended((first + stop) // 2, front.layers)
    scores = scores * SCORE_PERCENT[demand.kv_bits] // 100
    return (stop - first) * (len(front.layers) * weights + scores)


def layer_work_ns(cut_us: int) -> int:
    """Return the fixed work of one layer, which does not depend on the size of its weights."""
    return cut_us * 1000 * LAYER_PERCENT // 100


def sending_ns(cut_us: int, ranks: int) -> int:
    """Return how long a rank takes to send its messages of one all-reduce."""
    return cut_us * 1000 * (ranks - 1) * PEER_PERCENT // 100


class RowWork(NamedTuple):
    """Holds what one row costs a device in some layers, as the cost model counts it."""

    fixed: float
    """Every rank does this work."""
    mixers: float
    """The ranks divide this work by their shards."""
    neuron: float
    """One neuron of a routed expert costs this much."""

    def total(self, rows: int, shards: float, neurons: int) -> float:
        """Add up the work of a rank that has the share `shards` of the mixers."""
        return rows * (self.fixed + shards * self.mixers) + neurons * self.neuron


def row_bytes(demand: ModelDemand, layers: range) -> RowWork:
    """Count the bytes of weights that a decoded token reads."""
    parts = sections(demand)
    mixers = sum(each.common_layers(layers) * each.attention_bytes for each in parts)
    neuron = 3 * demand.hidden * parts[0].expert_bytes / parts[0].expert_weights
    return RowWork(len(layers) * demand.trunk_bytes / demand.layers, mixers, neuron)


def row_multiply_adds(demand: ModelDemand, layers: range, ranks: int) -> RowWork:
    """Count the multiply-adds of a prompt's token. A rank does half of the work on each of a
    layer's two sums between the all-reduces, so that half is included."""
    front = sections(demand)[0]
    fixed = demand.trunk_bytes / demand.layers - demand.gate_bytes + demand.gate_weights / ranks
    fixed += demand.hidden * SUM_VALUE_COST if ranks > 1 else 0
    count = front.common_layers(layers)
    return RowWork(count * fixed, count * front.attention_weights, 3 * demand.hidden)


def _expert_bytes(demand: ModelDemand, layers: range) -> int:
    lots = layer_set(layers, demand.experts)
    return demand.bytes_of(lots) // lots.bit_count() - demand.carried_bytes
