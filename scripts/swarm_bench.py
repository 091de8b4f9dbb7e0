"""A model over several devices in the network lab: tokens per second, and where the time goes.

Each device is a real engine process with one thread in a network namespace of its own; the first
is asked. Modes:

    spans      consecutive layers at each device, one span each
    step       everything at each device; all compute each layer together
    parts      the same, but each device holds only its part of every layer
    market     whole daemons, whose memory budgets allow each only its share and a layer more: the
               auction places, and routes go by what the cost model predicts
    encrypted  the same with a key, as users run it (the default; the other modes are unencrypted)

With the profile `loopback`, engines that are placed by hand are on one device, without a switch.
With `rooms`, the first half of the devices and the second are each a `lan`, with `wifi` between.

The prompt is English prose. End-of-sequence tokens are suppressed, so all answers are equally long.
Before each answer one device alone, with the cores of the first, gives the same: ratios are medians
of these pairs.

llama.cpp's RPC, where LLAMA_BENCH names a llama-bench built with it, runs in the same lab: a
server with one thread on each device, llama-bench on the first. Rounds alternate over everything
that is measured, so that a machine that slows down slows down all of it; figures are medians.
"""

import argparse
import json
import math
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from itertools import cycle, islice, permutations
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

import demo
import psutil
from msgspec import structs
from tokenizers import Tokenizer

from coeld.common.ids import Lot, NodeId
from coeld.common.routes import Group, RouteTable, Span
from coeld.common.store.manifest import Manifest
from coeld.common.store.store import Store
from coeld.common.trust.swarm_key import SwarmKey
from tests.harness.engine import Engine
from tests.harness.lab_swarm import LabDevice, swarm_in_lab
from tests.netlab import PROFILES, Lab

GEN_TOKENS, CONTEXT_TOKENS = 64, 2048
WIRED = {"loopback": "lan", "rooms": "lan"}
RPC_PORT = 50052
READY_S = 240.0
TEXT = demo.ROOT / "tests/golden/text.txt"


@dataclass
class Answer:
    """Tokens per second, and where a token's time went."""

    decode: float
    prefill: float
    splits: list[dict[str, float]]


Alone = Callable[[], Answer]


@dataclass
class Runs:
    """What several rounds of one setting measured."""

    decode: list[float] = field(default_factory=list)
    prefill: list[float] = field(default_factory=list)
    splits: list[dict[str, float]] = field(default_factory=list)
    """Of each answer: seconds and bytes per token, by name."""
    memory: list[tuple[int, int]] = field(default_factory=list)
    """After each answer: see `memory_of`."""
    alone: list[Answer] = field(default_factory=list)
    """Of one device, before each of these answers."""

    def add(self, answer: Answer) -> None:
        self.decode.append(answer.decode)
        self.prefill.append(answer.prefill)
        self.splits += answer.splits

    def row(self, *cells: str) -> str:
        speeds = self._speed("decode"), self._speed("prefill")
        mb = ", ".join(f"{median(each) / 1e6:.0f}" for each in zip(*self.memory, strict=True))
        return f"| {' | '.join([*cells, *speeds, mb, self.split()])} |"

    def _speed(self, name: str) -> str:
        values = getattr(self, name)
        ratios = [x / getattr(one, name) for x, one in zip(values, self.alone, strict=False)]
        times = f", × {median(ratios):.2f}" if ratios else ""
        return f"{median(values):.1f} ({min(values):.1f} to {max(values):.1f}){times}"

    def split(self) -> str:
        if not self.splits:
            return ""
        found = {name: median(split[name] for split in self.splits) for name in self.splits[0]}
        return ", ".join(f"{name} {value:.1f}" for name, value in found.items())


def nodes(count: int) -> list[NodeId]:
    return [NodeId(letter * 16) for letter in "abcdefgh"[:count]]


def spans_of(manifest: Manifest, count: int) -> tuple[Span, ...]:
    layers = manifest.shape.layers
    return tuple(
        Span(node, index * layers // count, (index + 1) * layers // count)
        for index, node in enumerate(nodes(count))
    )


def shares_of(manifest: Manifest, count: int, mode: str) -> dict[NodeId, list[Lot]]:
    lots = manifest.demand().lots()
    if mode == "step":
        return dict.fromkeys(nodes(count), lots)
    if mode == "parts":
        devices, experts = enumerate(nodes(count)), manifest.shape.experts
        return {n: [lot for lot in lots if lot.expert * count // experts == i] for i, n in devices}
    return {
        span.device: [lot for lot in lots if span.first <= lot.layer < span.stop]
        for span in spans_of(manifest, count)
    }


@contextmanager
def engines(
    lab: Lab, names: list[str], store: Store, manifest: Manifest, mode: str, answers: int
) -> Iterator[list[Engine]]:
    """An engine on each of these devices of the lab, placed by hand."""
    shares = shares_of(manifest, len(names), mode)
    made: dict[NodeId, Engine] = {}
    try:
        for node, name in zip(shares, names, strict=True):
            start = partial(lab.start, name)
            made[node] = Engine(
                store.root,
                node=node,
                context=CONTEXT_TOKENS,
                start=start,
                host=lab.addresses[name],
                call_deadline_ms=5000,
                patience_s=10.0,
                requests_max=answers,
            )
            made[node].sock.settimeout(READY_S)
        ports = {node: engine.hear("ready")["data_port"] for node, engine in made.items()}
        owners = {
            lot: tuple(node for node, lots in shares.items() if lot in lots)
            for lot in manifest.demand().lots()
        }
        places = dict(zip(shares, map(lab.addresses.get, names), strict=True))
        addresses = {node: (places[node], port) for node, port in ports.items()}
        table = RouteTable(manifest.hash, 1, owners, addresses)
        if mode == "spans" and len(names) > 1:
            spans = spans_of(manifest, len(names))
            table = replace(table, route=spans, spans=spans)
        for node, engine in made.items():
            engine.say("open", model=manifest.name, hash=manifest.hash)
            engine.hear("opened")
            engine.say("load", lots=shares[node], narrow=False)
            engine.hear("loaded")
            engine.say("routes", table=table.to_json())
        if mode != "spans":
            group = Group(tuple(made), (1,) * len(made))
            made[nodes(1)[0]].say("routes", table=replace(table, group=group).to_json())
        yield list(made.values())
    finally:
        for engine in made.values():
            engine.close()


def request_for(store: Store, manifest: Manifest, text: str, prompt_tokens: int) -> dict:
    """The fields of every measured request. A text that is too short is repeated."""
    if manifest.tokenizer is None:
        raise SystemExit(f"{manifest.name} has no tokenizer: borrow one with --vocabulary MODEL")
    tokens = Tokenizer.from_file(str(store.blob_path(manifest.tokenizer))).encode(text).ids
    return {
        "prompt": [*islice(cycle(tokens), prompt_tokens)],
        "max_tokens": GEN_TOKENS,
        "logit_bias": {str(token): -100 for token in manifest.eos_tokens},
        "temperature": 0,
        "cache_prompt": False,
    }


def ask(engine: Engine, ident: str, request: dict, answers: int) -> list[dict]:
    """How each of several answers at the same time ended."""
    for number in range(answers):
        engine.generate(f"{ident}-{number}", **request)
    found = [engine.hear("done", "error") for _ in range(answers)]
    assert all(done["ev"] == "done" for done in found), found
    return found


def answering(engine: Engine, arguments: argparse.Namespace) -> Callable[[], Answer]:
    """After a first answer, which opens connections and warms caches."""

    def answer() -> Answer:
        found = ask(engine, str(time.monotonic_ns()), arguments.request, arguments.answers)
        assert all(done["completion_tokens"] == GEN_TOKENS for done in found), found
        decode = sum((done["completion_tokens"] - 1) / done["decode_s"] for done in found)
        prefill = sum(done["prompt_tokens"] / done["prefill_s"] for done in found) / len(found)
        return Answer(decode, prefill, [*map(split_of, found)])

    answer()
    return answer


def split_of(done: dict) -> dict[str, float]:
    """Milliseconds and kilobytes per decoded token."""
    split, steps = done["decode_split"], done["completion_tokens"] - 1
    found = {name[:-2]: 1000 * split[name] / steps for name in split if name.endswith("_s")}
    return found | {"KB": (split["sent_bytes"] + split["received_bytes"]) / steps / 1000}


def memory_of(lab: Lab) -> tuple[int, int]:
    """Resident bytes of all its processes; and of these, files that the system may take back."""
    found = [psutil.Process(pid).memory_info() for name in lab.addresses for pid in lab.pids(name)]
    return sum(each.rss for each in found), sum(each.shared for each in found)


def lay_out(lab: Lab, profile: str) -> None:
    names = list(lab.addresses)
    first = names[: len(names) // 2]
    for a, b in permutations(names, 2):
        if profile == "rooms" and (a in first) != (b in first):
            wifi = PROFILES["wifi"]
            lab.link(a, b, **asdict(wifi.link) | {"rate_bps": wifi.port_bps})


def run_market(
    key: SwarmKey | None,
    manifest: Manifest,
    profile: str,
    count: int,
    arguments: argparse.Namespace,
    runs: Runs,
    alone: Alone,
) -> None:
    """Daemons that organise themselves; the first one is asked."""
    demand = manifest.demand()
    share = min(demand.layers, demand.layers // count + 1) * demand.experts * demand.lot_bytes
    budget_mb = math.ceil((demand.trunk_bytes + share) / 1e6)
    sizes, context = [budget_mb] * count, f"context_tokens = {CONTEXT_TOKENS}"
    with (
        tempfile.TemporaryDirectory() as folder,
        swarm_in_lab(
            Path(folder),
            sizes,
            WIRED.get(profile, profile),
            manifest.name,
            cpu=arguments.cpu[0],
            key=key,
            engine=context,
        ) as devices,
    ):
        lay_out(devices[0].lab, profile)
        demo.wait_quiet(devices)
        complete(devices[0], arguments.request)
        demo.wait_quiet(devices)  # links have been measured now: routes may follow
        for _ in range(arguments.repeats):
            runs.alone.append(alone())
            usage = complete(devices[0], arguments.request)
            done = usage | usage["x_coeld"]
            prefill = done["prompt_tokens"] / done["prefill_s"]
            runs.add(Answer(done["decode_tokens_per_s"], prefill, [split_of(done)]))
            runs.memory.append(memory_of(devices[0].lab))


def complete(device: LabDevice, request: dict) -> dict:
    """The usage of a greedy completion."""
    body = {"model": device.model, **request}
    with closing(demo.UnixConnection(device.socket)) as connection:
        connection.timeout = READY_S
        headers = {"Content-Type": "application/json"}
        connection.request("POST", "/v1/completions", json.dumps(body), headers)
        answer = json.loads(connection.getresponse().read())
    if "usage" not in answer:
        raise SystemExit(f"the answer failed: {answer}")
    return answer["usage"]


def run_llama(lab: Lab, program: Path, arguments: argparse.Namespace, runs: Runs) -> None:
    """llama-bench on the first device, rpc servers on all."""
    folder = program.parent
    server = next(p for name in ("rpc-server", "ggml-rpc-server") if (p := folder / name).exists())
    servers = [
        lab.start(name, [server, "-H", ip, "-p", str(RPC_PORT), "-t", "1"],
                  stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        for name, ip in lab.addresses.items()
    ]  # fmt: skip
    time.sleep(1)
    where = ",".join(f"{ip}:{RPC_PORT}" for ip in lab.addresses.values())
    command = [program, "-m", arguments.gguf, "-t", "1", "-p", arguments.prompt]
    command += ["-n", GEN_TOKENS, "-r", "2", "-ngl", "99", "--rpc", where, "-o", "json"]
    name = next(iter(lab.addresses))
    process = lab.start(name, command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    out, _ = process.communicate()
    for each in servers:
        each.kill()
        each.wait()
    if process.returncode:
        raise SystemExit(f"{program} ended with {process.returncode}")
    for row in json.loads(out):
        (runs.decode if row["n_gen"] else runs.prefill).append(float(row["avg_ts"]))


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--model", default=demo.GRANITE, help="a name, or its unique prefix")
    parser.add_argument("--text", type=Path, default=TEXT, help="where the prompt is taken from")
    parser.add_argument("--vocabulary", help="whose tokenizer to use for a model without one")
    parser.add_argument("--gguf", type=Path, help="the same for llama.cpp")
    parser.add_argument("--devices", default="2,3")
    parser.add_argument("--profiles", default="lan,wifi")
    parser.add_argument("--modes", default="encrypted")
    parser.add_argument("--prompt", type=int, default=128, help="tokens")
    parser.add_argument(
        "--cpu",
        type=lambda text: [*map(float, text.split(","))],
        default=[0],
        help="cores of each device (0 = no limit); placed by hand also 0.3,0.3,0.6",
    )
    parser.add_argument(
        "--answers",
        type=int,
        default=1,
        help="at the same time, if placed by hand: their decode speeds together",
    )
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--repeats", type=int, default=2, help="answers per round")
    return parser.parse_args()


def tell(key: tuple[str, ...], runs: Runs) -> None:
    """How far it is."""
    words = [*key, f"decode {runs.decode[-1]:.1f}, prefill {runs.prefill[-1]:.1f}", runs.split()]
    print(*words, file=sys.stderr, flush=True)


def resolve(store: Store, model: str) -> str:
    """The full name of an installed model; Granite is installed on demand."""
    names = sorted({*store.names(), demo.GRANITE})
    matches = [model] if model in names else [name for name in names if name.startswith(model)]
    if len(matches) != 1:
        raise SystemExit(f"--model {model}: choose one of {', '.join(matches or names)}")
    demo.install(matches[0])
    return matches[0]


def with_words(store: Store, model: str, vocabulary: str | None) -> Manifest:
    """An installed model, under another name with the tokenizer of another one if that is named."""
    manifest = store.manifest(model)
    if vocabulary:
        words = store.manifest(vocabulary).tokenizer
        manifest = structs.replace(manifest, name=f"{manifest.name}-words", tokenizer=words)
        store.save(manifest)
    return manifest


def settings(arguments: argparse.Namespace) -> Iterator[tuple[str, int, str]]:
    """Profile, number of devices, mode; for one device the modes are the same, and one will do."""
    modes = arguments.modes.split(",")
    llama = ["llama"] if arguments.gguf and os.environ.get("LLAMA_BENCH") else []
    for profile in arguments.profiles.split(","):
        for count in map(int, arguments.devices.split(",")):
            for mode in [*(modes if count > 1 else modes[:1]), *llama]:
                yield profile, count, mode


def run(
    mode: str,
    profile: str,
    count: int,
    store: Store,
    manifest: Manifest,
    arguments: argparse.Namespace,
    runs: Runs,
    alone: Alone,
) -> None:
    """One setting, once."""
    if mode in ("market", "encrypted"):
        key = demo.new_key() if mode == "encrypted" else None
        run_market(key, manifest, profile, count, arguments, runs, alone)
        return
    names = [f"d{n}" for n in range(1, count + 1)]
    with Lab(names, PROFILES[WIRED.get(profile, profile)]) as lab:
        lay_out(lab, profile)
        for name, cpu in zip(names, cycle(arguments.cpu)):
            lab.limit(name, cpu)
        if mode == "llama":
            run_llama(lab, Path(os.environ["LLAMA_BENCH"]), arguments, runs)
            return
        names = names[:1] * count if profile == "loopback" else names
        with engines(lab, names, store, manifest, mode, arguments.answers) as made:
            answer = answering(made[0], arguments)
            for _ in range(arguments.repeats):
                runs.alone.append(alone())
                runs.add(answer())
                runs.memory.append(memory_of(lab))


@contextmanager
def one_device(store: Store, manifest: Manifest, arguments: argparse.Namespace) -> Iterator[Alone]:
    with Lab(["alone"], PROFILES["lan"]) as lab:
        lab.limit("alone", arguments.cpu[0])
        with engines(lab, ["alone"], store, manifest, "spans", arguments.answers) as (engine,):
            yield answering(engine, arguments)


def main() -> None:
    arguments = parse()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that labs are taken down
    store = Store(Path(os.environ["COELD_STORE"]))
    manifest = with_words(store, resolve(store, arguments.model), arguments.vocabulary)
    arguments.request = request_for(store, manifest, arguments.text.read_text(), arguments.prompt)
    found: dict[tuple[str, ...], Runs] = {}
    with one_device(store, manifest, arguments) as alone:
        for profile, count, mode in [*settings(arguments)] * arguments.rounds:
            key = profile, str(count), "one device" if count == 1 and mode != "llama" else mode
            runs = found.setdefault(key, Runs())
            run(mode, profile, count, store, manifest, arguments, runs, alone)
            tell(key, runs)
    print(
        "| model | network | devices | mode | decode tok/s | prefill tok/s | MB, of them files |",
        "ms, KB a token |",
    )
    print("|---|---|---|---|---|---|---|---|")
    for key in sorted(found):
        print(found[key].row(manifest.name, *key))


if __name__ == "__main__":
    main()
