"""`coeld bench --gpu` compares the CPU with the GPU, and shows what `auto` would choose."""

import argparse
from collections.abc import Iterator
from contextlib import closing
from typing import TYPE_CHECKING, Final

import msgspec

from coeld.errors import BadRequest
from coeld.ui.arguments import store_of, threads_of
from coeld.units import size_text

if TYPE_CHECKING:
    from coeld.engine.serving.bench.gpu import BothSides

KINDS: Final = {"experts": "experts", "linear": "other matrices"}


def run(arguments: argparse.Namespace) -> None:
    from coeld.engine.serving.bench import (  # numpy and ONNX Runtime: only when measuring
        gpu,
        measure,
    )

    if arguments.share > 1 or arguments.streams > 1:
        raise BadRequest("--gpu measures one request on one device: omit --share and --streams.")
    store, tokens = store_of(arguments), (arguments.prompt_tokens, arguments.gen_tokens)
    manifest = store.manifest(arguments.model)
    measure.check_context(manifest, *tokens)
    threads = threads_of(arguments)
    model = measure.open_local(store, manifest, threads, arguments.kv_bits)
    with closing(model.gpu):
        found = gpu.both_sides(model, *tokens, arguments.repeats)
    if arguments.json:
        report = {"model": arguments.model, **msgspec.to_builtins(found)}
        print(msgspec.json.encode(report).decode())
    else:
        print(f"{arguments.model}, {threads} threads, median of {arguments.repeats}")
        print(*_speeds(found, *tokens), *_decisions(found), sep="\n")


def _speeds(found: "BothSides", prompt_tokens: int, gen_tokens: int) -> Iterator[str]:
    phases = ("prefill", prompt_tokens, found.prefill), ("decode", gen_tokens, found.decode)
    yield f"{'tok/s':>22}{'CPU':>10}{found.provider:>10}"
    for name, tokens, phase in phases:
        speeds = f"{phase.cpu_tokens_per_s:10.1f}{phase.gpu_tokens_per_s:10.1f}"
        yield f"  {name:8}{tokens:5} tokens{speeds}"
    for name, _tokens, phase in phases:
        layer = phase.per_layer
        yield (
            f"  {name}, per layer: {layer['runs']:g} runs, {layer['operators']:g} operators, "
            f"copies {size_text(layer['activation_bytes'])} of activations and "
            f"{size_text(layer['weight_bytes'])} of weights"
        )
    yield f"  the GPU keeps {size_text(found.resident_bytes)} of weights"


def _decisions(found: "BothSides") -> Iterator[str]:
    for kind, curve in found.curves.items():
        tokens = found.auto_tokens_min[kind]
        choice = f"the GPU from batches of {tokens} tokens" if tokens else "the CPU"
        yield f"  {KINDS[kind]}: auto uses {choice}"
        for timing in curve.timings:
            yield (
                f"    {size_text(curve.weight_bytes)} x {timing.rows:3} rows: "
                f"CPU {timing.cpu_us / 1e3:.2f} ms, GPU {timing.gpu_us / 1e3:.2f} ms"
            )
        yield f"    their upload: {curve.upload_us / 1e3:.2f} ms"
