"""Decode speed with and without a draft head, on encrypted engines in the lab (lab/network).

The model has the shape of Qwen3.6-35B-A3B and random Q4_0 weights. Its 40 layers repeat the weights
of four, which are far larger than a CPU's cache. It writes only tokens with low ids, as English
text mostly has. Its real head runs for every draft, but each drafted token is then replaced by the
right one with a set chance, and else by a wrong one. Prompt lookup is off.

The answers of a round are decoded by turns, pass by pass, so the host's load affects all alike.
Ratios are medians over rounds, with their range. A group's times are the lab's virtual ones, which
need an idle host. A single device's are its CPU time.
"""

import argparse
import json
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import Any

import gguf
import numpy as np
from msgspec import structs

from coeld.engine.batch import DRAFT_TOKENS_MAX
from coeld.engine.bench.measure import TokenCollector
from coeld.engine.distributed.client import Peers
from coeld.engine.distributed.connection import Introduction
from coeld.engine.distributed.server import PeerServer
from coeld.engine.drafter import VOCABULARY_MIN
from coeld.engine.model.draft_head import HeadRunner
from coeld.engine.model.threads import use_threads
from coeld.engine.open_model import OpenModel
from coeld.engine.request import Request
from coeld.engine.sampler import Sampler, Sampling
from coeld.engine.scheduler import Scheduler
from coeld.ids import NodeId
from coeld.importing.draft_head_import import DraftHeadImport
from coeld.importing.formats.checkpoint import Checkpoint, Tensor
from coeld.store.store import Store
from coeld.trust.listener import SwarmListener
from coeld.trust.swarm_key import SwarmKey, new_key
from coeld.wire.routes import RouteTable
from lab.engines import trusted
from lab.engines.layouts import layout_of, lots_of
from lab.models.draft_heads import Rigged
from lab.models.importing import quiet
from lab.models.random_gguf import EMBEDDING_GAIN, Type, random_tensor, tensor_bytes
from lab.models.random_hybrids import FLOATS, MODELS
from lab.models.repeated_layers import import_few, repeated
from lab.network import PROFILES, Lab, Machine, missing

NAME, DISTINCT_LAYERS, PROMPT_TOKENS = "drafting", 4, 16
LATE_SHARE_MAX = 0.02
SHAPES, LAYERS, HIDDEN, VOCAB = MODELS["qwen35moe"]


class RandomFile(Checkpoint):
    """A GGUF file of some layers and a draft head, whose weights are drawn as they are read."""

    kind, source, licence = "gguf", "random weights", "none"

    def __init__(self) -> None:
        super().__init__()
        keys, shapes, layers = SHAPES(DISTINCT_LAYERS, VOCAB)
        keys |= {"block_count": DISTINCT_LAYERS + 1, "nextn_predict_layers": 1}
        keys |= {"embedding_length": HIDDEN, "context_length": 32_768}
        keys["attention.layer_norm_rms_epsilon"] = 1e-6
        self.config = {f"qwen35moe.{key}": value for key, value in keys.items()}
        self.config["general.architecture"] = "qwen35moe"
        norms = {f"nextn.{name}": (HIDDEN,) for name in ("enorm", "hnorm", "shared_head_norm")}
        layers.append(layers[-1] | norms | {"nextn.eh_proj": (HIDDEN, 2 * HIDDEN)})
        shapes |= {
            f"blk.{at}.{n}": size for at, some in enumerate(layers) for n, size in some.items()
        }
        for name, shape in (shapes | {"token_embd": (VOCAB, HIDDEN)}).items():
            exact = len(shape) == 1 or name.endswith(FLOATS)
            kind = Type.F32 if exact else Type.Q6_K if name == "output" else Type.Q4_0
            self.tensors[name + ".weight" * (not name.endswith(("ssm_a", ".bias")))] = Tensor(
                Path(), shape, 0, tensor_bytes(kind, shape),
                lambda data, kind=kind: gguf.dequantize(data, kind), kind.name,
            )  # fmt: skip
        self._rng = np.random.default_rng(0)

    def vocabulary(self, rows: int) -> None:
        return None

    def read_bytes(self, name: str, start: int = 0, stop: int | None = None) -> np.ndarray:
        (count, *rest), kind = self.tensors[name].shape, Type[self.tensors[name].type]
        rows, gain = min(stop or count, count) - start, EMBEDDING_GAIN if "embd" in name else 1
        values = random_tensor(self._rng, kind, (rows, *rest), gain)
        values = values * np.float32(-0.1) if name.endswith("ssm_a") else values
        data = values.view(np.uint8).reshape(rows if rest else 1, -1)
        if name == "output.weight":
            data[max(0, VOCABULARY_MIN - start) :] = 0
        return data


def install(store: Store) -> None:
    file = RandomFile()
    few = import_few(store, file, "few", DISTINCT_LAYERS / LAYERS)
    with store.lock():
        head = DraftHeadImport(file, few.shape, None, None).run(store, quiet)
    store.save(structs.replace(repeated(few, LAYERS), name=NAME, draft_head=head))


class WithoutLookup(Request):
    def draft(self, token_cost: float, gain_min: float = 0) -> list[int]:
        return []


def serve(
    store: Store, introduction: Introduction, server: PeerServer, listener: SwarmListener
) -> None:
    """Runs a device: prints its id and port, reads all addresses, then answers each line."""
    use_threads(1)
    sys.setswitchinterval(0.0005)
    manifest, node = store.manifest(NAME), introduction.node
    introduction = Introduction(introduction.swarm, manifest.hash, node, introduction.trust)
    model = OpenModel(manifest, store, peers=Peers(introduction, 5.0))
    server.serve(introduction, HIDDEN, model.welcome)
    print(json.dumps((node, listener.port)), flush=True)
    addresses = {NodeId(each): (host, port) for each, port, host in json.loads(input())}
    if len(addresses) == 1:
        time.monotonic = time.process_time
    layout = layout_of(manifest.shape, dict.fromkeys(addresses, manifest.demand().lots()))
    (own,) = (block for block in layout.primary if block.device == node)
    model.experts.load(lots_of(own, manifest.shape.experts))
    model.follow(RouteTable(manifest.hash, layout, addresses))
    print("{}", flush=True)
    schedulers: dict[float, Scheduler] = {}
    for rates, seed, tokens in map(json.loads, sys.stdin):
        for rate in {0, *rates} - schedulers.keys():
            made = schedulers[rate] = Scheduler(model.local, patience_s=10)
            if rate:
                head = HeadRunner(model.local, manifest.draft_head, store)
                made.speculate, made.drafter = True, Rigged(head, [], rate)
        print(
            json.dumps(side_by_side([schedulers[r] for r in (0, *rates)], seed, tokens)), flush=True
        )


def side_by_side(schedulers: list[Scheduler], seed: int, tokens: int) -> list[dict[str, float]]:
    """One answer of each. The first has no drafts, and stays ahead to supply the right tokens."""
    prompt = np.random.default_rng(seed).integers(0, VOCABULARY_MIN, PROMPT_TOKENS).tolist()
    requests, decode_s = [], [0.0] * len(schedulers)
    for scheduler in schedulers:
        sampler = Sampler(Sampling(0.7, top_k=20, seed=seed))
        requests.append(WithoutLookup("r", prompt, tokens, TokenCollector(), sampler=sampler))
        scheduler.submit(requests[-1])
        while not requests[-1].generated:
            scheduler.turn()
        if scheduler.drafter:
            scheduler.drafter.text = requests[0].tokens
    while running := [at for at, scheduler in enumerate(schedulers) if scheduler.active]:
        at = min(running, key=lambda at: requests[at].generated + DRAFT_TOKENS_MAX * (at > 0))
        started_s = time.monotonic()
        schedulers[at].turn()
        decode_s[at] += time.monotonic() - started_s
    assert all(each.tokens == requests[0].tokens for each in requests), "the texts differ"
    return [
        {
            "speed": (tokens - 1) / took_s,
            "drafted": request.stats.drafted_tokens / tokens,
            "head_ms": 1000 * scheduler.drafter.step_s if scheduler.drafter else 0,
            "token_cost": scheduler._draft_cost,
        }
        for scheduler, request, took_s in zip(schedulers, requests, decode_s, strict=True)
    ]


def ask(device: subprocess.Popen[str], message: object) -> Any:
    print(json.dumps(message), file=device.stdin, flush=True)
    return json.loads(device.stdout.readline())


@contextmanager
def devices(store: Store, count: int, profile: str, dilation: float) -> Iterator[subprocess.Popen]:
    """The first of a tensor-parallel group."""
    names, key = [f"d{n}" for n in range(count)], new_key()
    machines = [Machine()] * count if count > 1 else []
    with (
        tempfile.TemporaryDirectory() as folder,
        Lab(names, PROFILES[profile], machines=machines, dilation=dilation * (count > 1)) as lab,
    ):
        started, addresses = [], []
        with lab.fast_forward():
            for name, host in lab.addresses.items():
                words = [
                    sys.executable,
                    "-m",
                    __spec__.name,
                    "--serve",
                    store.root,
                    folder,
                    key,
                    host,
                ]
                pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
                started.append(lab.start(name, words, **pipes))
            for device, host in zip(started, lab.addresses.values(), strict=True):
                addresses.append((*json.loads(device.stdout.readline()), host))
            for device in started:
                ask(device, addresses)
        began_s, late_s = lab.clock.now(), lab.clock.late_s()
        yield started[0]
        lost = (lab.clock.late_s() - late_s) / (lab.clock.now() - began_s)
        if lost > LATE_SHARE_MAX:
            print(f"threads lost {lost:.0%} to the host: raise --dilation", file=sys.stderr)


def rows(device: subprocess.Popen[str], arguments: argparse.Namespace) -> Iterator[str]:
    ask(device, (arguments.rates, 0, 6))  # loads the draft heads, and faults the LM head in
    rounds = []
    for seed in range(1, arguments.rounds + 1):
        rounds.append(ask(device, (arguments.rates, seed, arguments.tokens)))
        print(rounds[-1], file=sys.stderr, flush=True)
    found = dict(zip((0, *arguments.rates), zip(*rounds, strict=True), strict=True))
    for rate in arguments.rates:
        pairs = zip(found[rate], found[0], strict=True)
        ratios = [drafting["speed"] / plain["speed"] for drafting, plain in pairs]
        mid = {key: median(answer[key] for answer in found[rate]) for key in found[0][0]}
        yield (
            f"{rate:.0%} | {median(answer['speed'] for answer in found[0]):.1f} | "
            f"× {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f}) | "
            f"{mid['drafted']:.2f} | {mid['head_ms']:.1f} | {mid['token_cost']:.2f}"
        )


def main() -> int:
    parser = argparse.ArgumentParser(prog="benchmarks/run drafts", description=__doc__)
    parser.add_argument("--store", type=Path, help="keep the model here (3 GB)")
    parser.add_argument("--devices", type=int, nargs="+", default=[1, 4])
    parser.add_argument("--profile", choices=PROFILES, default="lan")
    parser.add_argument("--rates", type=float, nargs="+", default=[0.75, 0.2])
    parser.add_argument("--tokens", type=int, default=128, help="generated")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--dilation", type=float, default=0, help="default: twice the devices")
    parser.add_argument("--serve", nargs=4, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.serve:
        root, folder, key, host = arguments.serve
        with trusted.engine(Path(folder), SwarmKey("s", key), host) as engine:
            serve(Store(Path(root)), *engine)
        return 0
    if reason := missing():
        print(f"{reason}.", file=sys.stderr)
        return 2
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that labs are taken down
    with tempfile.TemporaryDirectory() as scratch:
        if NAME not in (store := Store(arguments.store or Path(scratch))).names():
            install(store)
        print(
            "| devices | right | plain tok/s | speedup | drafted per token | head ms | token cost |"
        )
        print("|---" * 7 + "|")
        for count in arguments.devices:
            with devices(store, count, arguments.profile, arguments.dilation) as first:
                print(*(f"| {count} | {row} |" for row in rows(first, arguments)), sep="\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
