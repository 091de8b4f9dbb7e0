"""One device: coeld beside llama.cpp and ik_llama.cpp on the same GGUF file.

LLAMA_BENCH and IK_LLAMA_BENCH name their llama-bench programs, built for this CPU. If they are
built for an older one, COELD_KERNELS names coeld's kernels for it, such as avx2. Every round runs
each engine once, so a machine that slows down slows down all of them. Figures are medians.

Engines skip different parts of the last layer, which distorts a model with few layers. Given a
second file with even fewer, the speeds are those of the layers by which the two differ.
"""

import json
import os
import subprocess
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

from lab.daemons.driver import COELD

LENGTHS, GEN_TOKENS = (256, 4096), 32
STREAMS, STREAM_PROMPT_TOKENS, STREAM_GEN_TOKENS = (1, 2, 4, 8, 16), 32, 48
Speeds = dict[str, float]
"""Tokens per second, by what was measured."""


def output(*words: Any) -> str:
    command = [*map(str, words)]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


def run_peer(program: str, gguf: Path, threads: int, ik: bool, only: int | None) -> Speeds:
    common, found = [program, "-m", gguf, "-t", threads, "-r", 1, "-o", "json"], {}
    common += ["-rtr", 1] if ik else []
    for length in [only] if only else LENGTHS:
        decode = (
            ["-n", 0, "-gp", f"{length},{GEN_TOKENS}"] if ik else ["-n", GEN_TOKENS, "-d", length]
        )
        for what, words in (
            ("prefill of", ["-p", length, "-n", 0]),
            ("decode after", ["-p", 0, *decode]),
        ):
            found[f"{what} {length:,}"] = json.loads(output(*common, *words))[0]["avg_ts"]
    batched = Path(program).with_name("llama-batched-bench")
    if batched.exists() and not only:
        sizes = ["-npp", STREAM_PROMPT_TOKENS, "-ntg", STREAM_GEN_TOKENS, "-c", 4096]
        sizes += ["-npl", ",".join(map(str, STREAMS)), "--output-format", "jsonl"]
        lines = output(batched, "-m", gguf, "-t", threads, *sizes).splitlines()
        rows = (json.loads(line) for line in lines if line.startswith("{"))
        found |= {f"{row['pl']} streams": row["speed_tg"] for row in rows}
    return found


def run_coeld(model: list[Any], threads: int, only: int | None) -> Speeds:
    def bench(prompt: int, generated: int, streams: int) -> dict[str, Any]:
        sizes = "--prompt-tokens", prompt, "--gen-tokens", generated, "--streams", streams
        words = "bench", *model, "--threads", threads, "--repeats", 1, "--json", *sizes
        return json.loads(output(COELD, *words))

    found = {}
    for length in [only] if only else LENGTHS:
        speed = bench(length, GEN_TOKENS, 1)
        found[f"prefill of {length:,}"] = speed["prefill_tokens_per_s"]
        found[f"decode after {length:,}"] = speed["decode_tokens_per_s"]
    for count in () if only else STREAMS:
        speed = bench(STREAM_PROMPT_TOKENS, STREAM_GEN_TOKENS, count)
        found[f"{count} streams"] = speed["decode_tokens_per_s"]
    return found


def measure(
    gguf: Path, model: list[Any], threads: int, rounds: int, only: int | None
) -> dict[str, list[Speeds]]:
    engines: dict[str, Callable[[], Speeds]] = {"coeld": partial(run_coeld, model, threads, only)}
    for name, variable in ("ik_llama.cpp", "IK_LLAMA_BENCH"), ("llama.cpp", "LLAMA_BENCH"):
        if program := os.environ.get(variable):
            engines[name] = partial(run_peer, program, gguf, threads, name.startswith("ik"), only)
    runs = [[run() for run in engines.values()] for _ in range(rounds)]
    return dict(zip(engines, map(list, zip(*runs, strict=True)), strict=True))


def print_table(title: str, runs: dict[str, list[Speeds]]) -> None:
    """Beside each peer, the median of coeld's speed over the peer's in the same round."""
    print(f"\n| {title}, tok/s | {' | '.join(runs)} |\n|---|{'---|' * len(runs)}")
    for what in runs["coeld"][0]:
        cells = []
        for engine, rounds in runs.items():
            speeds = [each[what] for each in rounds if what in each]
            ratios = [ours[what] / its for ours, its in zip(runs["coeld"], speeds, strict=False)]
            cell = (
                f"{median(speeds):.0f} ({min(speeds):.0f} to {max(speeds):.0f})" if speeds else ""
            )
            cells.append(
                f"{cell}, × {median(ratios):.2f}" if speeds and engine != "coeld" else cell
            )
        print(f"| {what} | {' | '.join(cells)} |", flush=True)


def plot(title: str, runs: dict[str, list[Speeds]], path: Path) -> None:
    import matplotlib.pyplot as plt  # pip install matplotlib

    plt.rcParams |= {"svg.fonttype": "none", "axes.spines.top": False, "axes.spines.right": False}
    figure, (prefill, decode, streams) = plt.subplots(1, 3, figsize=(10, 3), layout="constrained")
    for at, (engine, rounds) in enumerate(runs.items()):
        speeds = {what: median(each[what] for each in rounds) for what in rounds[0]}
        places = [n + (at - (len(runs) - 1) / 2) * 0.27 for n in range(len(LENGTHS))]
        for axes, what in (prefill, "prefill of"), (decode, "decode after"):
            heights = [speeds[f"{what} {length:,}"] for length in LENGTHS]
            axes.bar_label(axes.bar(places, heights, 0.25, label=engine), fmt="%.0f")
            axes.set_xticks(range(len(LENGTHS)), [f"{what} {length:,}" for length in LENGTHS])
        if "1 streams" in speeds:
            streams.plot(STREAMS, [speeds[f"{n} streams"] for n in STREAMS], f"C{at}o-")
    prefill.set(ylabel="tokens per second")
    streams.set(xlabel="requests at once (decode, all together)", xticks=STREAMS, ylim=0)
    figure.legend(*prefill.get_legend_handles_labels(), loc="outside upper right", ncols=3)
    figure.suptitle(title, x=0.01, ha="left")
    figure.savefig(path, metadata={"Date": None})


def further_layers(deeper: Speeds, shallower: Speeds) -> Speeds:
    return {what: 1 / (1 / speed - 1 / shallower[what]) for what, speed in deeper.items()}


def compare(
    gguf: Path,
    model: str | None,
    threads: int,
    rounds: int,
    svg: Path | None,
    only: int | None = None,
    minus: Path | None = None,
) -> None:
    """`model`: an installed one to run in place of the file itself. `only`: one prompt length, and
    one request at a time. `minus`: a file whose times are subtracted."""

    def measure_file(file: Path) -> dict[str, list[Speeds]]:
        with tempfile.TemporaryDirectory(prefix="coeld-bench-store-") as store:
            words = [model] if model else ["bench", "--store", store]
            if not model:
                output(COELD, "model", "add", file, "--name", *words)
            return measure(file, words, threads, rounds, only)

    title, runs = gguf.stem, measure_file(gguf)
    if minus:
        title, fewer = f"{title} minus {minus.stem}", measure_file(minus)
        runs = {engine: [*map(further_layers, runs[engine], fewer[engine])] for engine in runs}
    print_table(title, runs)
    if svg and not only:
        plot(f"{title}, {threads} threads", runs, svg)
