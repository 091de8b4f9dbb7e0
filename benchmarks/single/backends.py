"""ONNX Runtime's CPU provider beside the native kernels: speed, loading time and peak memory.

Each back end has a process of its own, set up as an engine is, and they run by turns.
"""

import argparse
import multiprocessing
import os
import resource
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from statistics import median

from coeld.engine.core.request import Request
from coeld.engine.serving.bench.measure import TokenCollector, finish, open_local
from coeld.engine.serving.bench.prompts import real_prompts
from coeld.host.heap import keep_freed_buffers, use_one_heap
from coeld.store.store import Store
from lab.daemons.driver import GRANITE, install

BACKENDS = "native", "onnxruntime"


def load(args: argparse.Namespace, backend: str) -> float:
    global model
    use_one_heap()
    keep_freed_buffers()
    store, started_s = Store(Path(os.environ["COELD_STORE"])), time.perf_counter()
    model = open_local(store, store.manifest(args.model), args.threads, backend=backend)
    model.scheduler.speculate = False
    print(model.backend.describe())
    return time.perf_counter() - started_s


def answer(args: argparse.Namespace, number: int) -> dict[str, float]:
    (prompt,) = real_prompts(model.text, number, 1, args.prompt_tokens)
    long = Request("bench", prompt, 1, TokenCollector())
    short = Request("bench", prompt[:16], args.gen_tokens + 1, TokenCollector())
    finish(model, long)
    finish(model, short)
    return {
        "decode, tok/s": args.gen_tokens / short.stats.decode_s,
        f"prefill of {len(prompt)}, tok/s": len(prompt) / long.stats.prefill_s,
    }


def peak_mb() -> float:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e6


def main() -> None:
    parser = argparse.ArgumentParser(prog="benchmarks/run backends", description=__doc__)
    parser.add_argument("model", nargs="?", default=GRANITE)
    parser.add_argument("--threads", type=int, default=1)
    parser.add_argument("--prompt-tokens", type=int, default=512)
    parser.add_argument("--gen-tokens", type=int, default=48)
    parser.add_argument("--rounds", type=int, default=5)
    args = parser.parse_args()
    install(args.model)
    spawn = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(1, spawn) as one, ProcessPoolExecutor(1, spawn) as other:
        sides = dict(zip(BACKENDS, (one, other), strict=True))
        loads = [side.submit(load, args, name).result() for name, side in sides.items()]
        rounds = [
            [side.submit(answer, args, number).result() for side in sides.values()]
            for number in range(args.rounds)
        ]
        peaks = [side.submit(peak_mb).result() for side in sides.values()]
    rows = {name: [[run[name] for run in pair] for pair in rounds] for name in rounds[0][0]}
    print(f"{'':24}{BACKENDS[0]:>12}{BACKENDS[1]:>12}  ratio (range)")
    for name, pairs in (rows | {"peak memory, MB": [peaks], "loading, s": [loads]}).items():
        native, onnx = map(median, zip(*pairs, strict=True))
        ratios = [b / a for a, b in pairs]
        spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
        print(f"{name:24}{native:12.1f}{onnx:12.1f}  {median(ratios):.2f} ({spread})")


if __name__ == "__main__":
    main()
