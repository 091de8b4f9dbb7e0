"""Decode speed with and without a draft head, on encrypted engines in the lab.

The model has a real shape and random weights of a Q4_K_M file, with a Q8_0 draft head. Its layers
repeat the weights of four, which are far larger than a CPU's cache. It writes only tokens with low
ids, as English text mostly has. Its real head runs for every draft, but each drafted token is then
replaced by one that is right at a set rate. Prompt lookup is off. Routers are random, so
consecutive tokens share few experts.

The answers of a round are decoded by turns, pass by pass, so the host's load affects all alike.
Ratios are medians over rounds, with their range. Times are the lab's virtual ones, which need an
idle host. The prediction is that of `coeld plan`, from the devices' measured speeds.
"""

import argparse
import json
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random
from statistics import median
from typing import Any

import gguf
import numpy as np
from msgspec import structs

from benchmarks.distributed.conditions import refusing_starved_runs
from coeld.engine.core.request import Request
from coeld.engine.core.sampler import Sampler, Sampling
from coeld.engine.core.scheduler import Scheduler
from coeld.engine.model.batch import DRAFT_TOKENS_MAX, Usage
from coeld.engine.model.threads import use_threads
from coeld.engine.parallel.transport.client import Peers
from coeld.engine.serving.bench.measure import TokenCollector
from coeld.engine.serving.open_model import OpenModel
from coeld.ids import NodeId
from coeld.importing.draft_head_import import DraftHeadImport
from coeld.importing.formats.checkpoint import Checkpoint, Tensor
from coeld.planning.fleet import read_fleet
from coeld.planning.forecast import Forecast, Workload, forecast
from coeld.planning.shape import ShapeFile, parse_shape
from coeld.planning.toml_file import shipped
from coeld.sizing.facts import DRAFT_VOCABULARY_MIN, ModelDemand
from coeld.sizing.lot_sets import members
from coeld.store.store import Store
from coeld.trust.swarm_key import SwarmKey, new_key
from coeld.wire.ipc.kernels import Kernels
from coeld.wire.layout import shares
from coeld.wire.routes import RouteTable
from lab.daemons.lab_swarm import calibration
from lab.engines import trusted
from lab.engines.layouts import layout_of
from lab.models.draft_heads import Rigged
from lab.models.importing import quiet
from lab.models.random_gguf import EMBEDDING_GAIN, Type, random_tensor, tensor_bytes, with_outliers
from lab.models.repeated_layers import import_few, repeated
from lab.models.replicas import Replica
from lab.network import PROFILES, Lab, Machine, missing

SHAPES = "Qwen3.6-35B-A3B", "Qwen4-35B-A3B"
DISTINCT_LAYERS, TABLE_ROWS, PROMPT_TOKENS = 4, 10_000, 16
ROWS_MAX = 4
PI = "raspberry-pi-5"
HEADROOM = 1.3
"""Dilation over the devices' total speed."""
WARMING_TOKENS = 24
"""In these the ranks choose how to wait, and the LM head is read from disk."""
Figures = dict[str, float]


class RandomFile(Checkpoint):
    """A GGUF file of some layers and a draft head, whose weights are drawn as they are read."""

    kind, source, licence = "gguf", "random weights", "none"

    def __init__(self, shape: ShapeFile) -> None:
        super().__init__()
        mixers = (
            structs.replace(each, count=each.count * DISTINCT_LAYERS // shape.layers)
            for each in shape.mixers
        )
        few = structs.replace(shape, layers=DISTINCT_LAYERS, mixers=(*mixers,))
        replica = Replica(structs.replace(few, ngram_rows=TABLE_ROWS), "Q4_K_M")
        self.config = {f"{replica.architecture}.{key}": v for key, v in replica.keys.items()}
        self.config["general.architecture"] = replica.architecture
        for name, (size, listed) in replica.tensors.items():
            kind = Type.Q4_0 if name.endswith("token_embd.weight") else listed
            self.tensors[name] = Tensor(
                Path(), size, 0, tensor_bytes(kind, size),
                lambda data, kind=kind: gguf.dequantize(data, kind), kind.name,
            )  # fmt: skip
        self._rng = np.random.default_rng(0)

    def vocabulary(self, rows: int) -> None:
        return None

    def read_bytes(self, name: str, start: int = 0, stop: int | None = None) -> np.ndarray:
        (count, *rest), kind = self.tensors[name].shape, Type[self.tensors[name].type]
        size = min(stop or count, count) - start, *rest
        gain = EMBEDDING_GAIN if name == "token_embd.weight" else 1
        values = with_outliers(name, kind, size, random_tensor(self._rng, kind, size, gain))
        values = values * np.float32(-0.1) if name.endswith("ssm_a") else values
        data = values.view(np.uint8).reshape(size[0] if rest else 1, -1)
        if name == "output.weight":
            data[max(0, DRAFT_VOCABULARY_MIN - start) :] = 0
        return data


def installed(store: Store, shape_name: str) -> str:
    """Returns the model's name."""
    if (name := f"random-{shape_name.lower()}") not in store.names():
        shape = parse_shape(shipped("shapes")[shape_name], shape_name)
        file = RandomFile(shape)
        few = import_few(store, file, f"{name}-few", DISTINCT_LAYERS / shape.layers)
        with store.lock():
            head = DraftHeadImport(file, few.shape, None, None).run(store, quiet)
        store.save(structs.replace(repeated(few, shape.layers), name=name, draft_head=head))
    return name


# ---- a device ---------------------------------------------------------------------------------


@dataclass(slots=True, eq=False)
class SetDrafts(Request):
    """Has no prompt lookup. It drafts the next `count` tokens of `text`, the last one wrong."""

    text: Sequence[int] = ()
    count: int = 0

    def draft(self, token_cost: float, gain_min: float = 0) -> list[int]:
        draft = [*self.text[len(self.tokens) : len(self.tokens) + self.count]]
        return [*draft[:-1], draft[-1] ^ 1] if draft else []


class Asked:
    """Has a scheduler for each rate of right drafts, and for 0 one without a head."""

    def __init__(self, model: OpenModel, rates: Sequence[float]) -> None:
        self._schedulers = {rate: Scheduler(model.local, patience_s=10) for rate in (0, *rates)}
        for rate, scheduler in self._schedulers.items():
            scheduler.speculate, scheduler.ngrams = True, model.scheduler.ngrams
            scheduler.drafter = Rigged(model.draft_head, rate) if rate else None
        self._text: list[int] = []

    def _begun(self, scheduler: Scheduler, seed: int, tokens: int) -> SetDrafts:
        prompt = Random(seed).sample(range(DRAFT_VOCABULARY_MIN), PROMPT_TOKENS)
        sampler = Sampler(Sampling(0.7, top_k=20, seed=seed))
        scheduler.submit(
            request := SetDrafts("r", prompt, tokens, TokenCollector(), sampler=sampler)
        )
        while request.generated < 2:
            scheduler.turn()
        return request

    def answers(self, seed: int, tokens: int) -> list[Figures]:
        """One answer of each scheduler. The first stays ahead, to supply the right tokens."""
        schedulers = [*self._schedulers.values()]
        requests = [self._begun(scheduler, seed, tokens) for scheduler in schedulers]
        self._text, decode_s = requests[0].tokens, [0.0] * len(schedulers)
        for scheduler in schedulers[1:]:
            scheduler.drafter.follow(self._text, range(len(self._text), PROMPT_TOKENS + tokens))
        while running := [at for at, scheduler in enumerate(schedulers) if scheduler.active]:
            at = min(running, key=lambda at: requests[at].generated + DRAFT_TOKENS_MAX * (at > 0))
            started_s = time.monotonic()
            schedulers[at].turn()
            decode_s[at] += time.monotonic() - started_s
        assert all(each.tokens == self._text for each in requests), "the texts differ"
        return [
            {
                "speed": (tokens - 2) / took_s,
                "drafted": request.stats.drafted_tokens / tokens,
                "head": scheduler.drafter.step_s / scheduler.token_s if scheduler.drafter else 0,
                "verifying": scheduler.times.draft_cost,
            }
            for scheduler, request, took_s in zip(schedulers, requests, decode_s, strict=True)
        ]

    def passes(self, seed: int, tokens: int) -> list[Figures]:
        """Repeat the last answer with passes of 1 to ROWS_MAX rows by turns. Return the median
        milliseconds of their parts."""
        scheduler, found = self._schedulers[0], [[] for _ in range(ROWS_MAX)]
        request = self._begun(scheduler, seed, tokens)
        request.text = self._text
        while request.draft_room >= ROWS_MAX:
            request.count = (request.count + 1) % ROWS_MAX
            usage = request.stats.decode_usage = Usage()
            started_s = time.monotonic()
            scheduler.turn()
            whole_s = time.monotonic() - started_s
            parts_s = usage.trunk_s, usage.wait_s, usage.wire_s
            found[request.count].append((whole_s, *parts_s, whole_s - sum(parts_s)))
        request.cancelled.set()
        scheduler.turn()
        return [(1000 * np.median(each, axis=0)).tolist() for each in found]


@contextmanager
def rank_of_group(
    store: Store, name: str, folder: Path, key: str, host: str
) -> Iterator[tuple[OpenModel, list[Any]]]:
    """Prints its id and port, and reads a line that begins with all addresses. Yields the loaded
    model, and the rest of that line."""
    use_threads(1)
    sys.setswitchinterval(0.0005)
    manifest = store.manifest(name)
    with trusted.engine(folder, SwarmKey("s", key), host) as (introduction, server, listener):
        introduction = replace(introduction, model=manifest.hash)
        model, shape = OpenModel(manifest, store, peers=Peers(introduction, 5.0)), manifest.shape
        server.serve(introduction, shape.residual_width, model.welcome)
        print(json.dumps((introduction.node, listener.port)), flush=True)
        listed, *rest = json.loads(input())
        addresses = {NodeId(node): (host, port) for node, port, host in listed}
        layout = layout_of(shape, dict.fromkeys(addresses, model.demand.lots()))
        own = shares(layout.primary, shape.experts)[introduction.node]
        model.experts.load(members(own, shape.experts))
        last = model.demand.last_layer(own)
        model.follow(RouteTable(manifest.hash, layout, addresses, draft_head=last))
        yield model, rest


def serve(store: Store, name: str, folder: Path, key: str, host: str) -> None:
    """Joins the group, and then answers each line."""
    with rank_of_group(store, name, folder, key, host) as (model, (rates,)):
        model.load_draft_head()
        asked = Asked(model, rates)
        print("{}", flush=True)
        for method, *arguments in map(json.loads, sys.stdin):
            print(json.dumps(getattr(asked, method)(*arguments)), flush=True)


# ---- the lab ----------------------------------------------------------------------------------


def ask(device: subprocess.Popen[str], *message: object) -> Any:
    print(json.dumps(message), file=device.stdin, flush=True)
    return json.loads(device.stdout.readline())


@contextmanager
def group(store: Store, name: str, count: int, args: argparse.Namespace) -> Iterator[Any]:
    """Yields the process of the first device."""
    names, key = [f"d{n}" for n in range(count)], new_key()
    machines, dilation = [Machine(args.speed)] * count, max(1, HEADROOM * count * args.speed)
    with (
        tempfile.TemporaryDirectory() as folder,
        Lab(names, PROFILES[args.profile], machines=machines, dilation=dilation) as lab,
    ):
        started, pipes = {}, {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        with lab.fast_forward():
            for device, host in lab.addresses.items():
                words = "-m", __spec__.name, "--serve", store.root, name, folder, key, host
                started[host] = lab.start(device, [sys.executable, *words], **pipes)
            addresses = [(*json.loads(p.stdout.readline()), host) for host, p in started.items()]
            for process in started.values():
                ask(process, addresses, args.rates)
        first = next(iter(started.values()))
        ask(first, "answers", 0, WARMING_TOKENS)
        with refusing_starved_runs(lab):
            yield first


def kernels_at(speed: float) -> Kernels:
    return Kernels.from_json(json.loads(calibration(speed))["value"])


def predicted(demand: ModelDemand, count: int, args: argparse.Namespace) -> Forecast:
    """Plan one group of devices that have the lab's speeds, and no room for replicas."""
    kernels, budget = kernels_at(args.speed), demand.bytes_of(demand.all_lots) // count
    speeds = dict(zip(("kernel_mb_per_s", "row_mb_per_s"), kernels.speeds(True), strict=True))
    budget += demand.draft_head_bytes + demand.layers * demand.experts * demand.carried_bytes // 2
    link = "wifi" if args.profile == "wifi" else "ethernet"
    own = {
        "cut_us": kernels.cut_us,
        "link": link,
        "budget_bytes": budget,
        "available_bytes": 2 * budget,
    }
    machines = [replace(each, **speeds, **own) for each in read_fleet(f"{count}x{PI}")]
    return forecast(demand, machines, Workload(PROMPT_TOKENS, split=True, spans=False))


def measure(store: Store, name: str, count: int, args: argparse.Namespace) -> None:
    plan = predicted(store.manifest(name).demand(), count, args)
    with group(store, name, count, args) as first:
        rounds = [ask(first, "answers", seed + 1, args.tokens) for seed in range(args.rounds)]
        passes = ask(first, "passes", args.rounds, args.tokens) if args.passes else []
    plain, *drafting = zip(*rounds, strict=True)
    print(
        f"\n{name} on {count}: {median(each['speed'] for each in plain):.1f} tok/s without drafts "
        f"({plan.tokens_per_s:.1f} predicted)\n"
    )
    print("| right | speedup | predicted | drafted per token | a draft; verifying it, of a pass |")
    print("|---" * 5 + "|")
    for rate, answers in zip(args.rates, drafting, strict=True):
        ratios = [one["speed"] / other["speed"] for one, other in zip(answers, plain, strict=True)]
        mid = {key: median(answer[key] for answer in answers) for key in answers[0]}
        print(
            f"| {rate:.0%} | × {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f}) "
            f"| × {plan.drafted_tokens_per_s(rate) / plan.tokens_per_s:.2f} "
            f"| {mid['drafted']:.2f} | {mid['head']:.1%}; {mid['verifying']:.0%} |"
        )
    if passes:
        print("\n| rows | ms | computing | waiting for slower ranks | all-reduces | the rest |")
        print("|---" * 6 + "|")
    for rows, parts in enumerate(passes, 1):
        print(f"| {rows} | {' | '.join(f'{ms:.1f}' for ms in parts)} |")
    sys.stdout.flush()


def main() -> int:
    parser = argparse.ArgumentParser(prog="benchmarks/run drafts", description=__doc__)
    parser.add_argument("--shape", choices=SHAPES, default=SHAPES[0])
    parser.add_argument("--store", type=Path, help="keep the model here (4 GB)")
    parser.add_argument("--devices", type=int, nargs="+", default=[1, 4])
    parser.add_argument("--profile", choices=PROFILES, default="lan")
    parser.add_argument(
        "--speed", type=float, help="of each device, in host cores (default: a Pi 5's)"
    )
    parser.add_argument("--rates", type=float, nargs="*", default=[0.8, 0.6, 0.2])
    parser.add_argument("--tokens", type=int, default=96, help="of each answer")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--passes", action="store_true", help="split the time of 1 to 4 rows")
    parser.add_argument("--serve", nargs=5, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.serve:
        root, name, folder, key, host = args.serve
        serve(Store(Path(root)), name, Path(folder), key, host)
        return 0
    if reason := missing():
        print(f"{reason}.", file=sys.stderr)
        return 2
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that labs are taken down
    args.speed = args.speed or read_fleet(PI)[0].kernel_mb_per_s / kernels_at(1).speeds(True)[0]
    print(f"Each device has {args.speed:.2f} cores of this host.")
    with tempfile.TemporaryDirectory() as scratch:
        store = Store(args.store or Path(scratch))
        name = installed(store, args.shape)
        for count in args.devices:
            measure(store, name, count, args)
    return 0


if __name__ == "__main__":
    sys.exit(main())
