"""Divides a model into *sections*, whose layers count as equal: its tail, and the rest. Pure."""

from typing import NamedTuple

from coeld.sizing.facts import SCORE_PERCENT, ModelDemand
from coeld.sizing.lot_sets import layer_set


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


def _expert_bytes(demand: ModelDemand, layers: range) -> int:
    lots = layer_set(layers, demand.experts)
    return demand.bytes_of(lots) // lots.bit_count() - demand.carried_bytes
