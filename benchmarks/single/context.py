"""Prefill and decode by context length on Qwen3-30B-A3B's shape in Q4_0, beside ik_llama.cpp.

IK_SWEEP_BENCH names its llama-sweep-bench, built for this processor.

Engines skip different parts of a model's last layer, so they are compared by the cost of one whole
layer. Each runs one layer through the context, and decodes a few tokens at every step. What that
run omits or adds (the last layer's experts, the head) does not depend on the context, and is found
from a short run with four layers. Speeds are given for 48 such layers, without the head.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from itertools import pairwise, product
from pathlib import Path

import numpy as np

from coeld.engine.model.batch import Batch, Opening, Segment, Usage
from coeld.engine.model.native import check_preference, in_use
from coeld.engine.parallel.rank import Rank
from coeld.engine.serving.bench.measure import open_local
from coeld.engine.serving.open_model import OpenModel
from coeld.importing.formats.gguf import GgufFile
from coeld.store.store import Store
from lab.models import random_gguf
from lab.models.repeated_layers import import_few, repeated

STEP_TOKENS, DECODED_TOKENS = 512, 16
MORE_LAYERS, SHORT_STEPS = 4, 4
TRIAL_STEPS = 12
"""The peer's cache types are compared over this many steps."""
KV_BITS = 8, 16
PEER_CACHES = "q8_0", "f16"
LENGTHS = 512, 2000, 4000, 8000, 12_000, 16_000, 24_000, 32_000
VOCAB = 4096

Times = np.ndarray
"""Seconds per token, with a row for each step: in prefill, and in decode before that."""
Sweep = Callable[[int, int], Times]
"""Runs so many layers for so many steps."""
Speeds = dict[int, tuple[float, float]]
"""Tokens per second by a prompt's length: of its whole prefill, and of decode after it."""


def model_file(folder: Path, layers: int) -> Path:
    path = folder / f"qwen3-{layers}-layers.gguf"
    if not path.exists():
        random_gguf.write(unfinished := path.with_suffix(".part"), layers, VOCAB)
        unfinished.rename(path)
    return path


def open_model(folder: Path, threads: int) -> OpenModel:
    """The model gets a last layer that never runs, so that all others run in full."""
    store, name = Store(folder / "store"), "qwen3-context"
    if name not in store.names():
        source = GgufFile(model_file(folder, MORE_LAYERS))
        import_few(store, source, name, MORE_LAYERS / random_gguf.LAYERS)
    return open_local(store, repeated(store.manifest(name), MORE_LAYERS + 1), threads)


def sweep_coeld(model: OpenModel, layers: int, steps: int) -> Times:
    """Each step has a row for each of KV_BITS. They run by turns, so that noise affects both."""
    ranks = [Rank(model.local, range(layers), None, False) for _bits in KV_BITS]
    for number, bits in enumerate(KV_BITS):
        ranks[number].open(Opening([(number, [])], bits))
    tokens = np.random.default_rng(0).integers(0, VOCAB, steps * STEP_TOKENS).tolist()

    def token_s(borders: list[int]) -> np.ndarray:
        took_s = np.zeros(len(ranks))
        for (first, stop), (number, rank) in product(pairwise(borders), enumerate(ranks)):
            own = [(token + number) % VOCAB for token in tokens[first:stop]]  # for other experts
            started = time.perf_counter()
            rank.forward(Batch([Segment(number, first, own, 0)]), None, Usage())
            took_s[number] += time.perf_counter() - started
        return took_s / (borders[-1] - borders[0])

    found, chunk = [], model.scheduler.chunk_tokens_min
    for at in range(0, len(tokens), STEP_TOKENS):
        decode_s = token_s([*range(at, at + DECODED_TOKENS + 1)])
        prefill_s = token_s([at + DECODED_TOKENS, *range(at + chunk, at + STEP_TOKENS + 1, chunk)])
        found.append(np.column_stack([prefill_s, decode_s]))
    for rank in ranks:
        rank.close()
    model.kv.flush()
    return np.array(found)


def sweep_peer(
    program: str, folder: Path, threads: int, cache: str, layers: int, steps: int
) -> Times:
    words = [program, "-m", model_file(folder, layers), "-t", threads, "-rtr", "-wb"]
    words += ["-c", steps * STEP_TOKENS, "-ub", STEP_TOKENS, "-n", DECODED_TOKENS]
    words += ["-ctk", cache, "-ctv", cache, "--output-format", "jsonl"]
    done = subprocess.run(
        [*map(str, words)], capture_output=True, text=True, cwd=folder, check=False
    )
    printed = done.stdout + done.stderr
    rows = [json.loads(line) for line in printed.splitlines() if line.startswith('{"n_kv_max"')]
    if done.returncode or len(rows) != steps:
        sys.exit(f"{program} failed:\n{printed[-1000:]}")
    return 1 / np.array([(row["speed_pp"], row["speed_tg"]) for row in rows])


def faster_cache(peer: Callable[[str, int, int], Times], steps: int) -> str:
    """Prefill and decode count equally, in the deeper half of a short sweep."""
    trials = {cache: np.median(peer(cache, 1, steps)[steps // 2 :], 0) for cache in PEER_CACHES}
    for cache, (prefill_s, decode_s) in trials.items():
        print(f"trial of {cache}: prefill {1e3 * prefill_s:.2f} ms, decode {1e3 * decode_s:.2f} ms")
    return min(trials, key=lambda cache: trials[cache].prod())


def layer_times(sweep: Sweep, steps: int) -> Times:
    short = min(steps, SHORT_STEPS)
    more, one = sweep(MORE_LAYERS, short), sweep(1, steps)
    whole_layer = (more - one[:short]) / (MORE_LAYERS - 1)
    return one + np.median(whole_layer - one[:short], axis=0)


def speeds(layer: Times, lengths: list[int]) -> Speeds:
    """Decode is the median of the three nearest steps."""
    prefill_s, decode_s = random_gguf.LAYERS * layer.T
    found = {}
    for length in lengths:
        step = round(length / STEP_TOKENS)
        whole_prompt_s = prefill_s.repeat(STEP_TOKENS)[:length].mean()
        found[length] = 1 / whole_prompt_s, 1 / np.median(decode_s[step - 1 : step + 2])
    return found


def plot(title: str, results: dict[str, Speeds], path: Path) -> None:
    import matplotlib.pyplot as plt

    plt.rcParams |= {"svg.fonttype": "none", "axes.spines.top": False, "axes.spines.right": False}
    figure, panels = plt.subplots(1, 2, figsize=(9, 3.4), layout="constrained")
    for phase, name in enumerate(("prefill of the whole prompt", "decode after it")):
        for engine, found in results.items():
            values = [both[phase] for both in found.values()]
            panels[phase].plot([*found], values, "o-", markersize=3, label=engine)
        panels[phase].set(title=name, xlabel="prompt tokens", xlim=0, ylim=0)
        panels[phase].xaxis.set_major_formatter("{x:,.0f}")
    panels[0].set_ylabel("tokens per second")
    panels[1].legend(frameon=False)
    figure.suptitle(title, x=0.01, ha="left")
    figure.savefig(path, metadata={"Date": None, "Creator": None})


def measure(folder: Path, args: argparse.Namespace) -> dict[str, Speeds]:
    lengths = [length for length in LENGTHS if length <= args.tokens]
    steps, model = round(args.tokens / STEP_TOKENS) + 2, open_model(folder, args.threads)
    both = layer_times(partial(sweep_coeld, model), steps)
    times = {f"coeld, {bits}-bit cache": both[:, at] for at, bits in enumerate(KV_BITS)}
    if program := os.environ.get("IK_SWEEP_BENCH"):
        peer = partial(sweep_peer, program, folder, args.threads)
        cache = args.peer_cache or faster_cache(peer, min(steps, TRIAL_STEPS))
        times[f"ik_llama.cpp, {cache} cache"] = layer_times(partial(peer, cache), steps)
    print(f"| prefill; decode, tok/s | {' | '.join(f'{length:,}' for length in lengths)} |")
    print("|---" * (1 + len(lengths)) + "|")
    results = {}
    for engine, layer in times.items():
        results[engine] = speeds(layer, lengths)
        cells = (f"{prefill:.1f}; {decode:.2f}" for prefill, decode in results[engine].values())
        print(f"| {engine} | {' | '.join(cells)} |", flush=True)
    return results


def main() -> None:
    parser = argparse.ArgumentParser(prog="benchmarks/run context", description=__doc__)
    add = parser.add_argument
    add("--tokens", type=int, choices=LENGTHS, default=LENGTHS[-1], help="the longest prompt")
    add("--threads", type=int, default=2)
    add("--peer-cache", metavar="TYPE", help=f"default: the faster of {' and '.join(PEER_CACHES)}")
    add("--models", type=Path, metavar="DIR", help="keep the models (3.2 GB) here for further runs")
    add("--plot", type=Path, metavar="SVG", help="needs matplotlib")
    args = parser.parse_args()
    if warning := check_preference():
        sys.exit(warning)
    with tempfile.TemporaryDirectory(prefix="coeld-context-") as temporary:
        folder = Path(args.models or temporary).resolve()
        folder.mkdir(parents=True, exist_ok=True)
        results = measure(folder, args)
    if args.plot:
        title = f"Qwen3-30B-A3B's shape in Q4_0, 48 × a layer, {args.threads} threads ({in_use()})"
        plot(title, results, args.plot)


if __name__ == "__main__":
    main()
