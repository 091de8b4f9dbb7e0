"""Where a prompt's time goes on the busiest of four Raspberry Pis, from a pipeline model.

These are estimates, not measurements; arm_model.py has the method. The engine's own operators run
one rank's share of a layer. Parallel loops count as evenly divided among four cores, and serial
code in full. Encryption, the network and waiting for other ranks are not included.
"""

import argparse
from collections import Counter
from math import ceil
from pathlib import Path

from benchmarks.single.arm_model import (
    WINDOWS,
    Estimator,
    add_arguments,
    compiled,
    format_arguments,
    print_header,
    print_row,
)
from coeld.planning.shape import Layers, ShapeFile, parse_shape
from coeld.planning.toml_file import shipped
from coeld.sizing.facts import BATCH_TOKENS_MAX, SUM_BITS
from coeld.store.caches import layer_cache, mixer_shards
from coeld.store.shape import Attention, DeltaNet
from coeld.store.slices import divide, shared_slice_count
from coeld.store.tile_formats import TILE_FORMATS

MODELS = "Qwen3-30B-A3B", "Qwen3.6-35B-A3B"
PROMPTS = 500, 16_000
RANKS = CORES = 4
MICRO_BATCH = BATCH_TOKENS_MAX // 2
FEW_ROWS = 64
"""The kernels multiply this many rows at a time, so more cost the same for each."""
WHOLE_TASKS_ROWS = 12
"""This many rows fill all tasks of attention."""
DEPTHS = 250, 250 + 1024
"""Attention is traced at these positions, and is linear in the position."""
FEW_WINDOWS = 10
"""Small parts are estimated from a smaller sample."""
OPERATORS = "delta_net experts gpu integer_experts layers pruning recurrent tiles"
SOURCES = (
    *(f"operators/{name}.c" for name in OPERATORS.split()),
    *("allreduce/*.c", "attention/*.c", "support/onnx*.c"),
)

SCORES, SMALL, SERIAL = "attention over the KV cache", "norms, RoPE, quantizing", "serial code"
INPUTS, OUTPUT = "mixer: input projections", "mixer: output projection"
MIXER_PARTS = {
    "project_tile": INPUTS,
    "add_tile": OUTPUT,
    "advance_unit": "recurrent state",
    "attend_task": SCORES,
}
EXPERT_PARTS = {"inner_tile": "experts: gate and up", "add_tile": "experts: down"}
"""These name the parallel loops by the function of their tasks."""

Cycles = Counter[str]
"""Elapsed cycles per token, by part."""


class RankTracer:
    """Traces the operators of one rank of a model."""

    def __init__(self, estimator: Estimator, shape: ShapeFile, args: argparse.Namespace) -> None:
        self._estimator, self._shape, self._args = estimator, shape, args
        self._block = TILE_FORMATS[args.format].block

    def mean_layer(self) -> list[Cycles]:
        """Returns the account for each of PROMPTS."""
        shape, common = self._shape, self.feed_forward() + self.all_reduces()
        plain = Layers(shape.layers, Attention(shape.heads, shape.kv_heads, shape.head_dim, 0))
        accounts = [common.copy() for _ in PROMPTS]
        for kind in shape.mixers or [plain]:
            trace = self.attention if isinstance(kind.mixer, Attention) else self.delta_net
            for account, parts in zip(accounts, trace(kind.mixer), strict=True):
                account.update({part: n * kind.count / shape.layers for part, n in parts.items()})
        return accounts

    def attention(self, mixer: Attention) -> list[Cycles]:
        """Ranks that hold the same KV head divide all but its keys and values."""
        sharing = 1 if self._args.whole_heads else layer_cache(mixer, mixer.kv_heads, 2).carriers
        sizes = mixer.heads // mixer.kv_heads, mixer.head_dim, int(mixer.gated), self._args.kv_bits
        rows = WHOLE_TASKS_ROWS
        near, far = (
            self._run("attention", rows, (*sizes, depth - rows // 2), MIXER_PARTS, only={SCORES})
            for depth in DEPTHS
        )
        slope = (far[SCORES] - near[SCORES]) / (DEPTHS[1] - DEPTHS[0])
        rest = self._run("attention", FEW_ROWS, (*sizes, 0), MIXER_PARTS)
        rest[INPUTS] *= 1 - (1 - 1 / sharing) * mixer.projections[0] / sum(mixer.projections)
        rest[OUTPUT] /= sharing
        scores = (near[SCORES] + slope * (tokens / 2 - DEPTHS[0]) for tokens in PROMPTS)
        return [Cycles({**rest, SCORES: cycles / sharing}) for cycles in scores]

    def delta_net(self, mixer: DeltaNet) -> list[Cycles]:
        shards, inner = mixer_shards(mixer, self._block), mixer.value_heads * mixer.head_dim
        sizes = ceil(shards / RANKS), mixer.channels // shards, inner // shards
        sizes += mixer.value_heads, mixer.head_dim, mixer.taps
        return [self._run("delta-net", FEW_ROWS, sizes, MIXER_PARTS)] * len(PROMPTS)

    def feed_forward(self) -> Cycles:
        """Each rank routes its share of the rows, while the other micro-batch computes."""
        shape, stripes = self._shape, divide(self._shape, self._block).stripes
        mean_rows = MICRO_BATCH * shape.top_k // shape.experts
        parts = shape.experts * stripes // RANKS
        sizes = parts, shape.expert_width // stripes, parts * FEW_ROWS // MICRO_BATCH
        rows = mean_rows // 4, mean_rows * 7 // 4
        found = self._run("experts", FEW_ROWS, sizes + rows, EXPERT_PARTS)
        if width := shape.shared_width:
            slices = shared_slice_count(width, self._block)
            parts = ceil(slices / RANKS)
            sizes = parts, width // slices, parts, FEW_ROWS, FEW_ROWS
            found += self._run("experts", FEW_ROWS, sizes, EXPERT_PARTS, {*EXPERT_PARTS.values()})
        routing = self._run("router", FEW_ROWS // 8, (shape.experts, shape.top_k), {})
        return found + Cycles(router=routing[SERIAL] / RANKS / CORES)

    def all_reduces(self) -> Cycles:
        """A layer has two. A rank packs the others' shares in its turn, and does the rest while the
        other micro-batch computes."""
        packing, adding = (self._run("sums", 16, (SUM_BITS[False], add), {}) for add in (0, 1))
        others = (RANKS - 1) / RANKS
        own_share = (packing[SERIAL] / CORES + packing[SMALL]) / RANKS
        each = others * (packing.total() + 2 * adding[SERIAL] / CORES) + own_share
        return Cycles({"packing and adding sums": 2 * each})

    def _run(
        self,
        operator: str,
        rows: int,
        sizes: tuple[int, ...],
        names: dict[str, str],
        only: set[str] | None = None,
    ) -> Cycles:
        words = operator, *format_arguments(self._args.format), rows, self._shape.hidden, *sizes
        printed, traces = self._estimator.trace(words)
        found, serial = Cycles(), []
        for line, trace in zip(printed.splitlines(), traces, strict=True):
            address, times = line.split()
            part = names.get(self._estimator.function_at(int(address)), SMALL)
            if address == "0":
                serial += trace
            elif only is None or part in only:
                cycles = self._estimator.cycles(trace, FEW_WINDOWS if part == SMALL else WINDOWS)
                found[part] += cycles * float(times) / CORES / rows
        if only is None:
            found[SERIAL] = self._estimator.cycles(serial, FEW_WINDOWS) / rows
        return found


def main() -> None:
    parser = argparse.ArgumentParser(prog="benchmarks/run arm_layer", description=__doc__)
    add_arguments(parser)
    parser.add_argument("--models", nargs="+", choices=MODELS, default=MODELS)
    parser.add_argument("--format", choices=TILE_FORMATS, default="Q4_K", metavar="FORMAT")
    parser.add_argument("--kv-bits", type=int, choices=(8, 16), default=8)
    parser.add_argument(
        "--whole-heads", action="store_true", help="one rank computes all queries of a KV head"
    )
    args = parser.parse_args()
    with compiled(Path(__file__).with_suffix(".c"), SOURCES, args) as estimator:
        print(f"Four {args.core} cores, all data in cache. Estimates, not measurements.")
        for name in args.models:
            shape = parse_shape(shipped("shapes")[name], name)
            accounts = RankTracer(estimator, shape, args).mean_layer()
            title = f"{name}, {args.format}: 1,000 cycles per token and layer"
            print_header(title, *(f"prompt of {tokens:,}" for tokens in PROMPTS))
            for part, _ in accounts[-1].most_common():
                print_row(part, [account[part] / 1000 for account in accounts])
            print_row("total", [account.total() / 1000 for account in accounts])


if __name__ == "__main__":
    main()
