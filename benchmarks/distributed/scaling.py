"""What further devices gain: encrypted swarms in the lab against one device that holds the model.

Each device is about as fast as a Raspberry Pi 5, and each swarm chooses its own layout. Swarm and
single device answer by turns; gains are medians of these pairs. The auction's cost model
predicts the layout that runs, from what the devices have measured of themselves and their links.
The engines have default settings, so ranks also copy their KV caches to their standbys.

With --use, each swarm first answers for that long, so that its devices correct their speeds and
links, which takes one to two minutes. The host's speed drifts, so measured over predicted is then
the median over the last third of that time too, each answer against the prediction just before it.
With --leave, one device is then switched off, and a second row compares the new layout with the
prediction from before it has run. The parts of a decoded token's time go to the standard error.

With --against, each swarm answers by turns with one of another installed checkout instead, and the
table has its speeds over that one's. Every phase is then repeated.
"""

import argparse
import json
import os
import signal
import sys
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from itertools import cycle, groupby
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.distributed.conditions import print_account, ranks_by_stage
from benchmarks.distributed.predictions import Predictor
from benchmarks.distributed.swarm import (
    PI_SPEED,
    SPEED_HELP,
    TEXT,
    complete,
    request_for,
    resolve,
    swarm,
    timed,
)
from coeld.sizing.facts import ModelDemand
from coeld.store.store import Store, default_store
from coeld.ui.swarm_report.answers import split_s
from coeld.wire.status import DaemonStatus
from lab.daemons import driver
from lab.daemons.lab_swarm import Checkout, LabDevice, devices_of
from lab.network import Machine, missing

QWEN = "qwen3-48-layers"
HALF_QWEN = "qwen3-24-layers"
"""Where every device is to have room for the whole model: budgets cannot exceed the host's."""
DENSE_QWEN = "qwen3-4b-36-layers"
DECODE_SIZES = 8, 25
"""Tokens of the prompt and of the answer."""
USE_TOKENS = 48
LEARNING_SHARE = 2 / 3
"""Answers in this first part of --use are not compared with their predictions."""
REPEATED_TOKENS_MAX = 128
"""A prompt of up to this length is measured --repeats times."""
PREFILL_HEADROOM = 1.3
"""Dilation over the devices' total speed: ranks seldom sleep in prefill, so less will do."""


class Row(NamedTuple):
    model: str
    profile: str
    speeds: tuple[float, ...]
    room: float = 1.4
    """The devices' memory for experts, divided by the model's. On Wi-Fi, a swarm uses only as many
    devices as the model needs: three of four at 1.4."""


ROWS = {
    "lan-4": Row(QWEN, "lan", (1, 1, 1, 1)),
    "lan-2": Row(QWEN, "lan", (1, 1)),
    "wifi-4": Row(QWEN, "wifi", (1, 1, 1, 1)),
    "mixed": Row(HALF_QWEN, "lan", (1, 0.5, 0.5, 0.5), room=4),
    "dense-4": Row(DENSE_QWEN, "lan", (1, 1, 1, 1)),
    "granite-4": Row(driver.GRANITE, "lan", (1, 1, 1, 1)),
    "granite-wifi-4": Row(driver.GRANITE, "wifi", (1, 1, 1, 1), room=1.15),
    "granite-2": Row(driver.GRANITE, "lan", (1, 1)),
}

Account = dict[str, float]
"""Milliseconds per token, by part."""
Pairs = dict[str, list[tuple[Account, Account]]]
"""By phase: one device's or the other checkout's, and the swarm's."""
Ratios = dict[str, list[float]]
"""By phase: the measured speeds of some answers over their predictions."""


def dilated_for(device: LabDevice, request: dict) -> AbstractContextManager[None]:
    lab, is_decode = device.lab, request["max_tokens"] > 1
    speed = sum(machine.speed for machine in lab.machines.values())
    return lab.dilated(lab.dilation if is_decode else max(1, PREFILL_HEADROOM * speed))


def account(device: LabDevice, request: dict) -> Account:
    tokens = request["max_tokens"] - 1
    with dilated_for(device, request):
        parts_s = split_s(timed(device, request), "decode" if tokens else "prefill")
    return {name: 1000 * s / (tokens or len(request["prompt"])) for name, s in parts_s.items()}


def measure(
    other: LabDevice, asked: LabDevice, requests: dict[str, dict], args: argparse.Namespace
) -> Pairs:
    """Beside one device, a long prompt is read only once: that takes minutes."""
    found: Pairs = {phase: [] for phase in requests}
    for phase, request in requests.items():
        is_short = len(request["prompt"]) <= REPEATED_TOKENS_MAX
        for _ in range(args.repeats if is_short or args.against else 1):
            found[phase].append((account(other, request), account(asked, request)))
    return found


def predictor_of(device: LabDevice, demand: ModelDemand) -> Predictor:
    return Predictor(DaemonStatus.from_json(device.status()), demand)


def use(device: LabDevice, demand: ModelDemand, requests: dict[str, dict], for_s: float) -> Ratios:
    """Ask for each phase in turn. Decode gets longer answers, so that both have their share."""
    longer = requests | {"decode": requests["decode"] | {"max_tokens": USE_TOKENS}}
    turns, began_s, found = cycle(longer.items()), device.now(), Ratios()
    while (used_s := device.now() - began_s) < for_s:
        phase, request = next(turns)
        if used_s < LEARNING_SHARE * for_s:
            with dilated_for(device, request):
                complete(device, request)
            continue
        sizes = len(request["prompt"]), request["max_tokens"]
        _alone, expected = predictor_of(device, demand).speeds(*sizes)
        found.setdefault(phase, []).append(1000 / sum(account(device, request).values()) / expected)
    for phase, ratios in found.items():
        print(f"{phase} over its prediction: {[round(n, 2) for n in ratios]}", file=sys.stderr)
    for each in device.status()["node"]["members"] if for_s else ():
        print(f"{each['name']}: {each['delivered']}, links {each['links']}", file=sys.stderr)
    return found


def switch_one_off(asked: LabDevice) -> None:
    """Kill another device, and wait for the layout without it."""
    lab, before = asked.lab, asked.wait()["node"]["routes"]["epoch"]
    for pid in lab.pids(next(name for name in reversed(lab.addresses) if name != asked.name)):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)

    def has_moved(status: dict) -> bool:
        node = status["node"]
        is_loaded = all(each["serving"] == each["claimed"] for each in node["members"])
        return node["routes"]["epoch"] > before and driver.covered(status) and is_loaded

    with lab.fast_forward():
        asked.wait(has_moved, driver.DRAIN_S_MAX)


def speeds_and_ratios(both: list[tuple[Account, Account]]) -> tuple[list[float], list[float]]:
    """The swarm's tokens per second in each round, and these over the other's."""
    speeds = [[1000 / sum(each.values()) for each in pair] for pair in both]
    return [ours for _, ours in speeds], [ours / other for other, ours in speeds]


def phases(prompts: list[int]) -> dict[str, tuple[int, int]]:
    return {"decode": DECODE_SIZES} | {f"prefill of {n:,}": (n, 1) for n in prompts}


def report(
    name: str,
    asked: LabDevice,
    pairs: Pairs,
    predictor: Predictor,
    prompts: list[int],
    earlier: Ratios,
) -> None:
    cost = predictor.token(DECODE_SIZES[0])
    print_account("predicted", {part: ns / 1e6 for part, ns in cost._asdict().items()})
    for _alone, parts in pairs["decode"]:
        print_account("measured", parts)
    cells = [name, ranks_by_stage(asked)]
    for phase, both in pairs.items():
        speeds, gains = speeds_and_ratios(both)
        one, many = predictor.speeds(*phases(prompts)[phase])
        expected = f"{many:.1f}, × {many / one:.2f}"
        ratio = median([*earlier.get(phase, ()), *(speed / many for speed in speeds)])
        cells.append(f"{median(speeds):.1f}, × {median(gains):.2f} ({expected}), {ratio:.2f}")
    print(f"| {' | '.join(cells)} |", flush=True)


def report_against(name: str, other: LabDevice, asked: LabDevice, pairs: Pairs) -> None:
    cells = [name, f"{ranks_by_stage(asked)} ({ranks_by_stage(other)})"]
    for speeds, ratios in map(speeds_and_ratios, pairs.values()):
        spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
        cells.append(f"{median(speeds):.1f}, × {median(ratios):.2f} ({spread})")
    print(f"| {' | '.join(cells)} |", flush=True)


def bar(both: list[tuple[Account, Account]], ranks: int) -> Account:
    """The parts of the swarm's median answer; its compute is split at one device's share."""
    by_gain = sorted(both, key=lambda pair: sum(pair[0].values()) / sum(pair[1].values()))
    one, many = by_gain[len(both) // 2]
    share = one["compute"] / ranks
    return {
        f"1/{ranks} of one device's compute": share,
        "repeated work, cold caches": max(0, many["compute"] - share),
        "waiting for slower ranks": many["waiting"],
        "all-reduces": many["network"],
        "scheduling, sampling": many["overhead"],
    }


def plot(pairs: Pairs, ranks: int, path: Path) -> None:
    import matplotlib.pyplot as plt

    plt.rcParams |= {"svg.fonttype": "none", "axes.spines.top": False, "axes.spines.right": False}
    figure, panels = plt.subplots(2, figsize=(8, 3), layout="constrained")
    for axes, phase in zip(panels, pairs, strict=False):
        left, parts = 0.0, bar(pairs[phase], ranks)
        for name, ms in parts.items():
            drawn = axes.barh(phase, ms, left=left, label=name)
            wide = ms > sum(parts.values()) / 25
            axes.bar_label(drawn, [f"{ms:.1f}" * wide], label_type="center")
            left += ms
    panels[-1].set_xlabel("ms per token on the asked device")
    figure.legend(*panels[0].get_legend_handles_labels(), loc="outside right", frameon=False)
    figure.savefig(path, metadata={"Date": None, "Creator": None})


def run(store: Store, model: str, names: list[str], args: argparse.Namespace) -> dict[str, Pairs]:
    manifest, found = store.manifest(resolve(store, model)), {}
    requests = {
        phase: request_for(store, manifest, TEXT.read_text(), *sizes)
        for phase, sizes in phases(args.prompts).items()
    }
    start, demand = partial(swarm, manifest, requests["decode"], engine={}), manifest.demand()

    with nullcontext() if args.against else start([Machine(args.speed)]) as alone:
        for name in names:
            row = ROWS[name]
            machines = [Machine(args.speed * share) for share in row.speeds]
            start_row = partial(start, machines, row.profile, room=row.room, dilation=args.dilation)
            with (
                nullcontext(alone) if alone else start_row(kind=devices_of(args.against)) as other,
                start_row() as asked,
            ):
                earlier = use(asked, demand, requests, args.use)
                predictor = predictor_of(asked, demand)
                found[name] = measure(other, asked, requests, args)
                if args.against:
                    report_against(name, other, asked, found[name])
                    continue
                report(name, asked, found[name], predictor, args.prompts, earlier)
                if args.leave:
                    switch_one_off(asked)
                    predictor = predictor_of(asked, demand)
                    pairs = measure(other, asked, requests, args)
                    report(f"{name}, less one", asked, pairs, predictor, args.prompts, {})
    return found


def installed_checkout(folder: str) -> Checkout:
    path = Path(folder).absolute()
    python = path / ".venv/bin/python"
    if not python.with_name("coeld").exists():
        raise argparse.ArgumentTypeError(f"{path} has no .venv/bin/coeld: run its benchmarks/run")
    return Checkout(path, python)


def main() -> int:
    parser = argparse.ArgumentParser(prog="benchmarks/run scaling", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=ROWS, default=[*ROWS])
    parser.add_argument("--speed", type=float, default=PI_SPEED, help=SPEED_HELP)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--prompts", nargs="*", type=int, default=[512, 2048], metavar="TOKENS")
    parser.add_argument("--use", type=float, default=0, metavar="SECONDS", help="of lab time")
    parser.add_argument("--dilation", type=float, default=0, help="default: twice the total speed")
    parser.add_argument("--leave", action="store_true", help="then switch one device off")
    parser.add_argument("--json", type=Path, help="write all accounts")
    either = parser.add_mutually_exclusive_group()
    either.add_argument("--svg", type=Path, help="plot the account of lan-4; needs matplotlib")
    either.add_argument("--against", type=installed_checkout, metavar="CHECKOUT")
    arguments, found = parser.parse_args(), {}
    if reason := missing():
        print(f"{reason}.", file=sys.stderr)
        return 2
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that labs are taken down
    columns = phases(arguments.prompts)
    heading = "tok/s, gain (predicted), measured over predicted | ranks by stage"
    if arguments.against:
        heading = "tok/s, over the other checkout (range) | ranks by stage (the other's)"
    print(f"| {heading} | {' | '.join(columns)} |")
    print("|---" * (2 + len(columns)) + "|", flush=True)
    for model, names in groupby(arguments.only, lambda name: ROWS[name].model):
        found |= run(Store(default_store()), model, [*names], arguments)
    if arguments.json:
        arguments.json.write_text(json.dumps(found))
    if arguments.svg and "lan-4" in found:
        plot(found["lan-4"], len(ROWS["lan-4"].speeds), arguments.svg)
    return 0


if __name__ == "__main__":
    sys.exit(main())
