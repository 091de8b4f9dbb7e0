"""Chooses the width of every expert from statistics and a budget.

Bytes are those of the weights as they lie in the blobs: levels, scales, biases, norms, routers,
embedding and head. The experts get what the rest leaves.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from math import prod
from typing import Final

from coeld.compression.budget import WidthOption, solve
from coeld.importing.families.drawing import Blueprint
from coeld.store.shape import (
    MatrixFormat,
    expert_matrices,
    head_form,
    matrix_bytes,
    output_matrices,
    trunk_matrices,
)
from coeld.store.statistics import Statistics

Table = tuple[tuple[int, ...], ...]
"""Holds the bits of each expert, per layer."""

POINTS: Final = 25
"""A curve has this many points."""


@dataclass(frozen=True, slots=True)
class WidthPlan:
    """Holds the widths of all experts, and the size and error that result."""

    table: Table
    bytes: int
    """Gives the size of all the model's weights."""
    error: float
    """Gives the expected divergence (KL) from the exact experts, in nats per token."""

    @property
    def mean_bits(self) -> float:
        widths = [bits for row in self.table for bits in row]
        return sum(widths) / len(widths)


class Allocation:
    """Computes plans for one model at any budget."""

    def __init__(
        self, blueprint: Blueprint, trunk_bits: int, statistics: Statistics, widths: Sequence[int]
    ) -> None:
        self._statistics, self._columns = statistics, blueprint.shape.experts
        self._dense = blueprint.shape.dense_layers
        self._rest = trunk_bytes(blueprint, trunk_bits)
        layers = range(blueprint.shape.layers)
        self.sizes = {bits: [expert_bytes(blueprint, bits, at) for at in layers] for bits in widths}
        """Gives the bytes of an expert by its width and layer."""

    def fit(self, budget_bytes: int) -> WidthPlan:
        """Returns the plan with the least expected error within a budget. Raises BudgetTooSmall."""
        errors = self._statistics.errors
        rest = [WidthOption(0, self._rest, 0.0)]
        experts = [
            [
                WidthOption(bits, sizes[layer], errors[bits][layer][e])
                for bits, sizes in self.sizes.items()
            ]
            if layer >= self._dense
            else [WidthOption(min(self.sizes), 0, 0.0)]
            for layer in range(len(self._statistics.popularity))
            for e in range(self._columns)
        ]
        chosen = solve([rest, *experts], budget_bytes)
        rows = range(1, len(chosen), self._columns)
        table = tuple(tuple(c.bits for c in chosen[at : at + self._columns]) for at in rows)
        return WidthPlan(table, sum(c.bytes for c in chosen), sum(c.error for c in chosen))

    def uniform(self, bits: int) -> WidthPlan:
        """Returns the plan in which all experts have the same width."""
        layers = len(self._statistics.popularity)
        error = sum(map(sum, self._statistics.errors[bits]))
        size = self._rest + self._columns * sum(self.sizes[bits][self._dense :])
        return WidthPlan(((bits,) * self._columns,) * layers, size, error)

    def curve(self) -> list[WidthPlan]:
        """Returns plans from the smallest to the largest, evenly spaced in bytes."""
        low, high = self.uniform(min(self.sizes)).bytes, self.uniform(max(self.sizes)).bytes
        return [self.fit(low + (high - low) * i // (POINTS - 1)) for i in range(POINTS)]


def expert_bytes(blueprint: Blueprint, bits: int, layer: int = 0) -> int:
    """Returns the weight bytes of one expert."""
    shape, form = blueprint.shape.of_layer(layer), MatrixFormat(bits, blueprint.block)
    total = sum(matrix_bytes(n, k, form) for _, n, k in expert_matrices(shape))
    if "gate.b" in blueprint.expert_sources[0]:
        total += sum(4 * n for _, n, _ in expert_matrices(shape))
    return total


def trunk_bytes(blueprint: Blueprint, trunk_bits: int) -> int:
    """Returns the weight bytes of all but the experts."""
    shape = blueprint.shape
    form = MatrixFormat(trunk_bits, blueprint.block)
    head = head_form(shape.hidden, trunk_bits)
    copies = 1 if blueprint.tied else 2
    total = copies * matrix_bytes(shape.vocab, shape.hidden, head) + 4 * shape.residual_width
    gates = head._replace(block=min(head.block, blueprint.block))
    total += sum(matrix_bytes(n, k, gates) for _name, n, k in output_matrices(shape))
    for layer, trunk in enumerate(blueprint.trunk_sources):
        sizes = {
            name: matrix_bytes(n, k, form) for name, n, k in trunk_matrices(shape, False, layer)
        }
        for name, sources in trunk.items():
            total += sizes.get(name, 4 * sum(prod(source.shape) for source in sources))
    return total
