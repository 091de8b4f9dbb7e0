"""The CoEL paper's quantities for Granite: speed, traffic, memory and the loss by pruning.

It measures one to three devices of the lab, in 8 and 4 bits, with the engine settings of
deploy/paper.toml, and with the code of `coeld bench --swarm --report`. Together the devices have
1.15 times the memory that the model needs, so all of them compute. Times are in the lab's virtual
time. Each swarm's report is kept in --folder, and is not measured again if it is there.
"""

import argparse
import math
import signal
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterator
from functools import partial
from itertools import product
from pathlib import Path

from msgspec import json

from benchmarks.distributed.conditions import print_layout, unstarved
from benchmarks.distributed.swarm import PI_SPEED, SPEED_HELP
from coeld.engine.model.ort.cpu import memory_factor
from coeld.store.store import Store, default_store
from coeld.ui.swarm_report.figures import AloneTiming, AnswerTraffic, SwarmReport
from coeld.ui.swarm_report.measuring import Measurement, Plan
from lab.daemons import driver
from lab.daemons.lab_swarm import drain, swarm_in_lab
from lab.network import PROFILES, Machine, missing

STORE = Store(default_store())
ENGINE = tomllib.loads((driver.ROOT / "deploy/paper.toml").read_text())["engine"]
ROOM = 1.15
CONTEXT_TOKENS = 1024
COLUMNS = (
    *("bits", "devices", "`kl_budget`", "prefill, tok/s", "decode, tok/s", "activations, MB"),
    *("KV copies, MB", "KL", "weights, MB", "resident, MB"),
)


def installed(bits: int) -> str:
    """Return the name of Granite in that precision, which is installed if it is missing."""
    if bits == 8:
        driver.install(driver.GRANITE)
        return driver.GRANITE
    if (name := f"{driver.GRANITE}-{bits}bit") not in STORE.names():
        command = [driver.COELD, "model", "add", driver.GRANITE, "--bits", str(bits)]
        subprocess.run([*command, "--name", name], check=True, stdout=sys.stderr)
    return name


def budget_mb(model: str, count: int, backend: str) -> int:
    manifest = STORE.manifest(model)
    demand, factor = manifest.demand(), memory_factor(manifest) if backend != "native" else 1
    layers = math.ceil(ROOM * demand.layers / count)
    return math.ceil(
        factor * (demand.trunk_bytes + layers * demand.experts * demand.lot_bytes) / 1e6
    )


def measure(arguments: argparse.Namespace, model: str, count: int) -> SwarmReport:
    engine = ENGINE | {"backend": arguments.backend, "context_tokens": CONTEXT_TOKENS}
    with (
        tempfile.TemporaryDirectory() as folder,
        swarm_in_lab(
            Path(folder),
            [budget_mb(model, count, arguments.backend)] * count,
            arguments.profile,
            model,
            machines=[Machine(arguments.speed)] * count,
            key=driver.new_key(),
            engine=engine,
        ) as devices,
    ):
        first, sizes = devices[0], (arguments.prompt, arguments.tokens, arguments.repeats)
        drain(devices)
        print_layout(first)
        with first.lab.fast_forward():
            swarm = Measurement(Plan(first.socket, model, *sizes))
        alone = AloneTiming(not_measured="the swarm of one device stands for it")
        report = unstarved(first.lab, partial(swarm.time_swarm, alone, engine["kl_budget"]))
        with first.lab.fast_forward():
            swarm.add_quality(report)
    if not (report.pruned and report.pruned.quality and report.pruned.quality.kl is not None):
        raise driver.Failed(f"{model} was not pruned: {report.pruned}")
    if idle := [each.number for each in report.devices if not each.share]:
        raise driver.Failed(f"of {count} devices, {idle} computed nothing")
    return report


def rows(bits: int, report: SwarmReport) -> Iterator[list[str]]:
    """Yield the exact row, with the largest device's memory, and then the pruned one."""

    def sent(traffic: AnswerTraffic) -> list[str]:
        return [f"{size / 1e6:.1f}" for size in (traffic.activation_bytes, traffic.kv_copy_bytes)]

    def speeds(part) -> list[str]:
        return [f"{part.prefill_tokens_per_s:.0f}", f"{part.decode_tokens_per_s:.1f}"]

    swarm, pruned = [str(bits), str(len(report.devices))], report.pruned
    weights = max(each.weights_bytes for each in report.devices)
    resident = max(each.resident_bytes for each in report.devices)
    memory = [f"{size / 1e6:,.0f}" for size in (weights, resident)]
    yield [*swarm, "0", *speeds(report.swarm), *sent(report.traffic), "0", *memory]
    budget, kl = f"{pruned.kl_budget:g}", f"{pruned.quality.kl:.3f}"
    yield [*swarm, budget, *speeds(pruned), *sent(pruned.traffic), kl, "", ""]


def run(arguments: argparse.Namespace, folder: Path) -> None:
    lines, layouts = [" | ".join(COLUMNS), " | ".join(["---"] * len(COLUMNS))], []
    for bits, count in product(arguments.bits, arguments.devices):
        if not (path := folder / f"{arguments.backend}-{bits}-bits-{count}.json").exists():
            path.write_bytes(json.encode(measure(arguments, installed(bits), count)))
        report = json.decode(path.read_bytes(), type=SwarmReport)
        lines += map(" | ".join, rows(bits, report))
        layouts.append(f"{bits} bits on {count}: {' + '.join(map(str, report.ranks_by_stage))}")
    print(*(f"| {line} |" for line in lines), sep="\n")
    print(f"\nThe 16-bit source takes {report.source_bytes / 1e6:,.0f} MB.")
    print(f"Back end: {report.settings.backend}. Processor: {report.processor}.")
    print(f"Ranks of each stage: {'; '.join(layouts)}.")


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="benchmarks/run paper",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--bits", type=int, nargs="+", choices=(8, 4), default=[8, 4])
    add("--devices", type=int, nargs="+", choices=(1, 2, 3), default=[1, 2, 3])
    add("--backend", choices=("onnxruntime", "native"), default=ENGINE["backend"])
    add("--profile", choices=PROFILES, default="lan", help="the lab's links")
    add("--speed", type=float, default=PI_SPEED, help=SPEED_HELP)
    add("--prompt", type=int, default=512, help="tokens of each prompt")
    add("--tokens", type=int, default=32, help="decoded tokens of each timed answer")
    add("--repeats", type=int, default=3, help="pairs of an exact and a pruned answer")
    add("--folder", type=Path, help="default: a temporary one")
    arguments = parser.parse_args()
    if reason := missing():
        print(f"{reason}.", file=sys.stderr)
        return 2
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that labs are taken down
    with tempfile.TemporaryDirectory() as temporary:
        folder = arguments.folder or Path(temporary)
        folder.mkdir(exist_ok=True)
        run(arguments, folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
