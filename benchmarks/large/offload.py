"""Experts on disk, through the API of real daemons in memory control groups, with real text.

    small     Granite in 700 MB against the same with enough memory, and against llama.cpp
    sweep     decode speed by the share of experts in memory and the disk's speed, with `coeld plan`
    failover  three devices hold Granite only together; two are killed during one answer
    large     any installed model (--model, --gguf) in 7 GB and in 3 GB, against llama.cpp

LLAMA_BENCH names llama.cpp's llama-bench, which maps the file that --gguf names. The page cache is
cold for both. The disk is throttled by the control group. The three devices of `failover` have one
core and an NVMe disk each, under time dilation (lab/network); their figures are in virtual time.
"""

import argparse
import json
import os
import subprocess
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from statistics import median

from benchmarks.api.serving import NO_END, TOPICS, Answer, chat, essay, prose, row, texts
from coeld.engine.model.offload.part_maps import whole_blocks
from coeld.engine.model.offload.read_queue import new_buffer
from coeld.host.disk import open_uncached
from coeld.planning.fleet import swarm_machines
from coeld.planning.forecast import Workload, forecast
from coeld.store.store import Store, default_store
from coeld.wire.status import DaemonStatus
from lab.daemons import driver
from lab.daemons.driver import COELD, GRANITE
from lab.daemons.lab_swarm import drain, swarm_in_lab
from lab.network import Machine, cgroups

ENTER = 'for g in $0; do echo 0 > "$g/cgroup.procs"; done && exec "$@"'
SMALL_BYTES, LARGE_BYTES = 700_000_000, (7_000_000_000, 3_000_000_000)
SHARES, DISKS_MB_PER_S = (0.2, 0.35, 0.5, 0.75), (800, 400, 80)
THREADS, ROUNDS, PEER_S_MAX = 2, 3, 600
VARIED = {"temperature": 2, "seed": 1}
"""Greedy text of random weights is one token again and again, which never misses the pool."""
BLKIO = Path("/sys/fs/cgroup/blkio")


class Limits:
    """A control group for memory and the store's disk."""

    def __init__(self, memory_bytes: int, suffix: str = "") -> None:
        self.group = cgroups.Group(name := cgroups.lab_name() + suffix, cgroups.places())
        self.group.limit(memory_bytes)
        self._io = BLKIO / name if BLKIO.exists() else self.group.memory
        self._io.mkdir(exist_ok=True)

    def command(self, *words: str | Path) -> list[str | Path]:
        return ["sh", "-c", ENTER, f"{self.group.memory} {self._io}", *words]

    def throttle(self, mb_per_s: int, folder: Path) -> None:
        """Reads from the disk that holds `folder`; 0: no limit."""
        number = folder.stat().st_dev
        disk = Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}").resolve()
        disk = disk.parent if (disk / "partition").exists() else disk
        name, rate = (disk / "dev").read_text().strip(), mb_per_s * 1_000_000
        if BLKIO.exists():
            (self._io / "blkio.throttle.read_bps_device").write_text(f"{name} {rate}")
        else:
            (self._io.parent / "cgroup.subtree_control").write_text("+io")
            (self._io / "io.max").write_text(f"{name} rbps={rate or 'max'}")

    def close(self) -> None:
        cgroups.remove([*self.group.paths, self._io])


class Device(driver.Device):
    limits: Limits

    def command(self, *words: str | Path) -> list[str | Path]:
        return self.limits.command(COELD, *words)

    def traffic(self) -> dict:
        return self.status()["engine"]["stats"]["offload"]


def blobs(model: str) -> list[Path]:
    store = Store(default_store())
    return [store.blob_path(ref) for ref in store.manifest(model).blobs()]


@contextmanager
def daemon(model: str, memory_bytes: int = 0, budget_mb: int = 0) -> Iterator[Device]:
    """With default settings, once it has filled its memory."""
    driver.evict(blobs(model))
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        device, (port,) = Device(1, Path(name), model=model), driver.free_ports(1)
        device.limits = Limits(memory_bytes)
        stack.callback(device.limits.close)
        device.configure(port, port, budget_mb, THREADS)
        device.start()
        stack.callback(driver.stop, [device])
        driver.drain([device])
        yield device
        if device.limits.group.oom_kills():
            raise driver.Failed("the kernel has killed a process for lack of memory")


def llama_cpp(
    gguf: Path | None,
    memory_bytes: int,
    prompt: int,
    tokens: int,
    threads: int = THREADS,
    disk_mb_per_s: int = 0,
) -> list[float]:
    """Prefill and decode speed; empty without the program or the file, zeros if it is killed or
    takes too long."""
    if gguf is None or "LLAMA_BENCH" not in os.environ:
        return []
    driver.evict([gguf])
    limits, sizes = Limits(memory_bytes), f"-t {threads} -r 1 -p {prompt} -n {tokens} -o json"
    sizes += " --repack 0"  # a repacked copy would not be a mapped file
    try:
        limits.throttle(disk_mb_per_s, gguf)
        words = limits.command(os.environ["LLAMA_BENCH"], "-m", gguf, "--no-warmup", *sizes.split())
        done = subprocess.run(words, capture_output=True, check=False, timeout=PEER_S_MAX)
    except subprocess.TimeoutExpired:
        return [0, 0]
    finally:
        limits.close()
    return [each["avg_ts"] for each in json.loads(done.stdout)] if not done.returncode else [0, 0]


def disk_mb_per_s(model: str) -> float:
    """Measures four threads that read whole experts and do nothing else."""

    def read(paths: list[Path]) -> int:
        buffer, size = new_buffer(whole_blocks(max(ref.bytes for ref in refs))), 0
        for path in paths:
            with open_uncached(path) as file:
                size += os.preadv(file, [buffer], 0)
        return size

    store = Store(default_store())
    refs = store.manifest(model).expert_blobs()
    paths, started_s = [*map(store.blob_path, refs)], time.monotonic()
    with ThreadPoolExecutor(4) as threads:
        size = sum(threads.map(read, (paths[at::4] for at in range(4))))
    return size / (time.monotonic() - started_s) / 1e6


def decode(device: Device, topic: str, tokens: int) -> tuple[Answer, float, float]:
    """An essay, the megabytes read for each of its tokens, and the hit rate."""
    before: dict = {}
    answer = essay(device, topic, tokens, then=lambda _: before or before.update(device.traffic()))
    hits, misses, size = (device.traffic()[k] - before[k] for k in ("hits", "misses", "read_bytes"))
    return answer, size / (tokens - 1) / 1e6, hits / max(1, hits + misses)


def prefill(device: Device, tokens: int) -> float:
    return prefill_speed(chat(device, prose(tokens), 1, cache_prompt=False))


def prefill_speed(answer: Answer) -> float:
    return answer.usage["prompt_tokens"] / answer.usage["x_coeld"]["prefill_s"]


def small(arguments: argparse.Namespace) -> None:
    with daemon(GRANITE, SMALL_BYTES) as tight, daemon(GRANITE) as roomy:
        pairs = [(prefill(tight, 1024), prefill(roomy, 1024)) for _ in range(ROUNDS)]
        runs, disks, alone = [], [], []
        for topic in TOPICS[:ROUNDS]:
            runs.append(decode(tight, topic, 128))
            disks.append(disk_mb_per_s(GRANITE))
            alone.append(essay(roomy, topic, 128))
        share = tight.traffic()["in_memory_bytes"] / tight.traffic()["expert_bytes"]
    answers, read_mb, hits = zip(*runs, strict=True)
    speed, same = median(a.tokens_per_s for a in answers), [a.text for a in alone]
    limit = median(disk / size for disk, size in zip(disks, read_mb, strict=True))
    row("decode in 700 MB", f"{speed:.1f} tok/s, {texts([a.text for a in answers] == same)}")
    row("decode in memory", f"{median(a.tokens_per_s for a in alone):.1f} tok/s")
    row("experts in memory, hit rate", f"{share:.0%}, {median(hits):.0%}")
    figure = f"{median(disks):.0f} MB/s ÷ {median(read_mb):.0f} MB: {speed / limit:.0%} of that"
    row("disk speed ÷ missed bytes", figure)
    few, many = map(median, zip(*pairs, strict=True))
    row("prefill of 1,024 tokens", f"{few:.0f} against {many:.0f} tok/s, × {few / many:.2f}")
    if peer := llama_cpp(arguments.gguf, SMALL_BYTES, 1024, 32):
        row("llama.cpp in 700 MB", f"prefill {peer[0]:.0f}, decode {peer[1]:.1f} tok/s")


def sweep(arguments: argparse.Namespace) -> None:
    demand, found = Store(default_store()).manifest(GRANITE).demand(), {}
    for share in SHARES:
        size = len(demand.lots()) * (demand.carried_bytes + share * demand.expert_bytes)
        with daemon(GRANITE, budget_mb=round((demand.trunk_bytes + size) / 1e6)) as device:
            essay(device, "rain", 64)
            (machine,) = swarm_machines(DaemonStatus.from_json(device.status()))
            for disk, topic in zip(DISKS_MB_PER_S, TOPICS[ROUNDS:], strict=False):
                device.limits.throttle(disk, default_store())
                answer, _read_mb, hits = decode(device, topic, 48)
                as_stored = replace(demand, requantized_lot_bytes=0)
                plan = forecast(as_stored, [replace(machine, disk_mb_per_s=disk)], Workload())
                found[disk, share] = speed, planned = answer.tokens_per_s, plan.tokens_per_s
                figure = f"{speed:.2f} tok/s, {hits:.0%} hits; plan {planned / speed - 1:+.0%}"
                row(f"{share:.0%} in memory, {disk} MB/s", figure)
    if arguments.svg:
        plot(found, arguments.svg)


def plot(found: dict[tuple[int, float], tuple[float, float]], path: Path) -> None:
    import matplotlib.pyplot as plt

    plt.rcParams |= {"svg.fonttype": "none", "axes.spines.top": False, "axes.spines.right": False}
    figure, axes = plt.subplots(figsize=(6.5, 3.6), layout="constrained")
    shares = [100 * share for share in SHARES]
    for disk in DISKS_MB_PER_S:
        measured, planned = zip(*(found[disk, share] for share in SHARES), strict=True)
        (line,) = axes.plot(shares, measured, "o-", label=f"{disk} MB/s")
        axes.plot(shares, planned, ":", color=line.get_color())
    axes.set(xlabel="experts in memory, %", ylabel="decode, tok/s", yscale="log", xticks=shares)
    axes.set_title("Granite, 8 bits, from a throttled disk (dotted: coeld plan)")
    axes.yaxis.set_major_formatter("{x:g}")
    axes.legend(frameon=False)
    figure.savefig(path, metadata={"Date": None, "Creator": None})


def failover(_arguments: argparse.Namespace) -> None:
    with tempfile.TemporaryDirectory() as name:
        options = {"machines": [Machine()] * 3, "key": driver.new_key()}
        with swarm_in_lab(Path(name), [520] * 3, "lan", GRANITE, **options) as devices:
            drain(devices)
            victims = dict(zip((20, 60), devices[1:], strict=True))
            with devices[0].lab.fast_forward():
                expected = essay(devices[0], "bees", 100)

            def then(answer: Answer) -> None:
                if victim := victims.get(len(answer.at_s)):
                    victim.kill()

            found = chat(devices[0], "Write an essay about bees.", 100, then, logit_bias=NO_END)
    gaps = [b - a for a, b in pairwise(found.at_s)]
    pauses = " and ".join(f"{max(gaps[at - 1 : at + 30]):.1f} s" for at in victims)
    row("two of three killed", f"pauses of {pauses}, {texts(found.text == expected.text)}")
    speeds = (1 / median(gaps[at : at + 15]) for at in (2, 40, 80))
    row("with three, two and one device", "{:.1f}, {:.1f} and {:.1f} tok/s".format(*speeds))


def large(arguments: argparse.Namespace) -> None:
    text = driver.ROOT.joinpath("tests/golden/text.txt").read_text()
    for size in LARGE_BYTES:
        with daemon(arguments.model, size) as device:
            chat(device, text[:200], 4, model=arguments.model)
            answer = chat(device, text[200:400], 32, model=arguments.model, **VARIED)
            offload, usage = device.traffic(), answer.usage
        figure = (
            f"prefill of {usage['prompt_tokens']} tokens "
            f"{prefill_speed(answer):.1f}, decode {answer.tokens_per_s:.1f} "
            f"tok/s; {offload['in_memory_bytes'] / offload['expert_bytes']:.0%} in memory, "
            f"{offload['hit_rate']:.0%} hits, {offload['token_read_bytes'] / 1e6:.0f} MB per token"
        )
        row(f"{arguments.model} in {size / 1e9:g} GB", figure)
        if peer := llama_cpp(arguments.gguf, size, usage["prompt_tokens"], 8):
            row("llama.cpp in the same", f"prefill {peer[0]:.1f}, decode {peer[1]:.2f} tok/s")


def main() -> None:
    scenes = {scene.__name__: scene for scene in (small, sweep, failover, large)}
    parser = argparse.ArgumentParser(
        prog="benchmarks/run offload",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--only", nargs="+", choices=scenes, default=[*scenes][:-1])
    parser.add_argument("--model", default=GRANITE, help="of the scene `large`")
    parser.add_argument("--gguf", type=Path, help="the same model for llama.cpp")
    parser.add_argument("--svg", type=Path, help="plot the sweep; needs matplotlib")
    arguments = parser.parse_args()
    driver.install(arguments.model)
    print("| what | figure |\n|---|---|", flush=True)
    for name in arguments.only:
        scenes[name](arguments)


if __name__ == "__main__":
    main()
