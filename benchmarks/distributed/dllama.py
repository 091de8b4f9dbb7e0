"""coeld beside distributed-llama in the lab, by turns, with Qwen3-30B-A3B's shape in Q4_0.

DLLAMA names distributed-llama's program (`make dllama`). It runs with one thread and blocking
sockets, because a process that spins would defeat the lab's time dilation. It does not encrypt,
and its speeds leave out sampling; coeld encrypts, and its speeds include sampling.

The *cost of sharing* is a token's time on n devices, less 1/n of its time on one.
"""

import argparse
import os
import pty
import random
import re
import signal
import string
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from statistics import mean, median
from tempfile import TemporaryDirectory

from benchmarks.distributed import swarm
from benchmarks.distributed.swarm import Answer
from coeld.store.store import Store, default_store
from lab.daemons import driver
from lab.models import dllama_files
from lab.network import PROFILES, Lab, Machine, missing

PORT = 9998
CHUNK_TOKENS = 32
"""distributed-llama prefills this many tokens at a time."""
WARMUP_TOKENS = 2
LOADING_DILATION = 1.5
STEP = re.compile(r"(Eval|Pred) *(\d+) ms Sync *(\d+) ms")
OPTIONS = ["--nthreads", "1", "--net-turbo", "0"]
ENGINES = OURS, THEIRS = "coeld", "distributed-llama"

Results = dict[tuple[str, int], list[Answer]]
"""Holds the answer of each round, by engine and number of devices."""


def terminal_lines(lab: Lab, device: str, command: list) -> Iterator[str]:
    """Run a command on a terminal, where it does not buffer its output."""
    reading, writing = pty.openpty()
    lab.start(device, command, stdout=writing, stderr=writing)
    os.close(writing)
    with os.fdopen(reading, errors="replace") as output, suppress(OSError):  # at the program's end
        yield from output


def run_dllama(model: Path, count: int, arguments: argparse.Namespace) -> Answer:
    program, names = os.environ["DLLAMA"], [f"d{number}" for number in range(count)]
    prompt = "".join(random.Random(0).choices(string.ascii_letters, k=arguments.prompt + 1))
    command = [program, "inference", *OPTIONS, "--buffer-float-type", "q80", "--temperature", "0"]
    command += ["--model", model, "--tokenizer", model.with_suffix(".t"), "--prompt", prompt]
    command += ["--steps", arguments.prompt + arguments.tokens]
    machines, output = [Machine(arguments.speed)] * count, ""
    with Lab(names, PROFILES[arguments.profile], machines=machines) as lab:
        lab.dilate(min(LOADING_DILATION, count))
        for name in names[1:]:
            worker = [program, "worker", "--port", PORT, *OPTIONS]
            lab.start(name, worker, stdout=subprocess.DEVNULL)
        if count > 1:
            command += ["--workers", *(f"{lab.addresses[name]}:{PORT}" for name in names[1:])]
            lab.clock.sleep(1)  # the root does not retry a worker that is not listening yet
        for line in terminal_lines(lab, names[0], command):
            output += line
            if "Weights loaded" in line:
                lab.dilate(lab.dilation)
    return answer_of(output, count)


def answer_of(output: str, count: int) -> Answer:
    """Its log truncates times to milliseconds, so each gets half a millisecond back."""
    steps = defaultdict(list)
    for phase, compute_ms, sync_ms in STEP.findall(output):
        steps[phase].append((int(compute_ms) + 0.5, int(sync_ms) + 0.5 * (count > 1)))
    if len(steps["Pred"]) <= WARMUP_TOKENS:
        raise driver.Failed(f"distributed-llama did not decode:\n{output[-1000:]}")
    compute_ms, network_ms = map(mean, zip(*steps["Pred"][WARMUP_TOKENS:], strict=True))
    chunk_ms = mean(map(sum, steps["Eval"][1:]))  # the first waits for the workers' last weights
    account = {"compute": compute_ms, "network": network_ms}
    return Answer(1000 / (compute_ms + network_ms), 1000 * CHUNK_TOKENS / chunk_ms, account)


def run(store: Store, folder: Path, arguments: argparse.Namespace) -> Results:
    """Every round measures both engines on each number of devices."""
    manifest = store.manifest(swarm.resolve(store, f"qwen3-{arguments.layers}-layers"))
    sizes = arguments.prompt, arguments.tokens
    request = swarm.request_for(store, manifest, swarm.TEXT.read_text(), *sizes)
    model, vocab = folder / "model.m", manifest.shape.vocab
    dllama_files.write_model(model, arguments.layers, vocab, swarm.CONTEXT_TOKENS)
    dllama_files.write_tokenizer(model.with_suffix(".t"), vocab)
    results: Results = defaultdict(list)
    with ExitStack() as stack:
        devices = {}
        for count in sorted({1, *arguments.devices}):
            machines = [Machine(arguments.speed)] * count
            started = swarm.swarm(manifest, request, machines, arguments.profile, room=1.4)
            devices[count] = stack.enter_context(started)
        for count, device in [*devices.items()] * arguments.rounds:
            results[THEIRS, count].append(run_dllama(model, count, arguments))
            swarm.complete(device, request)  # a host is slow for a while after freeing gigabytes
            results[OURS, count].append(swarm.measure(device, request))
            print(count, *(results[each, count][-1] for each in ENGINES), file=sys.stderr)
    return results


def sharing_ms(results: Results, engine: str, count: int) -> list[float]:
    """Return the cost of sharing in each round."""
    pairs = zip(results[engine, count], results[engine, 1], strict=True)
    return [1000 / many.decode - 1000 / one.decode / count for many, one in pairs]


def report(results: Results) -> None:
    print("| engine | devices | decode tok/s | prefill tok/s | sharing, ms | a token, ms |")
    print("|---" * 6 + "|")
    for (engine, count), answers in sorted(results.items()):
        decode, prefill = median(a.decode for a in answers), median(a.prefill for a in answers)
        cost_ms = median(sharing_ms(results, engine, count))
        parts = (name for name in answers[0].account if name != "KB")
        account = ", ".join(f"{n} {median(a.account[n] for a in answers):.1f}" for n in parts)
        print(f"| {engine} | {count} | {decode:.1f} | {prefill:.1f} | {cost_ms:.1f} | {account} |")
    for count in sorted({count for _engine, count in results} - {1}):
        pairs = zip(*(sharing_ms(results, engine, count) for engine in ENGINES), strict=True)
        ratios = [ours / theirs for ours, theirs in pairs]
        print(
            f"Cost of sharing on {count} devices, {OURS} over {THEIRS}: {median(ratios):.2f} "
            f"({min(ratios):.2f} to {max(ratios):.2f})"
        )


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="benchmarks/run dllama",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--layers", type=int, default=12)
    parser.add_argument("--devices", type=int, nargs="+", choices=(2, 4), default=[2, 4])
    parser.add_argument("--profile", choices=PROFILES, default="lan")
    parser.add_argument("--speed", type=float, default=swarm.PI_SPEED, help=swarm.SPEED_HELP)
    parser.add_argument("--prompt", type=int, choices=range(64, 2049, 32), default=64, metavar="N")
    parser.add_argument("--tokens", type=int, default=48, help="generated")
    parser.add_argument("--rounds", type=int, default=3)
    arguments = parser.parse_args()
    unset = "" if os.environ.get("DLLAMA") else "Set DLLAMA to distributed-llama's program"
    if reason := missing() or unset:
        print(f"{reason}.", file=sys.stderr)
        return 2
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that labs are taken down
    store = Store(default_store())
    with TemporaryDirectory(dir=store.root.parent) as folder:
        report(run(store, Path(folder), arguments))
    return 0


if __name__ == "__main__":
    sys.exit(main())
