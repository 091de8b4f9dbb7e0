"""Prefill speed against KL divergence with pruning by depth: Granite on one device and on four.

It uses the schedules that ship with coeld, and has two steps. Each keeps its results in --folder,
and is skipped if they are there:

    quality   measures the KL divergence on held-out prompts (lab/engines/held_out.py), with the
              devices in this process
    speed     times a prompt on encrypted daemons in the lab, exact and with each budget by turns

Four devices form a tensor-parallel group. Exits with status 1 if the mean KL divergence of a kind
of prompt exceeds its budget.
"""

import argparse
import json
import os
import signal
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import cache, partial
from itertools import product
from pathlib import Path
from statistics import mean, median

from benchmarks.distributed.swarm import (
    CONTEXT_TOKENS,
    PI_SPEED,
    SPEED_HELP,
    TEXT,
    request_for,
    swarm,
    timed,
)
from coeld.engine.serving.bench.measure import open_local
from coeld.engine.serving.open_model import OpenModel
from coeld.engine.serving.pruning.pruner import Pruner
from coeld.store.store import Store, default_store
from lab.daemons import driver
from lab.daemons.lab_swarm import group_size
from lab.daemons.traffic import LAYOUTS, swarm_as, traffic_of
from lab.engines import held_out
from lab.engines.row_codecs import shared_out
from lab.network import Machine, missing

STORE = Store(default_store())
WARM_UP_TOKENS = 256
"""A first prompt of this length lets the devices measure their links."""


@cache
def alone(name: str) -> OpenModel:
    return open_local(STORE, STORE.manifest(name), 1)


@cache
def references(name: str, text: Path, count: int) -> list[held_out.Reference]:
    return held_out.references(alone(name), text.read_text(), count)


def pruner_of(model: OpenModel) -> Pruner:
    """Return the pruner of a device whose state is empty."""
    pruner = Pruner(model, Path(os.devnull), lambda _state: None)
    if not pruner.schedules:
        raise driver.Failed(f"no schedules ship for this {model.manifest.name}: install it anew")
    return pruner


def quality(arguments: argparse.Namespace, devices: int, budget: float) -> dict[str, list[float]]:
    """Return the mean KL divergence of each answer, by the kind of its prompt."""
    prompts, found = references(arguments.model, arguments.text, arguments.count), defaultdict(list)
    group = partial(shared_out, STORE, "tensor", arguments.model, devices)
    with group() if devices > 1 else nullcontext(alone(arguments.model)) as model:
        pruner = pruner_of(model)
        for reference in prompts:
            found[reference.kind].append(held_out.divergence(model, pruner, reference, budget))
    return found


@contextmanager
def lab_prefills(
    devices: int,
    tokens: int,
    speed: float = PI_SPEED,
    profile: str = "lan",
    model: str = driver.GRANITE,
) -> Iterator[Callable[[str, float], float]]:
    """Start daemons in the lab. Yield a function that returns the seconds to prefill so many
    tokens of a text with a budget."""
    manifest, mode = STORE.manifest(model), "tensor" if devices > 1 else "auto"

    def request(text: str) -> dict:
        return request_for(STORE, manifest, text[: 10 * tokens], tokens, 1)

    def prefill_s(text: str, budget: float) -> float:
        usage = timed(device, request(text) | {"x_coeld": {"kl_budget": budget}})
        print(devices, budget, usage["prefill_s"], usage["prefill_split"], file=sys.stderr)
        return usage["prefill_s"]

    machines = [Machine(speed)] * devices
    warm_up = request_for(STORE, manifest, TEXT.read_text(), min(tokens, 256), 1)
    engine = {"context_tokens": max(CONTEXT_TOKENS, tokens + 1)}
    with swarm(manifest, warm_up, machines, profile, mode, engine=engine) as device:
        if devices > 1 and group_size(device) != devices:
            raise driver.Failed(f"the devices formed a group of {group_size(device)}")
        yield prefill_s


def speed(arguments: argparse.Namespace, devices: int) -> dict[str, list[float]]:
    """Return the seconds of each prefill, by budget."""
    text, found = arguments.text.read_text(), defaultdict(list)
    setting = arguments.prompt, arguments.speed, arguments.profile, arguments.model
    with lab_prefills(devices, *setting) as prefill_s:
        for budget in [0.0, *arguments.budgets] * arguments.repeats:
            found[str(budget)].append(prefill_s(text, budget))
    return found


def traffic(arguments: argparse.Namespace) -> None:
    """Print what three daemons send for one prompt in each layout, exact and with each budget."""
    manifest, text = STORE.manifest(arguments.model), arguments.text.read_text()
    engine = {"context_tokens": max(arguments.traffic) + 1, "call_deadline_ms": 30_000}
    print("| layout | tokens | `kl_budget` | activations, MB | KV copies, MB | interfaces, MB |")
    print("|---" * 6 + "|")
    for layout in arguments.layouts:
        with (
            tempfile.TemporaryDirectory() as folder,
            swarm_as(
                layout, Path(folder), 3, manifest.name, arguments.profile, engine=engine
            ) as made,
        ):
            if layout == "group" and group_size(made[0]) != 3:
                raise driver.Failed(f"the devices formed a group of {group_size(made[0])}")
            for index, tokens in enumerate([WARM_UP_TOKENS, *arguments.traffic]):
                part = text[10 * index :][: 10 * tokens]  # no prompt may find another's pages
                prompt = request_for(STORE, manifest, part, tokens, 1)["prompt"]
                for budget in [0.0, *arguments.budgets] if index else [0.0]:
                    found = traffic_of(made, made[0], prompt, 1, x_coeld={"kl_budget": budget})
                    wire = found.usage["wire"]
                    sizes = wire["activation_bytes"], wire["kv_copy_bytes"], found.carried_bytes
                    cells = " | ".join(f"{size / 1e6:.1f}" for size in sizes)
                    if index:
                        print(f"| {layout} | {tokens:,} | {budget:g} | {cells} |", flush=True)


def quality_table(arguments: argparse.Namespace) -> int:
    is_exceeded = False
    for devices, budget in product(arguments.devices, arguments.budgets):
        kls = {kind: mean(each) for kind, each in quality(arguments, devices, budget).items()}
        cells = ", ".join(f"{kind} {kl:.3f}" for kind, kl in kls.items())
        print(f"devices {devices}, budget {budget:g}: {cells}", flush=True)
        is_exceeded |= max(kls.values()) > budget
    return int(is_exceeded)


def kept(path: Path, measure: Callable[[], dict[str, list[float]]]) -> dict[str, list[float]]:
    if not path.exists():
        path.write_text(json.dumps(measure()))
    return json.loads(path.read_text())


def plot(rows: dict[tuple[int, float], tuple[float, dict[str, float]]], path: Path) -> None:
    import matplotlib.pyplot as plt

    plt.rcParams |= {"svg.fonttype": "none", "axes.spines.top": False, "axes.spines.right": False}
    figure, axes = plt.subplots(figsize=(6.4, 3.6), layout="constrained")
    for devices in dict.fromkeys(devices for devices, _budget in rows):
        own = {budget: row for (count, budget), row in rows.items() if count == devices}
        points = [(mean(kls.values()), gain) for gain, kls in own.values()]
        label = "one device" if devices == 1 else f"{devices} devices"
        (line,) = axes.plot(*zip((0, 1), *points, strict=True), "o-", label=label)
        for (budget, (gain, kls)), point in zip(own.items(), points, strict=True):
            axes.hlines(gain, min(kls.values()), max(kls.values()), line.get_color(), alpha=0.4)
            axes.annotate(f"{budget:g}", point, (-4, 5), textcoords="offset points", ha="right")
    axes.set_xlabel("measured KL, nats per token (bars: kinds of prompt; labels: kl_budget)")
    axes.set_ylabel("prefill speed over exact")
    axes.legend(frameon=False, loc="lower right")
    figure.savefig(path, metadata={"Date": None, "Creator": None})


def run(arguments: argparse.Namespace) -> int:
    folder, rows = arguments.folder, {}
    for devices in arguments.devices:
        times = kept(folder / f"speed-{devices}.json", partial(speed, arguments, devices))
        for budget in arguments.budgets:
            pairs = zip(times["0.0"], times[str(budget)], strict=True)
            path = folder / f"quality-{devices}-{budget}.json"
            kls = kept(path, partial(quality, arguments, devices, budget))
            gain = median(exact / pruned for exact, pruned in pairs)
            rows[devices, budget] = gain, {kind: mean(each) for kind, each in kls.items()}
    print(f"| devices | `kl_budget` | prefill speed | {' | '.join(kls)} |")
    print("|---" * (3 + len(kls)) + "|")
    for (devices, budget), (gain, means) in rows.items():
        cells = " | ".join(f"{kl:.3f}" for kl in means.values())
        print(f"| {devices} | {budget:g} | × {gain:.2f} | {cells} |")
    if arguments.svg:
        plot(rows, arguments.svg)
    return int(any(max(kls.values()) > budget for (_n, budget), (_gain, kls) in rows.items()))


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="benchmarks/run pruning",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--model", default=driver.GRANITE, help="one whose schedules ship")
    parser.add_argument("--text", type=Path, default=TEXT, help="prose")
    parser.add_argument("--budgets", type=float, nargs="+", default=[0.01, 0.03, 0.07])
    parser.add_argument("--devices", type=int, nargs="+", choices=(1, 2, 4), default=[1, 4])
    parser.add_argument("--profile", default="lan", help="the lab's links")
    parser.add_argument("--speed", type=float, default=PI_SPEED, help=SPEED_HELP)
    parser.add_argument("--prompt", type=int, default=1024, help="tokens of the timed prompt")
    parser.add_argument("--repeats", type=int, default=3, help="of each timed prompt")
    parser.add_argument("--count", type=int, choices=(1, 2, 3), default=3, help="prompts per kind")
    parser.add_argument("--folder", type=Path, help="default: a temporary one")
    parser.add_argument("--svg", type=Path, help="plot speed against KL; needs matplotlib")
    parser.add_argument(
        "--traffic", type=int, nargs="+", metavar="TOKENS", help="only count the bytes of daemons"
    )
    parser.add_argument(
        "--layouts", nargs="+", choices=LAYOUTS, default=LAYOUTS[:2], help="of --traffic"
    )
    parser.add_argument("--quality", action="store_true", help="only measure the KL divergence")
    arguments = parser.parse_args()
    driver.install(arguments.model)
    if arguments.quality:
        return quality_table(arguments)
    if reason := missing():
        print(f"{reason}.", file=sys.stderr)
        return 2
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that labs are taken down
    if arguments.traffic:
        traffic(arguments)
        return 0
    with tempfile.TemporaryDirectory() as folder:
        arguments.folder = arguments.folder or Path(folder)
        arguments.folder.mkdir(exist_ok=True)
        return run(arguments)


if __name__ == "__main__":
    sys.exit(main())
