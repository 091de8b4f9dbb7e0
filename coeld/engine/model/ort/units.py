"""Decides which weights form one operand on the GPU, and copies them into its form.

The slices or stripes of an expert become one expert again, and the shards of attention one matrix:
a GPU prefers few large products to many small ones.
"""

from collections.abc import Hashable, Iterable, Iterator, Sequence
from functools import cache
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from coeld.engine.model.native import structs
from coeld.engine.model.native.structs import MATRIX_FIELDS, PART_FIELDS
from coeld.engine.model.ort.client import Client
from coeld.engine.model.ort.hooks import ROWS_FIELDS, GpuExperts, GpuLinear, copy_weights, view
from coeld.engine.model.ort.messages import Array, MatMul
from coeld.store.shape import MatrixFormat
from coeld.store.tile_formats import RUN, Scales

UNIT_WEIGHTS_MAX: Final = 96 << 20
"""Nothing is merged beyond this: WebGPU guarantees buffers of 128 MiB."""
ROW_MAJOR_BITS: Final = (4, 8)
BITS, BLOCK, LEVELS, _SCALES, BIAS, FORMAT = range(6)
"""These index the fields of a Matrix."""
Matrix = Sequence[int]


class Piece(NamedTuple):
    """Names rows of a stored matrix, and where they go in a larger one."""

    matrix: Matrix
    first: int
    n: int
    k: int
    row: int = 0
    column: int = 0
    step: int = 1
    """Its rows are this far apart in the larger matrix."""


class Unit(NamedTuple):
    """Holds what is uploaded, kept and dropped as a whole: one matrix, or the two of an expert."""

    key: Hashable
    """Equal keys mean equal weights."""
    matrices: tuple[MatMul, ...]
    pieces: tuple[list[Piece], ...]
    parts: Sequence[int] = ()
    """Lists an expert's slices or stripes."""

    @property
    def bytes(self) -> int:
        return sum(matrix.bytes for matrix in self.matrices)


def linear_units(job: GpuLinear) -> list[Unit]:
    """Return the units whose outputs, side by side, are the job's; none if its format stays on the
    CPU."""
    rows = view(job.matrices, np.int64, job.count, ROWS_FIELDS).tolist()
    pieces = [Piece(row[:MATRIX_FIELDS], *row[MATRIX_FIELDS:]) for row in rows]
    if job.shard_mask:
        merged = [_side_by_side(pieces) if job.summed else _stacked(pieces)]
    else:
        merged = [[piece] for piece in _split(pieces[0])]
    units = []
    for some in merged:
        if (matrix := _matmul(some)) is None:
            return []
        key = job.table_row, job.shard_mask, job.summed, some[0].first, matrix
        units.append(Unit(key, (matrix,), (some,)))
    return units


def expert_units(job: GpuExperts) -> list[Unit]:
    """Return the units for the parts that are asked for, in memory, and in a format that the GPU
    reads."""
    count = job.count + job.shared
    asked = np.flatnonzero(view(job.asking, np.int32, count))
    rows = view(job.parts, np.int64, count, PART_FIELDS)[asked].tolist()
    groups: dict[Hashable, dict[int, list[Matrix]]] = {}
    for part, row in zip(asked.tolist(), rows, strict=True):
        matrices = _matrices(row)
        if matrices[0][LEVELS]:
            expert = part % job.routed if part < job.count else -1
            form = _form(matrices[0]), _form(matrices[-1])
            groups.setdefault((expert, form), {})[part] = matrices
    units = (unit for parts in groups.values() for unit in _merged_experts(job, parts))
    return [unit for unit in units if unit is not None]


def part_unit(row: Sequence[int], width: int, hidden: int) -> Unit | None:
    """Return the unit of one slice or stripe, by its table row; None if its format has no graph."""
    matrices = _matrices(row)
    pieces = _gate_and_up(matrices, 0, width, hidden), [Piece(matrices[-1], 0, hidden, width)]
    up, down = map(_matmul, pieces)
    return Unit(None, (up, down), pieces) if up and down else None


def converted(unit: Unit) -> list[NDArray[Any]]:
    """Return a unit's weights in new arrays."""
    arrays = []
    for matrix, pieces in zip(unit.matrices, unit.pieces, strict=True):
        own = [np.empty(shape, dtype) for dtype, shape in matrix.tensors()]
        copy_weights(0, [*_prepare(matrix, pieces, own)])
        arrays += own
    return arrays


def stage(client: Client, team: int, units: Iterable[Unit]) -> list[tuple[Array, ...]]:
    """Copy weights to the shared memory. Returns the arrays of each unit."""
    copies: list[list[int]] = []
    staged = []
    for unit in units:
        arrays: list[Array] = []
        for matrix, pieces in zip(unit.matrices, unit.pieces, strict=True):
            own = [client.allocate(*tensor) for tensor in matrix.tensors()]
            copies += _prepare(matrix, pieces, [array.view(client.memory) for array in own])
            arrays += own
        staged.append(tuple(arrays))
    if copies:
        copy_weights(team, copies)
    return staged


def _matrices(row: Sequence[int]) -> list[Matrix]:
    return [row[at * MATRIX_FIELDS : (at + 1) * MATRIX_FIELDS] for at in range(4)]


def _prepare(
    matrix: MatMul, pieces: Sequence[Piece], arrays: Sequence[NDArray[Any]]
) -> Iterator[list[int]]:
    """Write the bias, and yield a GpuCopy for each piece's levels and scales."""
    levels, scales, *biases = arrays
    for bias in biases:
        bias[:] = 0
    for stored, first, n, k, row, column, step in pieces:
        if stored[BIAS]:
            biases[0][row::step][:n] += view(stored[BIAS], np.float32, first + n)[first:]
        targets = (each[row::step, column // matrix.block :] for each in (levels, scales))
        where = [field for each in targets for field in (each.ctypes.data, each.strides[0])]
        yield [*stored, first, n, k, matrix.bits, *where]


def _merged_experts(job: GpuExperts, parts: dict[int, list[Matrix]]) -> Iterator[Unit | None]:
    numbers = [*parts]
    width = job.width if numbers[0] < job.count else job.shared_width
    most = max(1, UNIT_WEIGHTS_MAX // (2 * width * job.hidden))
    for some in (numbers[at : at + most] for at in range(0, len(numbers), most)):
        first = [
            piece
            for index, part in enumerate(some)
            for piece in _gate_and_up(parts[part], 2 * width * index, width, job.hidden)
        ]
        last = _side_by_side([Piece(parts[part][-1], 0, job.hidden, width) for part in some])
        up, down = _matmul(first), _matmul(last)
        key = job.table_row, *some, up, down
        yield Unit(key, (up, down), (first, last), some) if up and down else None


def _gate_and_up(matrices: Sequence[Matrix], row: int, width: int, hidden: int) -> list[Piece]:
    """Interleave the gate and up rows, as row-major experts store them."""
    if not matrices[0][FORMAT]:
        return [Piece(matrices[0], 0, 2 * width, hidden, row)]
    return [Piece(matrices[at], 0, width, hidden, row + at, step=2) for at in (0, 1)]


def _stacked(pieces: Sequence[Piece]) -> list[Piece]:
    return [each._replace(row=sum(p.n for p in pieces[:at])) for at, each in enumerate(pieces)]


def _side_by_side(pieces: Sequence[Piece]) -> list[Piece]:
    return [each._replace(column=at * each.k) for at, each in enumerate(pieces)]


def _split(piece: Piece) -> list[Piece]:
    most, stop = UNIT_WEIGHTS_MAX // piece.k // 128 * 128, piece.first + piece.n
    starts = range(piece.first, stop, most)
    return [piece._replace(first=at, n=min(most, stop - at)) for at in starts]


def _matmul(pieces: Sequence[Piece]) -> MatMul | None:
    """Return the matrix that they form. Only tiled pieces can differ in their bits."""
    forms = {_form(piece.matrix) for piece in pieces}
    if None in forms:
        return None
    last, biased = pieces[-1], any(piece.matrix[BIAS] for piece in pieces)
    n = last.row + (last.n - 1) * last.step + 1
    return MatMul(n, last.column + last.k, *max(filter(None, forms)), biased)


def _form(matrix: Matrix) -> MatrixFormat | None:
    """Return the matrix's form on the GPU, or None if it stays on the CPU."""
    if matrix[FORMAT]:
        return tiled_form(matrix[FORMAT])
    return MatrixFormat(matrix[BITS], matrix[BLOCK]) if matrix[BITS] in ROW_MAJOR_BITS else None


@cache
def tiled_form(format_address: int) -> MatrixFormat:
    """Values of Q4_0 and of the smaller types with float16 scales fit 4 bits exactly."""
    descriptor = structs.TileDescriptor.from_address(format_address)
    bits, _group, scales, minimums, table_bits = descriptor.geometry[:5]
    fits = bits <= 4 and scales == Scales.F16 and not minimums and table_bits < 8
    return MatrixFormat(4 if fits else 8, RUN)
