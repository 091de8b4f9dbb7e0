"""A model over several devices in the lab: tokens per second, and where the time goes.

Each device is an encrypted daemon with one core of its own, under time dilation (lab/network).
All figures are in the devices' virtual time. The coordinator is asked. Modes:

    auto      the swarm chooses its layout
    tensor    swarm.spans = false: only tensor parallelism, chosen while the links are a cable's
    pipeline  the swarm settles on links too slow for tensor parallelism; then they are restored

The profile `rooms` has two halves that are each a `lan`, with `wifi` between them.

`--model qwen3-48-layers` is the shape of Qwen3-30B-A3B with random Q4_0 weights. Its layers repeat
the weights of four, which each engine loads once and which far exceed a CPU's cache. With fewer
layers, the vocabulary shrinks too, so that the head keeps its share of a token.
`qwen3-4b-36-layers` is the dense Qwen3-4B in the same way, with the types of its Q4_K_M file.

The prompt is English prose. End-of-sequence tokens are suppressed, so all answers are equally long.
Before each answer, one device like the first gives the same answer alone: ratios are medians of
these pairs.
"""

import argparse
import json
import math
import os
import re
import signal
import sys
import tempfile
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import asdict, dataclass, field
from itertools import cycle, islice, permutations, product
from pathlib import Path
from statistics import mean, median

import psutil
from msgspec import structs
from tokenizers import Tokenizer

from benchmarks.distributed.conditions import print_layout, unstarved
from coeld.importing.formats.gguf import GgufFile
from coeld.planning.shape import parse_shape
from coeld.planning.toml_file import shipped
from coeld.store.manifest import Manifest
from coeld.store.store import Store
from coeld.ui.swarm_report.answers import split_s
from lab.daemons import driver
from lab.daemons.agents import Section
from lab.daemons.lab_swarm import LabDevice, drain, group_size, swarm_in_lab
from lab.models import random_gguf
from lab.models.importing import import_file
from lab.models.repeated_layers import import_few, repeated
from lab.models.replicas import Replica
from lab.network import DISKS, PROFILES, Lab, Machine, missing
from lab.network.__main__ import speeds_of

MODES = ("auto", "tensor", "pipeline")
SHAPE = re.compile(r"qwen3-(\d+)-layers")
DISTINCT_LAYERS = 4
"""Each engine loads its own copy, and twelve must fit in 24 GB."""
DENSE_SHAPE = re.compile(r"qwen3-4b-(\d+)-layers")
DISTINCT_DENSE_LAYERS = 4
"""Half of these have wider types, as in the whole file."""
CONTEXT_TOKENS = 2560
SETTLING_LINKS = {"pipeline": {"delay_s": 0.005}, "tensor": asdict(PROFILES["lan"].link)}
ENGINE = {"context_tokens": CONTEXT_TOKENS, "requests_max": 16}
PI_SPEED = 0.75
"""This share of a recent server's core decodes at least as fast as a Raspberry Pi 5."""
SPEED_HELP = "of each device, in host cores; a Pi 5 is 11.4 over the GB/s of one core's decode"
ANSWER_S_MAX = 240.0
TEXT = driver.ROOT / "tests/golden/text.txt"


@dataclass(frozen=True)
class Answer:
    decode: float
    """Tokens per second."""
    prefill: float
    account: dict[str, float] = field(default_factory=dict)
    """Milliseconds and kilobytes per decoded token, by name."""


@dataclass
class Runs:
    """What the rounds of one setting measured."""

    answers: list[Answer] = field(default_factory=list)
    alone: list[Answer] = field(default_factory=list)
    """One device gave these, each just before the swarm's answer."""
    ranks: set[int] = field(default_factory=set)
    memory: list[tuple[int, int]] = field(default_factory=list)
    """After each answer: see `memory_of`."""

    def ratio(self, phase: str) -> float:
        pairs = zip(self.answers, self.alone, strict=True)
        return median(getattr(many, phase) / getattr(one, phase) for many, one in pairs)

    def row(self, *cells: str) -> str:
        ranks = " or ".join(str(count or "none") for count in sorted(self.ranks))
        mb = ", ".join(f"{median(each) / 1e6:.0f}" for each in zip(*self.memory, strict=True))
        speeds = self._speed("decode"), self._speed("prefill")
        return f"| {' | '.join([*cells, ranks, *speeds, mb, self._account()])} |"

    def _speed(self, phase: str) -> str:
        values = [getattr(answer, phase) for answer in self.answers]
        ratio = self.ratio(phase)
        return f"{median(values):.1f} ({min(values):.1f} to {max(values):.1f}), × {ratio:.2f}"

    def _account(self) -> str:
        accounts = [answer.account for answer in self.answers]
        return ", ".join(f"{name} {median(a[name] for a in accounts):.1f}" for name in accounts[0])


def request_for(
    store: Store, manifest: Manifest, text: str, prompt_tokens: int, tokens: int
) -> dict:
    """The body of every measured request. A text that is too short is repeated."""
    if manifest.tokenizer is None:
        raise SystemExit(f"{manifest.name} has no tokenizer: borrow one with --vocabulary MODEL")
    ids = Tokenizer.from_file(str(store.blob_path(manifest.tokenizer))).encode(text).ids
    return {
        "model": manifest.name,
        "prompt": [*islice(cycle(ids), prompt_tokens)],
        "max_tokens": tokens,
        "logit_bias": {str(token): -100 for token in manifest.eos_tokens},
        "temperature": 0,
        "cache_prompt": False,
    }


def complete(device: LabDevice, request: dict) -> dict:
    """The usage of a completion, with the fields of its `x_coeld`."""
    with closing(driver.UnixConnection(device.socket)) as connection:
        connection.timeout = ANSWER_S_MAX * device.lab.dilation
        headers = {"Content-Type": "application/json"}
        connection.request("POST", "/v1/completions", json.dumps(request), headers)
        answer = json.loads(connection.getresponse().read())
    if "usage" not in answer:
        raise driver.Failed(f"the answer failed: {answer}")
    return answer["usage"] | answer["usage"]["x_coeld"]


def timed(device: LabDevice, request: dict) -> dict:
    """`complete` for an answer whose times are reported. Raises Starved."""
    return unstarved(device.lab, lambda: complete(device, request))


def measure(device: LabDevice, request: dict, streams: int = 1) -> Answer:
    """With several streams at once, decode speeds are summed and prefill speeds averaged. Raises
    Starved."""
    with ThreadPoolExecutor(streams) as pool:
        devices, requests = [device] * streams, [request] * streams
        found = unstarved(device.lab, lambda: [*pool.map(complete, devices, requests)])
    decode = sum(usage["decode_tokens_per_s"] for usage in found)
    prefill = mean(usage["prompt_tokens"] / usage["prefill_s"] for usage in found)
    return Answer(decode, prefill, account_of(found[0]))


def account_of(usage: dict) -> dict[str, float]:
    """A decoded token on the asked device: its own compute, waiting for the compute of others,
    communication, and the rest, which is scheduling and sampling."""
    split, steps = usage["decode_split"], usage["completion_tokens"] - 1
    account = {name: 1000 * seconds / steps for name, seconds in split_s(usage, "decode").items()}
    return account | {"KB": (split["sent_bytes"] + split["received_bytes"]) / steps / 1000}


def memory_of(lab: Lab) -> tuple[int, int]:
    """Resident bytes of all its processes; and of these, files that the system may take back."""
    found = [psutil.Process(pid).memory_info() for name in lab.addresses for pid in lab.pids(name)]
    return sum(each.rss for each in found), sum(each.shared for each in found)


def wire(lab: Lab, profile: str) -> None:
    """Set every link as the profile says."""
    lab.reset()
    names, wifi = list(lab.addresses), PROFILES["wifi"]
    first = names[: len(names) // 2]
    for a, b in permutations(names, 2):
        if profile == "rooms" and (a in first) != (b in first):
            lab.link(a, b, **asdict(wifi.link) | {"rate_bps": wifi.port_bps})


def budget_mb(manifest: Manifest, count: int, room: float) -> int:
    """For the trunk, and `room` times an equal share of the layers' experts, rounded up."""
    demand = manifest.demand()
    layers = min(demand.layers, math.ceil(room * demand.layers / count))
    return math.ceil((demand.trunk_bytes + layers * demand.experts * demand.lot_bytes) / 1e6)


@contextmanager
def swarm(
    manifest: Manifest,
    request: dict,
    machines: Sequence[Machine],
    profile: str = "lan",
    mode: str = "auto",
    room: float = 1.15,
    dilation: float = 0,
    engine: Section = ENGINE,
    kind: type[LabDevice] = LabDevice,
) -> Iterator[LabDevice]:
    """The coordinator of a swarm that has settled and answered once. Without `machines`, one
    device in real time. Its layout is printed."""
    count = max(1, len(machines))
    with (
        tempfile.TemporaryDirectory() as folder,
        swarm_in_lab(
            Path(folder),
            [budget_mb(manifest, count, room)] * count,
            "lan" if profile == "rooms" else profile,
            manifest.name,
            machines=machines,
            dilation=dilation,
            key=driver.new_key(),
            kind=kind,
            engine=engine,
            swarm={"spans": mode != "tensor"},
        ) as devices,
    ):
        lab = devices[0].lab
        wire(lab, profile)
        for a, b in permutations(lab.addresses, 2) if mode in SETTLING_LINKS else ():
            lab.link(a, b, **SETTLING_LINKS[mode])
        with lab.fast_forward():
            drain(devices)
            usage = complete(devices[0], request | {"max_tokens": 4})  # warms caches
        wire(lab, profile)
        coordinator = next(each for each in devices if each.name == usage["coordinator"])
        print_layout(coordinator)
        yield coordinator


def compare(device: LabDevice, alone: LabDevice, request: dict, streams: int, runs: Runs) -> None:
    """One answer of the single device, then one of the swarm."""
    runs.alone.append(measure(alone, request, streams))
    runs.answers.append(measure(device, request, streams))
    runs.ranks.add(group_size(device))
    runs.memory.append(memory_of(device.lab))


def words(text: str) -> list[str]:
    return text.split(",")


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="benchmarks/run swarm",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--model", default=driver.GRANITE, help="a name, or its unique prefix")
    add("--text", type=Path, default=TEXT, help="where the prompt is taken from")
    add("--vocabulary", help="whose tokenizer to use for a model without one")
    add("--devices", type=lambda text: [*map(int, words(text))], default=[2, 4])
    add("--profiles", type=words, default=["lan"], help=f"of {', '.join(PROFILES)}, rooms")
    add("--modes", type=words, default=["auto"], help=f"of {', '.join(MODES)}")
    add("--speeds", type=speeds_of, default=[1.0], help="of the devices, in host cores: 1,1,0.3")
    add("--disk", choices=DISKS, default="nvme")
    add("--room", type=float, default=1.15, help="all budgets for experts over the model's")
    add("--dilation", type=float, default=0, metavar="K", help="default: twice the total speed")
    add("--prompt", type=int, default=128, help="tokens")
    add("--tokens", type=int, default=64, help="generated")
    add("--answers", type=int, default=1, help="at the same time; their decode speeds add up")
    add("--report", action="store_true", help="only run `coeld bench --swarm` in the last setting")
    add("--rounds", type=int, default=1, help="each starts every swarm anew")
    add("--repeats", type=int, default=3, help="answers per round")
    arguments = parser.parse_args()
    if unknown := {*arguments.modes} - {*MODES} | {*arguments.profiles} - {*PROFILES, "rooms"}:
        parser.error(f"unknown mode or profile: {', '.join(sorted(unknown))}")
    return arguments


def install_shape(store: Store, name: str, layers: int) -> None:
    vocab = random_gguf.VOCAB * layers // random_gguf.LAYERS // 32 * 32
    with tempfile.TemporaryDirectory(dir=store.root) as folder:
        path = Path(folder, f"{name}.gguf")
        random_gguf.write(path, DISTINCT_LAYERS, vocab)
        few = import_few(store, GgufFile(path), name, DISTINCT_LAYERS / random_gguf.LAYERS)
    store.save(structs.replace(repeated(few, layers), version=few.version + 1))


def install_dense_shape(store: Store, name: str, layers: int) -> None:
    whole = parse_shape(shipped("shapes")["Qwen3-4B-Instruct-2507"], name)
    vocab = whole.vocab * layers // whole.layers // 32 * 32
    replica = Replica(structs.replace(whole, layers=DISTINCT_DENSE_LAYERS, vocab=vocab))
    with tempfile.TemporaryDirectory(dir=store.root) as folder:
        few = import_file(store, replica.write(Path(folder, f"{name}.gguf")), name)
    store.save(structs.replace(repeated(few, layers), version=few.version + 1))


def resolve(store: Store, model: str) -> str:
    """The full name of an installed model; Granite and shapes are installed on demand."""
    for pattern, install in (SHAPE, install_shape), (DENSE_SHAPE, install_dense_shape):
        if (shape := pattern.fullmatch(model)) and model not in store.names():
            install(store, model, int(shape[1]))
    names = sorted({*store.names(), driver.GRANITE})
    matches = [model] if model in names else [name for name in names if name.startswith(model)]
    if len(matches) != 1:
        raise SystemExit(f"--model {model}: choose one of {', '.join(matches or names)}")
    driver.install(matches[0])
    return matches[0]


def with_words(store: Store, model: str, vocabulary: str | None) -> Manifest:
    """An installed model, under another name with the tokenizer of another one if that is named."""
    manifest = store.manifest(model)
    if vocabulary:
        tokenizer = store.manifest(vocabulary).tokenizer
        manifest = structs.replace(manifest, name=f"{manifest.name}-words", tokenizer=tokenizer)
        store.save(manifest)
    return manifest


def machines_of(arguments: argparse.Namespace, count: int) -> list[Machine]:
    speeds = islice(cycle(arguments.speeds), count)
    return [Machine(speed, DISKS[arguments.disk]) for speed in speeds]


def run(
    manifest: Manifest, request: dict, arguments: argparse.Namespace
) -> dict[tuple[str, int, str], Runs]:
    """By profile, number of devices and mode."""
    settings = product(arguments.profiles, arguments.devices, arguments.modes)
    found = {setting: Runs() for setting in settings}
    with swarm(manifest, request, machines_of(arguments, 1)) as alone:
        for (profile, count, mode), runs in [*found.items()] * arguments.rounds:
            machines, dilation = machines_of(arguments, count), arguments.dilation
            with swarm(manifest, request, machines, profile, mode, arguments.room, dilation) as one:
                for _ in range(arguments.repeats):
                    compare(one, alone, request, arguments.answers, runs)
                    print(runs.row(profile, str(count), mode), file=sys.stderr, flush=True)
    return found


def report(manifest: Manifest, request: dict, arguments: argparse.Namespace) -> int:
    """`coeld bench --swarm` on the first device."""
    machines = machines_of(arguments, arguments.devices[-1])
    setting = arguments.profiles[-1], arguments.modes[-1], arguments.room, arguments.dilation
    with swarm(manifest, request, machines, *setting) as first:
        command = [driver.COELD, "bench", "--swarm", "--config", first.config]
        command += ["--prompt-tokens", arguments.prompt, "--gen-tokens", arguments.tokens]
        return first.lab.start(first.name, [*command, "--repeats", arguments.repeats]).wait()


def main() -> int:
    arguments = parse()
    if reason := missing():
        print(f"{reason}.", file=sys.stderr)
        return 2
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that labs are taken down
    store = Store(Path(os.environ["COELD_STORE"]))
    manifest = with_words(store, resolve(store, arguments.model), arguments.vocabulary)
    text = arguments.text.read_text()
    request = request_for(store, manifest, text, arguments.prompt, arguments.tokens)
    if arguments.report:
        return report(manifest, request, arguments)
    found = run(manifest, request, arguments)
    print(
        "| model | network | devices | mode | ranks | decode tok/s | prefill tok/s "
        "| MB, of them files | ms, KB a token |"
    )
    print("|---" * 9 + "|")
    for (profile, count, mode), runs in found.items():
        print(runs.row(manifest.name, profile, str(count), mode))
    return 0


if __name__ == "__main__":
    sys.exit(main())
