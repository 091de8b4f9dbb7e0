"""Measures for `coeld bench --gpu`: the same request on the CPU, and with the GPU forced on."""

from dataclasses import dataclass
from statistics import median
from typing import Final

import numpy as np
from msgspec.structs import asdict

from coeld.engine.core.request import Request
from coeld.engine.model.ort.speeds import Curve, Kind
from coeld.engine.serving.bench.measure import TokenCollector
from coeld.engine.serving.open_model import OpenModel
from coeld.errors import GpuError

DEADLINE_S: Final = 600.0
"""One run may take this long, because a slow GPU is to be measured, not replaced."""
Run = list[tuple[float, dict[str, float]]]
"""Holds the tokens per second and traffic per layer, of prefill and of decode."""


@dataclass(frozen=True, slots=True)
class PhaseSpeeds:
    """Holds the medians of prefill or decode, and the GPU's work per layer for the prompt or a
    token."""

    cpu_tokens_per_s: float
    gpu_tokens_per_s: float
    per_layer: dict[str, float]
    """Holds the fields of Traffic, the head's included."""


@dataclass(frozen=True, slots=True)
class BothSides:
    provider: str
    prefill: PhaseSpeeds
    decode: PhaseSpeeds
    resident_bytes: int
    curves: dict[Kind, Curve]
    auto_tokens_min: dict[Kind, int]
    """Holds the smallest batch for which `auto` would use the GPU, or 0 for none."""


def force_gpu(model: OpenModel, layers: int | None = None) -> None:
    """Use the GPU for all layers and the head, or the first so many layers. Raises GpuError."""
    model.use_gpu("on")
    model.gpu.layers = layers
    require_gpu(model)
    assert model.gpu.executor is not None
    model.gpu.executor.client.deadline_s = DEADLINE_S


def require_gpu(model: OpenModel) -> None:
    """Raises GpuError if the CPU has taken over: its figures must not pass for the GPU's."""
    status = model.gpu.status
    if status.state != "active" or status.failures:
        raise GpuError(f"The GPU cannot be measured: {status.reason or 'it has failed'}.")


def both_sides(model: OpenModel, prompt_tokens: int, gen_tokens: int, repeats: int) -> BothSides:
    """Each side's first run is left out: it warms up, and uploads the weights. Raises GpuError."""
    prompt = np.random.default_rng(0).integers(0, model.manifest.shape.vocab, prompt_tokens)

    def runs() -> list[Run]:
        return [_run(model, prompt.tolist(), gen_tokens) for _ in range(repeats + 1)][1:]

    on_cpu = runs()
    force_gpu(model)
    on_gpu, gpu = runs(), model.gpu
    require_gpu(model)
    prefill, decode = (_phase(on_cpu, on_gpu, phase) for phase in (0, 1))
    streamed = not gpu.status.resident_bytes
    auto = {kind: gpu.tokens_min(kind, streamed) for kind in gpu.curves}
    return BothSides(
        gpu.status.provider, prefill, decode, gpu.status.resident_bytes, gpu.curves, auto
    )


def _phase(on_cpu: list[Run], on_gpu: list[Run], phase: int) -> PhaseSpeeds:
    cpu, gpu = (round(median(run[phase][0] for run in side), 2) for side in (on_cpu, on_gpu))
    return PhaseSpeeds(cpu, gpu, on_gpu[-1][phase][1])


def _run(model: OpenModel, prompt: list[int], tokens: int) -> Run:
    request = Request("bench", prompt, tokens + 1, TokenCollector())
    model.scheduler.submit(request)
    traffic = []
    for generated, passes in (1, 1), (tokens + 1, tokens):
        before, layers = asdict(model.gpu.traffic), passes * model.manifest.shape.layers
        while model.scheduler.active and request.generated < generated:
            model.scheduler.turn()
        after = asdict(model.gpu.traffic)
        traffic.append({name: round((after[name] - before[name]) / layers, 1) for name in after})
    speeds = len(prompt) / request.stats.prefill_s, (request.generated - 1) / request.stats.decode_s
    return [*zip(speeds, traffic, strict=True)]
