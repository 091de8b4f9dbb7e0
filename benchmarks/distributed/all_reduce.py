"""What the all-reduces of decode cost in real time, where caches and wake-ups count.

The lab's devices share a core, so it shows neither. This needs two cores and no root. Scenes:

    account  one encrypted rank of four in Qwen3-30B-A3B's shape, with three simulated peers on
             another core over TCP: the processor time on an all-reduce's critical path, which is
             all of sending, and all that follows the last peer's send; with one thread and two
    rank     the decode of that rank, with one thread and with two, if each all-reduce waits
             --wait-us; its peers are timers
    daemons  Granite on two encrypted daemons with a core each: decode, prefill, and their processor
             time when idle
    shared   the same with one core for both
    alone    the same on one daemon

With --against, another checkout whose kernels are built runs by turns with this one. Figures are
medians, and ratios are medians of these pairs.
"""

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median

import psutil

from benchmarks.distributed.swarm import TEXT, request_for, resolve
from coeld.host.daemon_client import post_json
from coeld.store.store import Store, default_store
from coeld.ui.swarm_report.answers import split_s
from lab.daemons import driver

HERE = Path(__file__).parent
ALL_REDUCE = driver.ROOT / "coeld/engine/model/native/allreduce"
WARM_UP_TOKENS, TURN_TOKENS = 20, 16
PROMPT_TOKENS, ANSWER_TOKENS = 64, 24
IDLE_S, IDLE_SAMPLES = 4, 3

Figures = dict[str, float]


def by_turns(rounds: int, turns: Sequence[Callable[[], Figures]]) -> list[list[Figures]]:
    """Return the figures of each. Their order changes with every round."""
    found: list[list[Figures]] = [[] for _ in turns]
    for number in range(rounds):
        for index in range(len(turns))[:: -1 if number % 2 else 1]:
            found[index].append(turns[index]())
    return found


def report(scene: str, found: list[list[Figures]]) -> None:
    for name in found[0][0]:
        columns = [[figures[name] for figures in each] for each in found]
        cells = [f"{median(column):.1f}" for column in columns]
        if len(columns) > 1 and min(columns[1]) > 0:
            ratios = sorted(ours / theirs for ours, theirs in zip(*columns, strict=True))
            cells.append(f"{median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})")
        print(f"| {scene}: {name} | {' | '.join(cells)} |", flush=True)


# ---- one rank of four ------------------------------------------------------------------------


@contextmanager
def rank(tree: Path, shim: Path, *arguments: object) -> Iterator[Callable[[int], dict]]:
    """Yield a function that has the rank decode some tokens."""
    command = [sys.executable, "-P", HERE / "all_reduce_rank.py", *map(str, arguments)]
    environment = os.environ | {"PYTHONPATH": str(tree), "LD_PRELOAD": str(shim)}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
    with subprocess.Popen(command, env=environment, **pipes) as child:

        def decode(tokens: int) -> dict:
            child.stdin.write(f"{tokens}\n")
            if not (line := child.stdout.readline()):
                raise driver.Failed(f"the rank of {tree} has ended")
            return json.loads(line)

        yield decode


def rank_turn(decode: Callable[[int], dict]) -> Figures:
    found = decode(TURN_TOKENS)
    parts = {f"{name}, µs": us for name, us in found["parts"].items()}
    return parts | {"decode, tok/s": 1 / found["token_s"]}


def measure_rank(scene: str, threads: int, peers: str, args: argparse.Namespace) -> None:
    model = resolve(Store(default_store()), args.model)
    with tempfile.TemporaryDirectory() as folder, ExitStack() as opened:
        shim = Path(folder, "all_reduce.so")
        flags = "-O2", "-shared", "-fPIC", "-U_FORTIFY_SOURCE", f"-I{ALL_REDUCE}", "-pthread"
        subprocess.run(["cc", *flags, HERE / "all_reduce.c", "-o", shim, "-ldl"], check=True)
        arguments = model, threads, args.wait_us, peers
        ranks = [opened.enter_context(rank(tree, shim, *arguments)) for tree in args.trees]
        for decode in reversed(ranks):  # this checkout's trials come last, on a quiet machine
            decode(WARM_UP_TOKENS)
        report(scene, by_turns(args.rounds, [partial(rank_turn, decode) for decode in ranks]))
        print(f"{scene}: {ranks[0](1)['choice']}", file=sys.stderr)


def account(args: argparse.Namespace) -> None:
    measure_rank("critical path, one thread", 1, "tcp", args)
    measure_rank("critical path, two threads", 2, "tcp", args)


def ranks(args: argparse.Namespace) -> None:
    measure_rank("one rank, one thread", 1, "timers", args)
    measure_rank("one rank, two threads", 2, "timers", args)


# ---- real daemons ----------------------------------------------------------------------------


@dataclass
class TreeDevice(driver.Device):
    """A daemon that runs the code of a checkout."""

    tree: Path = driver.ROOT

    def command(self, *words: str | Path) -> list[str | Path]:
        return ["env", "-C", self.folder, f"PYTHONPATH={self.tree}", *super().command(*words)]

    def processes(self) -> list[psutil.Process]:
        agent = psutil.Process(self.process.pid)
        return [agent, *agent.children(recursive=True)]

    def pin(self, core: int) -> None:
        for process in self.processes():
            for thread in process.threads():
                os.sched_setaffinity(thread.id, {core})


@contextmanager
def daemons_of(tree: Path, count: int) -> Iterator[list[TreeDevice]]:
    """Yield a swarm that has been started. Two devices can only form a tensor-parallel group."""
    key, ports = driver.new_key(), driver.free_ports(count)
    budget_mb = driver.budget_mb(2, driver.GRANITE) * (3 - count)
    with tempfile.TemporaryDirectory() as folder:
        devices = [
            TreeDevice(n, Path(folder, str(n)), model=driver.GRANITE, key=key, tree=tree)
            for n in range(count)
        ]
        try:
            for device, port in zip(devices, ports, strict=True):
                device.configure(port, ports[0], budget_mb, threads=1)
                device.set(swarm={"spans": False})
                device.start()
            yield devices
        finally:
            driver.stop(devices)


def answer(device: TreeDevice, request: dict) -> Figures:
    usage = post_json(device.socket, "/v1/completions", request)["usage"]["x_coeld"]
    tokens = request["max_tokens"] - 1
    return {
        "decode, tok/s": tokens / usage["decode_s"],
        "network, ms a token": 1000 * split_s(usage, "decode")["network"] / tokens,
        "prefill, tok/s": len(request["prompt"]) / usage["prefill_s"],
    }


def cpu_ms(devices: list[TreeDevice]) -> Figures:
    """Return the processor time so far."""
    found = {"agents": 0.0, "engines": 0.0}
    for device in devices:
        for process in device.processes():
            threads = Path(f"/proc/{process.pid}/task").glob("*/schedstat")
            ns = sum(int(path.read_text().split()[0]) for path in threads)
            found["agents" if process.pid == device.process.pid else "engines"] += ns / 1e6
    return found


def idle(swarms: list[list[TreeDevice]]) -> list[list[Figures]]:
    """Measure all swarms at once, after they have copied the last answer's KV cache."""
    found: list[list[Figures]] = [[] for _ in swarms]
    time.sleep(IDLE_S)
    for _ in range(IDLE_SAMPLES):
        before = [*map(cpu_ms, swarms)]
        time.sleep(IDLE_S)
        for samples, now, then in zip(found, map(cpu_ms, swarms), before, strict=True):
            samples.append({f"{key}, ms a second": (now[key] - then[key]) / IDLE_S for key in now})
    return found


def measure_daemons(scene: str, cores: list[int], args: argparse.Namespace) -> None:
    """There is a daemon for each of the `cores`, which index those that are available."""
    store, available = Store(default_store()), sorted(os.sched_getaffinity(0))
    manifest = store.manifest(resolve(store, driver.GRANITE))
    request = request_for(store, manifest, TEXT.read_text(), PROMPT_TOKENS, ANSWER_TOKENS + 1)
    with ExitStack() as opened:
        swarms = [opened.enter_context(daemons_of(tree, len(cores))) for tree in args.trees]
        for devices in swarms:
            driver.drain(devices)
            for device, core in zip(devices, cores, strict=True):
                device.pin(available[core])
        turns = [partial(answer, devices[0], request) for devices in swarms]
        by_turns(1, turns)
        report(scene, by_turns(args.rounds, turns))
        choices = [each.status()["engine"]["stats"]["all_reduce_wait"] for each in swarms[0]]
        print(f"{scene}: {choices}", file=sys.stderr)
        report(f"{scene}, idle", idle(swarms))


def main() -> int:
    scenes = {
        "account": account,
        "rank": ranks,
        "daemons": partial(measure_daemons, "two daemons", [0, -1]),
        "shared": partial(measure_daemons, "two daemons on one core", [-1, -1]),
        "alone": partial(measure_daemons, "one daemon", [-1]),
    }
    parser = argparse.ArgumentParser(
        prog="benchmarks/run all_reduce",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--only", nargs="+", choices=scenes, default=[*scenes])
    parser.add_argument("--against", type=Path, metavar="CHECKOUT")
    parser.add_argument("--model", default="qwen3-24-layers", help="of the rank")
    parser.add_argument("--wait-us", type=int, default=250)
    parser.add_argument("--rounds", type=int, default=21)
    args = parser.parse_args()
    if len(os.sched_getaffinity(0)) < 2:
        print("This benchmark needs two cores.", file=sys.stderr)
        return 2
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that daemons are stopped
    args.trees = [driver.ROOT, *([args.against.resolve()] if args.against else [])]
    columns = ["this checkout", *(["the other", "ratio (range)"] if args.against else [])]
    print(f"| | {' | '.join(columns)} |\n|---" + "|---" * len(columns) + "|", flush=True)
    for name in args.only:
        scenes[name](args)
    return 0


if __name__ == "__main__":
    sys.exit(main())
