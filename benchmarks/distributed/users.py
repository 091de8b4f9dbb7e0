"""Total and per-user decode speed on 1 to 64 wired devices, with as many users as devices.

The lines are the planner's predictions: for Raspberry Pi 5, or with --lab for the lab's devices, as
these have measured themselves. The lab needs root, and adds these measurements, each at the same
time as a smaller swarm, so that the host's noise is the same for both:

    smollm2   twelve daemons with trained SmolLM2 answer twelve clients at one address, beside one
              device's lone chat. At the end one daemon is killed, and no text may change.
    qwen      eight daemons with Qwen3-30B-A3B's shape and eight users, beside four with four.

All daemons are encrypted and have default settings. SmolLM2's have the layout for one user, and
idle devices help as they do in any burst. Qwen's start with the workload that they would otherwise
measure within two hours.
"""

import argparse
import json
import signal
import sys
import tempfile
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import mean, median
from typing import NamedTuple

from benchmarks.distributed.conditions import print_account, print_layout, unstarved
from benchmarks.distributed.swarm import PI_SPEED, SPEED_HELP, budget_mb, resolve
from coeld.importing.sources.catalogue import lookup
from coeld.planning import fleet
from coeld.planning.fit import catalogue_demand
from coeld.planning.forecast import Workload, forecast
from coeld.sizing.facts import ModelDemand
from coeld.store.manifest import Manifest
from coeld.store.store import Store, default_store
from coeld.ui.swarm_report.answers import split_s
from coeld.wire.status import DaemonStatus
from coeld.wire.workload import DEFAULT_WORKLOAD, WorkloadSummary
from lab.daemons import driver
from lab.daemons.driver import print_now
from lab.daemons.group import Chat
from lab.daemons.lab_swarm import LabDevice, drain, swarm_in_lab
from lab.network import Machine, missing

COUNTS = 1, 2, 4, 8, 12, 16, 20, 32, 48, 64
PLANNED = driver.GRANITE, "qwen3-30b-a3b"
ANSWER_S_MAX = 120.0
WARMING_ROUNDS_MAX = 12
PROMPT_TOKENS = 8
WITH_WORKLOAD = """
import sys
from coeld.swarm import snapshot
from coeld.ui.cli import main
snapshot.DEFAULT_WORKLOAD = snapshot.WorkloadSummary{workload}
sys.exit(main(sys.argv[1:]))
"""


class BusyDevice(LabDevice):
    """Assumes the workload of Qwen's scene from the start."""

    def command(self, *words: str | Path) -> list[str | Path]:
        workload = PROMPT_TOKENS, SCENES["qwen"].answer_tokens, len(self.lab.machines)
        return [sys.executable, "-c", WITH_WORKLOAD.format(workload=workload), *words]


class Scene(NamedTuple):
    model: str
    few: int
    many: int
    """These count the devices, and the users, of the two swarms."""
    share: float
    """Each device has memory for this part of the model."""
    answer_tokens: int


SCENES = {
    "smollm2": Scene(driver.MODEL, 1, 12, 1.0, 192),
    "qwen": Scene("qwen3-48-layers", 4, 8, 0.35, 64),
}


class Series(NamedTuple):
    """Maps numbers of devices to each user's tokens per second."""

    predicted: dict[int, float]
    measured: dict[int, float]


def predicted(
    demand: ModelDemand, machine: fleet.Machine, workload: WorkloadSummary = DEFAULT_WORKLOAD
) -> dict[int, float]:
    """Leave out the swarms whose memory is too small."""
    found = {}
    for count in COUNTS:
        usage = Workload(summary=workload._replace(users=count))
        plan = forecast(demand, [machine] * count, usage)
        if plan.fits and not plan.requantized:
            found[count] = plan.user_tokens_per_s
    return found


def as_planned(device: LabDevice) -> fleet.Machine:
    """Describe a device like this one, on a machine of its own."""
    first, *_ = fleet.swarm_machines(DaemonStatus.from_json(device.status()))
    (pi,) = fleet.read_fleet("raspberry-pi-5")
    return replace(first, node=None, links=(), cores=pi.cores, ethernet=pi.ethernet)


@contextmanager
def started(
    manifest: Manifest, scene: Scene, count: int, speed: float
) -> Iterator[list[LabDevice]]:
    budgets_mb = [budget_mb(manifest, 1, scene.share)] * count
    options = {"model": manifest.name, "machines": [Machine(speed)] * count}
    options["kind"] = BusyDevice if scene.share < 1 else LabDevice
    with (
        tempfile.TemporaryDirectory() as folder,
        swarm_in_lab(Path(folder), budgets_mb, key=driver.new_key(), **options) as devices,
    ):
        drain(devices)
        yield devices


def begin_chats(devices: Sequence[LabDevice], scene: Scene) -> list[Chat]:
    """Ask the first device once for each device. A shape has no chat template, and gets tokens."""
    entry, users = devices[0], range(len(devices))
    texts = [f"Tell me a story about {2 + user} lighthouses." for user in users]
    tokens = [[1000 * user + 100 + at for at in range(PROMPT_TOKENS)] for user in users]
    wait_s = ANSWER_S_MAX * max(entry.lab.dilation, entry.lab.clock.factor)
    prompts = texts if scene.model == driver.MODEL else tokens
    return [Chat(entry, each, scene.answer_tokens, wait_s, cache_prompt=False) for each in prompts]


def answered(devices: Sequence[LabDevice], scene: Scene) -> list[Chat]:
    return [chat.finish() for chat in begin_chats(devices, scene)]


def answered_by_both(
    few: Sequence[LabDevice], many: Sequence[LabDevice], scene: Scene
) -> list[list[Chat]]:
    """Raises Starved."""

    def ask() -> list[list[Chat]]:
        with ThreadPoolExecutor(2) as pool:
            return [*pool.map(answered, (few, many), (scene, scene))]

    return unstarved(few[0].lab, partial(unstarved, many[0].lab, ask))


def speed_of(chat: Chat) -> float:
    return chat.details["decode_tokens_per_s"]


def token_ms(chat: Chat) -> dict[str, float]:
    steps = chat.usage["completion_tokens"] - 1
    return {part: 1000 * s / steps for part, s in split_s(chat.details, "decode").items()}


def coordinators(chats: Sequence[Chat]) -> set[str]:
    return {chat.details["coordinator"] for chat in chats}


def warm_up(devices: Sequence[LabDevice], scene: Scene) -> None:
    """Keep the users asking until every device that can has become a replica."""
    with devices[0].lab.fast_forward():
        if scene.share < 1:
            answered(devices, scene._replace(answer_tokens=2))
            return
        for _ in range(WARMING_ROUNDS_MAX):
            chats = answered(devices, scene)
            if len(coordinators(chats)) == len(devices):
                break


def kill_one(devices: Sequence[LabDevice], scene: Scene, expected: Sequence[Chat]) -> None:
    """Kill a coordinator other than the entry in mid-answer. Raises Failed if a text changes."""
    victim = next(each for each in devices[1:] if each.name in coordinators(expected))
    chats = [chat.until(4) for chat in begin_chats(devices, scene)]
    victim.kill()
    if [chat.finish().text for chat in chats] != [chat.text for chat in expected]:
        raise driver.Failed(f"a text has changed after {victim.name} was killed")
    pause_s = max(chat.pause_s for chat in chats)
    print_now(f"{victim.name} was killed: no text changed; the longest pause was {pause_s:.1f} s")


def measure(store: Store, scene: Scene, speed: float, repeats: int) -> Series:
    manifest = store.manifest(resolve(store, scene.model))
    with (
        started(manifest, scene, scene.few, speed) as few,
        started(manifest, scene, scene.many, speed) as many,
    ):
        machine = as_planned(many[0])  # the hurried warm-up teaches it a wrong speed
        for devices in few, many:
            warm_up(devices, scene)
            print_layout(devices[0])
        few[0].lab.dilate(many[0].lab.dilation)  # dilation costs speed, through colder caches
        rounds = []
        for _ in range(repeats):
            both = answered_by_both(few, many, scene)
            (small, large), chats = ([*map(speed_of, each)] for each in both), both[1]
            rounds.append(
                (mean(small), mean(large), min(large) / mean(small), sum(large) / sum(small))
            )
            print_now(f"{len(coordinators(chats))} coordinators: {[round(n, 1) for n in large]}")
            for each in both:
                print_account(f"the slowest of {len(each)}", token_ms(min(each, key=speed_of)))
        of_few, of_many, slowest, total = map(median, zip(*rounds, strict=True))
        print_now(
            f"{scene.model}: {of_few:.1f} tok/s for each of {scene.few}, {of_many:.1f} for each of "
            f"{scene.many}; the slowest × {slowest:.2f}, all together × {total:.2f}"
        )
        if scene.share >= 1:
            kill_one(many, scene, chats)
    line = predicted(
        manifest.demand(), machine, WorkloadSummary(PROMPT_TOKENS, scene.answer_tokens, 1)
    )
    return Series(line, {scene.few: of_few, scene.many: of_many})


def plot(found: dict[str, Series], path: Path) -> None:
    import matplotlib.pyplot as plt

    plt.rcParams |= {"svg.fonttype": "none", "axes.spines.top": False, "axes.spines.right": False}
    figure, panels = plt.subplots(1, 2, figsize=(9, 3.8), layout="constrained")
    for axes, is_total in zip(panels, (True, False), strict=True):
        for name, series in found.items():
            line, points = ({n: s * n if is_total else s for n, s in e.items()} for e in series)
            (drawn,) = axes.loglog([*line], [*line.values()], label=name)
            axes.loglog([*points], [*points.values()], "o", color=drawn.get_color())
        axes.set(xlabel="devices, each with a user", title="all users" if is_total else "each user")
        axes.set_xticks(ticks := [1, 2, 4, 8, 16, 32, 64], map(str, ticks))
        axes.yaxis.set_major_formatter("{x:g}")
    panels[0].set_ylabel("tok/s: predicted (lines), measured (points)")
    figure.legend(*panels[0].get_legend_handles_labels(), loc="outside lower center", ncols=2)
    figure.savefig(path, metadata={"Date": None, "Creator": None})


def loaded(path: Path | None) -> dict[str, Series]:
    stored = json.loads(path.read_text()) if path and path.exists() else {}
    return {
        name: Series(*({int(count): speed for count, speed in each.items()} for each in series))
        for name, series in stored.items()
    }


def main() -> int:
    parser = argparse.ArgumentParser(
        "benchmarks/run users", None, __doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--lab", nargs="+", choices=SCENES, default=[])
    parser.add_argument("--speed", type=float, default=PI_SPEED, help=SPEED_HELP)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--json", type=Path, help="add the results to those of earlier runs there")
    parser.add_argument("--svg", type=Path, help="plot them; needs matplotlib")
    arguments = parser.parse_args()
    if arguments.lab and (reason := missing()):
        print(f"{reason}.", file=sys.stderr)
        return 2
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that labs are taken down
    found, (pi,) = loaded(arguments.json), fleet.read_fleet("raspberry-pi-5")
    for model in () if arguments.lab else PLANNED:
        found[f"{model} on Pi 5"] = Series(predicted(catalogue_demand(lookup(model)), pi), {})
    for scene in map(SCENES.__getitem__, arguments.lab):
        series = measure(Store(default_store()), scene, arguments.speed, arguments.repeats)
        found[f"{scene.model} in the lab"] = series
    if arguments.json:
        arguments.json.write_text(json.dumps(found))
    print(f"| tok/s for each user (measured) | {' | '.join(map(str, COUNTS))} |")
    print("|---" * (1 + len(COUNTS)) + "|")
    for name, (line, points) in found.items():
        cells = (
            (f"{line[n]:.1f}" if n in line else "") + (f" ({points[n]:.1f})" if n in points else "")
            for n in COUNTS
        )
        print(f"| {name} | {' | '.join(cells)} |")
    if arguments.svg:
        plot(found, arguments.svg)
    return 0


if __name__ == "__main__":
    sys.exit(main())
