"""Gemma 4 E2B with the published file's tensors and random weights.

The parts `logits` and `peer` compile llama.cpp on first use. FOLDER gets the file and its store,
7 GB, which later runs use again.
"""

import argparse
import json
import resource
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from statistics import median

import numpy as np
import psutil

from benchmarks.distributed.pinned import pinned_swarm
from benchmarks.peer.client import loaded
from benchmarks.single.bench_engines import GEN_TOKENS, output, run_coeld
from coeld.engine.serving.bench.measure import logits_of
from coeld.engine.serving.open_model import OpenModel
from coeld.importing.formats.gguf import GgufFile
from coeld.importing.sources.catalogue import lookup
from coeld.planning.fit import catalogue_shape
from coeld.store.store import Store
from lab.daemons.driver import COELD, Device
from lab.daemons.group import Chat
from lab.models.replicas import Replica, word_tokenizer

NAME, PROMPT_TOKENS, LONG_TOKENS = "gemma-4-e2b", 512, 8000
TOKENS = np.random.default_rng(0).integers(300, 250_000, LONG_TOKENS).tolist()
PARTS = "logits", "peer", "ranks", "plan", "memory"
ATTENTIONS = "flash", "plain"
BUDGET_MB, WAIT_S, ANSWERS = 2000, 1200, 3


def show(what: str, values: Sequence[float]) -> None:
    print(f"{what}: {median(values):.2f} ({min(values):.2f} to {max(values):.2f})", flush=True)


def speeds(device: Device, prompt_tokens: int) -> tuple[float, float]:
    """Return the tokens per second of an answer's prefill and decode."""
    chat = Chat(device, TOKENS[:prompt_tokens], GEN_TOKENS, WAIT_S, cache_prompt=False, top_k=64)
    details = chat.finish().details
    return prompt_tokens / details["prefill_s"], details["decode_tokens_per_s"]


class Benchmark:
    """Each of PARTS is a method."""

    def __init__(self, folder: Path, rounds: int) -> None:
        self._file, self._store = folder / "e2b.gguf", Store(folder / "store")
        self._rounds = range(rounds)
        self._swarm = partial(pinned_swarm, self._store, NAME, BUDGET_MB)

    def install(self, vocabulary: Path | None) -> None:
        if not self._file.exists():
            keys = GgufFile(vocabulary).config.items() if vocabulary else ()
            tokenizer = {key: value for key, value in keys if key.startswith("tokenizer.")}
            replica, unfinished = Replica(catalogue_shape(lookup(NAME))), self._file.with_suffix("")
            replica.write(
                unfinished, tokenizer=tokenizer or word_tokenizer(replica.shape.vocab)
            ).rename(self._file)
        if NAME not in self._store.names():
            output(COELD, "model", "add", self._file, "--name", NAME, "--store", self._store.root)
            used = resource.getrusage(resource.RUSAGE_CHILDREN)
            took_s = used.ru_utime + used.ru_stime
            print(f"import: at most {used.ru_maxrss * 1024 / 1e9:.2f} GB, {took_s:.0f} CPU seconds")

    def logits(self) -> None:
        model, stop = OpenModel(self._store.manifest(NAME), self._store), PROMPT_TOKENS + GEN_TOKENS
        model.hold_everything()
        flash, plain = (self._llama_cpp(attention)["logits"] for attention in ATTENTIONS)
        ours = logits_of(model, TOKENS[:stop], range(PROMPT_TOKENS - 1, stop))
        for name, found in ("coeld", ours), ("llama.cpp with flash attention", flash):
            same = (found.argmax(-1) == plain.argmax(-1)).sum()
            error = (found - plain).std() / plain.std()
            print(f"{name} against llama.cpp: error {error:.2%}, top token {same} of {len(plain)}")

    def peer(self) -> None:
        runs = []
        for _ in self._rounds:
            ours = run_coeld([NAME, "--store", self._store.root], 2, PROMPT_TOKENS).values()
            runs.append([[*ours], *(self._llama_cpp(each)["speeds"] for each in ATTENTIONS)])
        for phase, (ours, *peers) in zip(("prefill", "decode"), np.array(runs).T, strict=True):
            show(f"{phase}, coeld", ours)
            for attention, theirs in zip(ATTENTIONS, peers, strict=True):
                show(f"{phase}, llama.cpp, {attention} attention", theirs)
            show(f"{phase}, ratio to the better", ours / max(peers, key=median))

    def ranks(self) -> None:
        """Only one swarm runs at a time, because an idle device measures its kernels again."""

        def measured(*cpus: str) -> np.ndarray:
            with self._swarm(*cpus) as first:
                return np.median([speeds(first, 256) for _ in range(ANSWERS)], axis=0)

        runs = np.array([[measured("0"), measured("0", "1")] for _ in self._rounds])
        for phase, (alone, together) in zip(("prefill", "decode"), runs.T, strict=True):
            show(f"{phase}, one core", alone)
            show(f"{phase}, two ranks over one", together / alone)

    def plan(self) -> None:
        with self._swarm("0,1") as device:
            words = "--swarm", "--socket", device.socket, "--prompt-tokens", PROMPT_TOKENS, "--json"
            plan = json.loads(output(COELD, "plan", "--model", NAME, *words))
            prefill, decode = np.array([speeds(device, PROMPT_TOKENS) for _ in self._rounds]).T
        planned = PROMPT_TOKENS * 1e6 / plan["time_to_first_token_us"]
        show(f"prefill, planned {planned:.1f} tok/s over measured", planned / prefill)
        planned = plan["tokens_per_s"]
        show(f"decode, planned {planned:.1f} tok/s over measured", planned / decode)

    def memory(self) -> None:
        """The LM head is a mapped file, but counts: every token reads it."""
        with self._swarm("0,1") as device:
            chat = Chat(device, TOKENS, 64, WAIT_S, top_k=64).until(32)
            processes = psutil.Process(device.process.pid), *device.children(with_workers=True)
            maps = [each for process in processes for each in process.memory_maps()]
            chat.finish()
        own = sum(each.anonymous for each in maps)
        weights = sum(each.pss for each in maps if each.path.startswith(str(self._store.root)))
        print(
            f"after {LONG_TOKENS} tokens: {own / 1e9:.2f} GB, and {weights / 1e9:.2f} GB of mapped "
            f"weights; {sum(each.pss for each in maps) / 1e9:.2f} GB with the libraries"
        )

    def _llama_cpp(self, attention: str) -> dict[str, np.ndarray]:
        prompt, answer = TOKENS[:PROMPT_TOKENS], TOKENS[PROMPT_TOKENS:][:GEN_TOKENS]
        with loaded(self._file, threads=2, n_ctx=1024, flash_attn=attention == "flash") as peer:
            peer.prefill(answer)  # to warm up
            prefill, first = peer.prefill(prompt), peer.logits()
            decode, further = peer.decode(answer), peer.logits()
        return {"speeds": np.array([prefill, decode]), "logits": np.vstack([first, further])}


def main() -> None:
    parser = argparse.ArgumentParser(prog="benchmarks/run gemma_edge", description=__doc__)
    parser.add_argument("folder", type=Path, metavar="FOLDER")
    parser.add_argument("--only", nargs="*", choices=PARTS, default=PARTS)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument(
        "--vocabulary", type=Path, help="llama.cpp's ggml-vocab-gemma-4.gguf, for its real memory"
    )
    arguments = parser.parse_args()
    arguments.folder.mkdir(parents=True, exist_ok=True)
    benchmark = Benchmark(arguments.folder.resolve(), arguments.rounds)
    benchmark.install(arguments.vocabulary)
    for part in arguments.only:
        getattr(benchmark, part)()


if __name__ == "__main__":
    main()
