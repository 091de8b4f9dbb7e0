"""What threads gain in the decode of one rank's share, beside what they gain in reading memory.

Decode reads every weight once, so the second figure bounds the first. All four measurements run by
turns in one process. COELD_KERNELS names the kernels, such as avx2.
"""

import argparse
import os
import sys
from pathlib import Path
from statistics import median

import numpy as np

from benchmarks.distributed.swarm import resolve
from coeld.engine.model.native import check_preference, in_use, set_threads
from coeld.engine.serving.bench.measure import memory_mb_per_s, open_local, run_share
from coeld.store.footprint import token_bytes
from coeld.store.store import Store

PROMPT_TOKENS, GEN_TOKENS = 16, 16


def print_row(what: str, one: list[float], several: list[float]) -> None:
    gains = [many / few for few, many in zip(one, several, strict=True)]
    low, middle, high = np.quantile(gains, [0.25, 0.5, 0.75])
    gain = f"× {middle:.2f} ({low:.2f} to {high:.2f})"
    print(f"| {what} | {median(one):.1f} | {median(several):.1f} | {gain} |")


def main() -> None:
    parser = argparse.ArgumentParser(prog="benchmarks/run threads", description=__doc__)
    parser.add_argument("--model", default="qwen3-48-layers", help="as for `swarm`")
    parser.add_argument("--devices", type=int, default=4, help="that share the model")
    parser.add_argument("--threads", type=int, default=2, choices=range(2, 65), metavar="N")
    parser.add_argument("--rounds", type=int, default=15)
    args = parser.parse_args()
    if warning := check_preference():
        sys.exit(warning)
    store = Store(Path(os.environ["COELD_STORE"]))
    manifest = store.manifest(resolve(store, args.model))
    model, rng = open_local(store, manifest, args.threads), np.random.default_rng(0)
    decode: dict[int, list[float]] = {1: [], args.threads: []}
    memory: dict[int, list[float]] = {1: [], args.threads: []}
    for _ in range(args.rounds):
        prompts = rng.integers(0, manifest.shape.vocab, (1, PROMPT_TOKENS)).tolist()
        for threads in decode:
            set_threads(threads)
            decode[threads].append(
                GEN_TOKENS / run_share(model, prompts, GEN_TOKENS, args.devices)[1]
            )
            memory[threads].append(memory_mb_per_s(threads) / 1e3)
    share_gb = token_bytes(manifest, PROMPT_TOKENS + GEN_TOKENS // 2) / args.devices / 1e9
    title = f"{manifest.name}, one of {args.devices} ranks, {in_use()}"
    print(f"| {title} | 1 thread | {args.threads} threads | gain (quartiles) |\n|---|---|---|---|")
    print_row("decode, tok/s", *decode.values())
    print_row("decode, GB/s", *([share_gb * speed for speed in each] for each in decode.values()))
    print_row("reading memory, GB/s", *memory.values())


if __name__ == "__main__":
    main()
