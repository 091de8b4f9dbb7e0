"""Prefill and decode with Qwen4's n-gram table on a disk of the lab, against the same in memory.

The model has the widths of Qwen4-35B-A3B and random Q4_0 weights. By default it has 12 of the 40
layers and as large a share of the head, which is about what one of four devices computes; the
layers repeat the weights of four. Its table has 1.2 GB, in as many parts as the real one. Prompts
are random tokens and answers are sampled, so no n-gram repeats. The device has one core.

The lab's `sd` overlaps the latencies of queued reads. `slow card` does 2,000 reads a second, one
after the other, as a microSD card without command queueing does.

All take turns: prompt by prompt, and every few tokens of one answer. Ratios are medians over the
rounds, with their range. `table's share` is the part of the time that went into waiting for rows
and into the thread that reads ahead; the host's noise affects it far less than the ratios.
"""

import argparse
import json
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from unittest.mock import patch

import numpy as np

from benchmarks.distributed.drafts import ask
from coeld.engine.batch import TOKEN_MASK, Segment
from coeld.engine.bench.measure import TokenCollector, finish, open_local
from coeld.engine.ngrams.hashing import row_ids
from coeld.engine.request import Request
from coeld.engine.sampler import Sampler, Sampling
from coeld.importing.formats.gguf import GgufFile
from coeld.store import ngram_table
from coeld.store.ngram_table import PAGE_BYTES, NgramTable
from coeld.store.store import Store
from lab.models import random_hybrids
from lab.models.repeated_layers import import_few, repeated
from lab.network import DISKS, PROFILES, Disk, Lab, Machine, missing

NAME, DISTINCT_LAYERS, DEVICE = "ngrams", 4, "device"
_SHAPES, LAYERS, _HIDDEN, VOCAB = random_hybrids.MODELS["qwen4exp"]
HEAD_ROWS, PART_PAGES = 1 << 20, 1712
PLACES = {"memory": None, **DISKS, "slow card": Disk(2000 * PAGE_BYTES / 1e6)}
TURN_TOKENS = 8

Turns = dict[str, list[tuple[float, float]]]
"""Has the tokens a second and the table's share of the time in each turn, by the table's place."""


def install(store: Store, layers: int) -> None:
    vocab = VOCAB * layers // LAYERS // 256 * 256
    with (
        tempfile.TemporaryDirectory() as folder,
        patch.object(random_hybrids, "TABLE_ROWS_PER_TOKEN", HEAD_ROWS // vocab),
        patch.object(ngram_table, "PART_PAGES", PART_PAGES),
    ):
        random_hybrids.write(path := Path(folder, "few.gguf"), "qwen4exp", DISTINCT_LAYERS, vocab)
        import_few(store, GgufFile(path), f"{NAME}-{layers}", DISTINCT_LAYERS / LAYERS)


class InMemory:
    """Takes the place of the scheduler's RowPrefetcher."""

    def __init__(self, table: NgramTable, store: Store) -> None:
        self._table, pages = table, np.empty(table.bytes, np.uint8)
        for ref, at in zip(table.parts, range(0, table.bytes, table.parts[0].bytes), strict=True):
            assert store.read(ref, [pages[at : at + ref.bytes].data])
        shape = table.bytes // PAGE_BYTES, table.page_rows, table.row_bytes
        self._rows = np.ndarray(shape, np.uint8, pages, strides=(PAGE_BYTES, table.row_bytes, 1))

    def rows(self, requests: Sequence[Request], segments: Sequence[Segment]) -> bytes:
        (request,), (segment,) = requests, segments
        tokens = [key & TOKEN_MASK for key in segment.keys]
        ids = row_ids(self._table, request.tokens[: segment.position], tokens)
        return self._rows[np.divmod(ids, self._table.page_rows)].tobytes()

    def chunk_tokens(self, request: Request, wanted: int) -> int:
        return wanted

    def forget(self, request: Request) -> None:
        pass

    def rest(self) -> None:
        pass


def other_threads_s() -> float:
    return time.process_time() - time.thread_time()


def serve(store: Store, layers: int) -> None:
    """Runs the device: answers each line with the result of one turn."""
    sys.setswitchinterval(0.0005)
    manifest = repeated(store.manifest(f"{NAME}-{layers}"), layers)
    model, rng = open_local(store, manifest, threads=1), np.random.default_rng(0)
    scheduler, on_disk = model.scheduler, model.scheduler.ngrams
    in_memory = InMemory(manifest.ngram_table, store)

    def request(prompt_tokens: int, tokens: int) -> Request:
        prompt = rng.integers(0, manifest.shape.vocab, prompt_tokens).tolist()
        sampler = Sampler(Sampling(2.0, top_k=40, seed=1))
        return Request("r", prompt, tokens, TokenCollector(), sampler=sampler)

    read, waits_s = on_disk.rows, []

    def timed(requests: Sequence[Request], segments: Sequence[Segment]) -> bytes:
        began_s = time.monotonic()
        rows = read(requests, segments)
        waits_s.append(time.monotonic() - began_s)
        return rows

    on_disk.rows = timed
    for phase, place, tokens in map(json.loads, sys.stdin):
        scheduler.ngrams = in_memory if place == "memory" else on_disk
        if phase == "decode" and not scheduler.active:
            scheduler.submit(request(1, 10_000))
        waits_s.clear()
        began_s, others_s = time.monotonic(), other_threads_s()
        if phase == "prefill":
            finish(model, request(tokens, 1))
        else:
            for _ in range(tokens):
                scheduler.turn()
        took_s, table_s = time.monotonic() - began_s, sum(waits_s) + other_threads_s() - others_s
        print(json.dumps((tokens / took_s, table_s / took_s)), flush=True)


def measure(store: Store, arguments: argparse.Namespace) -> tuple[Turns, Turns]:
    """Returns the turns of prefill and of decode."""
    words = [sys.executable, "-m", __spec__.name, "--serve", "--store", store.root]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with Lab([DEVICE], PROFILES["lan"], machines=[Machine()], dilation=1) as lab:
        device = lab.start(DEVICE, [*words, "--layers", str(arguments.layers)], **pipes)

        def by_turns(phase: str, tokens: int, rounds: int) -> Turns:
            turns: Turns = {place: [] for place in PLACES}
            for place in [*PLACES] * rounds:
                lab.equip(DEVICE, Machine(disk=PLACES[place] or DISKS["nvme"]))
                turns[place].append(ask(device, (phase, place, tokens)))
            return turns

        by_turns("prefill", 128, 1)  # warms up
        prefill = by_turns("prefill", arguments.prompt_tokens, arguments.rounds)
        return prefill, by_turns("decode", TURN_TOKENS, arguments.tokens // TURN_TOKENS)


def cells(turns: Turns, place: str) -> str:
    speeds, shares = zip(*turns[place], strict=True)
    if place == "memory":
        return f"{median(speeds):.1f} | |"
    ratios = [own / best for own, (best, _) in zip(speeds, turns["memory"], strict=True)]
    spread = f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
    return f"{median(speeds):.1f} | {spread} | {median(shares):.1%}"


def main() -> int:
    parser = argparse.ArgumentParser(prog="benchmarks/run ngram_table", description=__doc__)
    parser.add_argument("--store", type=Path, help="keep the model here (3.4 GB)")
    parser.add_argument("--layers", type=int, default=12, choices=range(4, LAYERS + 1, 4))
    parser.add_argument("--prompt-tokens", type=int, default=2000)
    parser.add_argument("--rounds", type=int, default=3, help="prompts for each place")
    parser.add_argument("--tokens", type=int, default=128, help="decoded for each place")
    parser.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.serve:
        serve(Store(arguments.store), arguments.layers)
        return 0
    if reason := missing():
        print(f"{reason}.", file=sys.stderr)
        return 2
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the lab is taken down
    with tempfile.TemporaryDirectory() as scratch:
        store = Store(arguments.store or Path(scratch))
        if f"{NAME}-{arguments.layers}" not in store.names():
            install(store, arguments.layers)
        prefill, decode = measure(store, arguments)
    columns = "tok/s | ÷ memory | table's share"
    print(f"| table | prefill {columns} | decode {columns} |")
    print("|---" * 7 + "|")
    for place in PLACES:
        print(f"| {place} | {cells(prefill, place)} | {cells(decode, place)} |")
    return 0


if __name__ == "__main__":
    sys.exit(main())
