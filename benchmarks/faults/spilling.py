"""What KV copies on the disk cost, on four devices with a Raspberry Pi 5's speed and microSD cards.

The first table compares prefill and decode while copies are written with the same while they fit in
memory, by turns. The second kills a rank, and compares the parts of the pause with the prediction
of `coeld plan`: once with the standbys' weights in memory, and once with them on the disk. The
survivors get more memory at the kill: moving their experts into the pool would share the lab's one
core with those parts, where a board has four.
"""

import argparse
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import cycle, islice
from pathlib import Path
from statistics import median

import msgspec
from tokenizers import Tokenizer

from benchmarks.api.serving import TEXT
from benchmarks.distributed.swarm import PI_SPEED
from benchmarks.faults.fault_bench import ANY, Bench, Member, Role, budget_mb
from benchmarks.faults.fault_scenes import GROUP, swarm
from benchmarks.faults.faults import print_cells
from benchmarks.faults.long_scenes import ANSWER_S_MAX, spilled
from coeld.planning.fleet import swarm_machines
from coeld.planning.forecast import Workload, forecast, loss_model
from coeld.planning.losses import LossCost
from coeld.sizing.context import PAGE_TOKENS
from coeld.store.manifest import Manifest
from coeld.store.store import Store, default_store
from coeld.wire.status import DaemonStatus
from lab.daemons import driver
from lab.daemons.group import Chat
from lab.daemons.tight_memory import leave_memory_for
from lab.network import DISKS, missing

DECODE_TOKENS = 2 * PAGE_TOKENS
KILL_AT_PIECE = PAGE_TOKENS - 6
"""The prompt has whole pages, so nearly one is computed again, as the plan assumes."""
SHARES = {"in memory": 0.6, "on disk": 0.27}


@contextmanager
def four_pis(manifest: Manifest, share: float) -> Iterator[Bench]:
    budgets_mb = [budget_mb(share, manifest.name)] * 4
    options = {"engine": {"speculation": "off"}, **GROUP}
    with (
        tempfile.TemporaryDirectory(prefix="coeld-spilling-") as folder,
        swarm(Path(folder), manifest.name, budgets_mb, PI_SPEED, DISKS["sd"], **options) as bench,
    ):
        yield bench


def prompt_of(manifest: Manifest, tokens: int) -> list[int]:
    """Return prose. After random tokens, an answer repeats itself and uses only a few experts."""
    tokenizer = Tokenizer.from_file(str(Store(default_store()).blob_path(manifest.tokenizer)))
    return [*islice(cycle(tokenizer.encode(TEXT).ids), tokens)]


def speeds(bench: Bench, manifest: Manifest, tokens: int, spills: bool) -> tuple[float, float, int]:
    """Return tok/s in prefill and in decode, and the bytes that all disks have moved."""
    leave_memory_for(bench.devices, manifest, (tokens + DECODE_TOKENS) * (1 if spills else 4))
    bench.entry.sleep(3)  # the engines measure their memory
    with bench.lab.dilated(bench.lab.dilation):
        began_s, before = bench.entry.now(), sum(bench.lab.clock.disk_bytes())
        prompt = prompt_of(manifest, tokens)
        options = {"cache_prompt": False, "logprobs": 0}
        times_s = Chat(bench.entry, prompt, DECODE_TOKENS, ANSWER_S_MAX, **options).finish().times_s
    prefill, decode = tokens / (times_s[0] - began_s), DECODE_TOKENS / (times_s[-1] - times_s[0])
    return prefill, decode, sum(bench.lab.clock.disk_bytes()) - before


def compare_speeds(manifest: Manifest, tokens: int, rounds: int) -> None:
    print_cells("round", "prefill", "decode", "MB written", "MB without", is_header=True)
    ratios = []
    with four_pis(manifest, SHARES["in memory"]) as bench:
        for number in range(rounds):
            order = (False, True) if number % 2 else (True, False)
            found = {spills: speeds(bench, manifest, tokens, spills) for spills in order}
            ratios.append([found[True][at] / found[False][at] for at in (0, 1)])
            sizes = (f"{found[spills][2] / 1e6:.0f}" for spills in (True, False))
            print_cells(str(number + 1), *(f"{each:.2f}" for each in ratios[-1]), *sizes)
    print_cells("median", *(f"{median(each):.2f}" for each in zip(*ratios, strict=True)), "", "")


def predicted(bench: Bench, manifest: Manifest, tokens: int) -> LossCost:
    """Plan the running swarm, whose copies are on the disks."""
    status = msgspec.convert(bench.entry.wait(), DaemonStatus)
    ranks = [each for each in swarm_machines(status) if each.node in status.node.routes.primary]
    model = loss_model(forecast(manifest.demand(), ranks, Workload(split=True, spans=False)))
    if model is None or len(model.layout.holders) != len(ranks):
        raise driver.Failed("the plan has another layout than the swarm")
    holders = {}
    for node, holder in model.holders.items():
        memory = holder.memory
        available = memory.available - memory.spare + memory.cache.bytes(tokens)
        holders[node] = holder._replace(memory=memory._replace(available=available))
    copies_s = model._replace(holders=holders).worst(tokens).copies_s
    return model.worst(tokens)._replace(copies_s=copies_s)


def compare_pause(manifest: Manifest, tokens: int, standbys: str) -> None:
    with four_pis(manifest, SHARES[standbys]) as bench:
        leave_memory_for(bench.devices, manifest, tokens + DECODE_TOKENS)
        bench.use_prompt(
            prompt_of(manifest, tokens), PAGE_TOKENS + 8, wait_s=ANSWER_S_MAX, logprobs=1
        )
        spilled(bench)
        loss = predicted(bench, manifest, tokens + PAGE_TOKENS)
        for device in bench.devices:
            device.take_lines("fetched")

        def kill() -> list[Member]:
            for device in bench.devices:
                device.set_memory(1 << 32)
            return bench.kill_victim()

        row = bench.row(Role.RANK, "kill", kill, at_piece=KILL_AT_PIECE, disk_mb=ANY)
        copies_s = max(float(s) for each in bench.present for s in each.take_lines("fetched")[:1])
    assert loss.weights_s is not None
    assert loss.copies_s is not None
    for part, plan_s, lab_s in (
        ("KV copies", loss.copies_s, copies_s),
        ("weights and replay", loss.weights_s + loss.recompute_s, row.pause_s - copies_s),
    ):
        print_cells(standbys, part, f"{plan_s:.2f} s", f"{lab_s:.2f} s", f"{plan_s / lab_s:.2f}")
    if row.problems:
        raise driver.Failed("; ".join(row.problems))


def main() -> int:
    parser = argparse.ArgumentParser(prog="benchmarks/run spilling", description=__doc__)
    parser.add_argument("--model", default=driver.GRANITE)
    parser.add_argument("--pages", type=int, default=64, help="of the prompt, with 64 tokens each")
    parser.add_argument("--rounds", type=int, default=3, help="of the speeds; 0 leaves them out")
    parser.add_argument("--standbys", nargs="*", choices=SHARES, default=[*SHARES])
    arguments = parser.parse_args()
    if reason := missing():
        print(f"{reason}.", file=sys.stderr)
        return 2
    driver.install(arguments.model)
    manifest = Store(default_store()).manifest(arguments.model)
    if arguments.rounds:
        compare_speeds(manifest, arguments.pages * PAGE_TOKENS, arguments.rounds)
        print()
    print_cells("standbys", "part", "plan", "lab", "ratio", is_header=True)
    for standbys in arguments.standbys:
        compare_pause(manifest, arguments.pages * PAGE_TOKENS, standbys)
    return 0


if __name__ == "__main__":
    sys.exit(main())
