"""Computes the operators' jobs on the GPU, as far as that is faster than the CPU."""

from collections.abc import Iterator, Mapping, Sequence
from time import perf_counter
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from coeld.compression.rows import Rows
from coeld.engine.model.ort.client import Client
from coeld.engine.model.ort.hooks import GpuExperts, GpuLinear, view
from coeld.engine.model.ort.messages import EXPERTS_PER_RUN_MAX, Drop, MatMul, Operand, Program, Run
from coeld.engine.model.ort.residency import GpuResidency
from coeld.engine.model.ort.speeds import Curve, Kind
from coeld.engine.model.ort.units import Unit, expert_units, linear_units, stage
from coeld.errors import GpuError
from coeld.store.shape import Activation
from coeld.wire.ipc.gpu import GpuTraffic

INT8_ROWS_MIN: Final = 4
"""Activations are quantized from this many rows per matrix on. With fewer, reading the weights is
the limit."""
UPLOAD_BYTES_MAX: Final = 64 << 20
"""A run uploads at most this, unless one operand is larger: uploads are in three places at once."""


class Taken(NamedTuple):
    unit: Unit
    id: int
    """See Operand.id."""
    upload: bool


class Executor:
    """Sends jobs to one worker, for one thread at a time. All methods raise CoeldError, and then
    leave the job to the CPU."""

    def __init__(self, client: Client, activation: Activation, traffic: GpuTraffic) -> None:
        self.client, self._activation, self.traffic = client, activation, traffic
        self.residency = GpuResidency()
        self.curves: Mapping[Kind, Curve] = {}
        """These decide which jobs pay off. Without them, every job is taken."""
        self.conversion_s = 0.0
        """The CPU has spent this long converting weights for uploads."""

    def linear(self, job: GpuLinear) -> None:
        units = linear_units(job)
        taken = self._choose("linear", units, job.rows)
        if not taken:
            return
        k, shards = units[0].matrices[0].k, job.shards if job.summed else 1
        x = view(job.x, np.float32, shards, job.rows, k // shards).swapaxes(0, 1).reshape(-1, k)
        int8 = job.rows >= INT8_ROWS_MIN
        outputs = [
            self._run(job.team, Program(each.unit.matrices, int8), [each], {"x": x}).copy()
            for each in taken
        ]
        if len(taken) == len(units):
            y = np.hstack(outputs).reshape(job.rows, job.shards // shards, -1).swapaxes(0, 1)
            view(job.y, np.float32, *y.shape)[...] = y
            job.done = self._usable(x, y)

    def experts(self, job: GpuExperts) -> None:
        asking, units = view(job.asking, np.int32, job.count + job.shared), expert_units(job)
        rows_each = int(asking[[unit.parts[0] for unit in units]].sum()) / max(1, len(units))
        taken = self._choose("experts", units, rows_each)
        if not taken:
            return
        x, y = (view(address, np.float32, job.rows, job.hidden) for address in (job.x, job.y))
        y[...] = 0
        for some in _runs(taken):
            inputs, rows = routing(_gates(job, [each.unit.parts[0] for each in some]))
            int8 = rows_each >= INT8_ROWS_MIN
            program = Program(some[0].unit.matrices, int8, len(some), self._activation)
            with np.errstate(invalid="ignore"):
                y += self._run(job.team, program, some, inputs | {"x": x}, rows)
        if self._usable(x, y):
            asking[[part for each in taken for part in each.unit.parts]] = 0
            job.done = 1

    def drop_evicted(self) -> None:
        if ids := self.residency.take_dropped():
            self.client.run(Drop(ids))

    def _usable(self, x: Rows, y: Rows) -> bool:
        """Some models' activations overflow float16. The CPU then computes that job."""
        if np.isfinite(y).all() or not np.isfinite(x).all():
            return True
        if self.client.provider.half:
            return False
        raise GpuError("it has returned values that are not finite")

    def _choose(self, kind: Kind, units: Sequence[Unit], rows: float) -> list[Taken]:
        """Weights that stay are uploaded once, so only uploads for a single run must pay off."""
        curve, size = self.curves.get(kind), sum(unit.bytes for unit in units)
        if not units or (curve and not curve.wins(rows, size)):
            return []
        taken = [Taken(unit, self.residency.find(unit.key), False) for unit in units]
        for at, (unit, found, _upload) in enumerate(taken):
            if not found:
                allocated_bytes = sum(matrix.allocated_bytes for matrix in unit.matrices)
                taken[at] = Taken(unit, self.residency.admit(unit.key, allocated_bytes), True)
        self.drop_evicted()
        kept = [each for each in taken if each.id]
        kept_bytes = sum(each.unit.bytes for each in kept)
        if curve is None or len(kept) == len(taken):
            return taken
        if kind == "linear":  # all or nothing, but what was admitted must be uploaded
            pays = curve.wins(rows, size, size - kept_bytes)
            return taken if pays else [each for each in kept if each.upload]
        if curve.wins(rows, size, size):
            return taken
        admitted = any(each.upload for each in kept)
        return kept if admitted or curve.wins(rows, kept_bytes) else []

    def _run(
        self,
        team: int,
        program: Program,
        taken: Sequence[Taken],
        inputs: Mapping[str, NDArray[Any]],
        rows: tuple[int, ...] = (),
    ) -> Rows:
        """The result is valid until the next run."""
        client, uploads = self.client, [each.unit for each in taken if each.upload]
        started_s = perf_counter()
        staged = iter(stage(client, team, uploads))
        self.conversion_s += perf_counter() - started_s
        operands = tuple(Operand(each.id, next(staged) if each.upload else ()) for each in taken)
        arrays = {name: client.put(values) for name, values in inputs.items()}
        output = client.allocate("float32", (len(inputs["x"]), program.matrices[-1].n))
        reply = client.run(Run(program, operands, arrays, output, rows))
        y = output.view(client.memory)
        self.traffic.runs += 1
        self.traffic.operators += reply.operators
        self.traffic.weight_bytes += sum(unit.bytes for unit in uploads)
        self.traffic.activation_bytes += y.nbytes + sum(each.nbytes for each in inputs.values())
        return y


def routing(gates: Rows) -> tuple[dict[str, NDArray[Any]], tuple[int, ...]]:
    """Turn gates (rows, experts) into the inputs of a graph of experts, and each expert's number of
    rows. Rows with fewer experts than others are padded with gates of 0."""
    asked = gates != 0
    experts, which = np.nonzero(asked.T)
    slots = (asked.cumsum(axis=1) - 1)[which, experts]
    back = np.zeros((len(gates), slots.max() + 1), np.int32)
    weights = np.zeros(back.shape, np.float32)
    back[which, slots], weights[which, slots] = np.arange(len(which)), gates[which, experts]
    inputs = {"which": which.astype(np.int32), "back": back, "gates": weights[:, None]}
    return inputs, tuple(asked.sum(axis=0).tolist())


def _gates(job: GpuExperts, parts: Sequence[int]) -> Rows:
    gates = view(job.gates, np.float32, job.rows, job.routed)[:, np.mod(parts, job.routed)]
    if job.shared:
        shared = np.greater_equal(parts, job.count)
        gates[:, shared] = view(job.shared_gates, np.float32, job.rows, 1)
    return gates


def _runs(taken: Sequence[Taken]) -> Iterator[list[Taken]]:
    """A graph computes experts of one shape and form."""
    alike: dict[tuple[MatMul, ...], list[Taken]] = {}
    for each in taken:
        alike.setdefault(each.unit.matrices, []).append(each)
    for experts in alike.values():
        run: list[Taken] = []
        for each in experts:
            upload_bytes = sum(one.upload for one in (*run, each)) * each.unit.bytes
            overflows = each.upload and upload_bytes > UPLOAD_BYTES_MAX
            if run and (len(run) == EXPERTS_PER_RUN_MAX or overflows):
                yield run
                run = []
            run.append(each)
        yield run
