"""Qwen4-35B-A3B over Qwen3.6-35B-A3B, each on four devices in the lab.

Both have their real widths and random Q4_0 weights, in layers that repeat the first four. With
fewer than 40 layers the vocabulary shrinks too. Each device is about as fast as a Raspberry Pi 5
and has an NVMe disk. The two swarms answer by turns; ratios are medians of these pairs.
"""

import argparse
import signal
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from msgspec import structs

from benchmarks.distributed.scaling import Account, account
from benchmarks.distributed.swarm import PI_SPEED, TEXT, request_for, swarm
from coeld.importing.formats.gguf import GgufFile
from coeld.store.manifest import Manifest
from coeld.store.store import Store, default_store
from lab.daemons.lab_swarm import group_size
from lab.models import random_hybrids
from lab.models.repeated_layers import import_few, repeated
from lab.network import Machine, missing

ARCHITECTURES = {"Qwen3.6": "qwen35moe", "Qwen4": "qwen4exp"}
DEVICES, DISTINCT_LAYERS, ROOM = 4, 4, 1.4


def installed(store: Store, architecture: str, layers: int) -> Manifest:
    name = f"{architecture}-{layers}-layers"
    if name not in store.names():
        _shapes, all_layers, _hidden, all_vocab = random_hybrids.MODELS[architecture]
        vocab = all_vocab * layers // all_layers // 256 * 256
        with tempfile.TemporaryDirectory() as folder:
            path = Path(folder, f"{name}.gguf")
            random_hybrids.write(path, architecture, DISTINCT_LAYERS, vocab)
            few = import_few(store, GgufFile(path), name, DISTINCT_LAYERS / all_layers)
        store.save(structs.replace(repeated(few, layers), version=few.version + 1))
    return store.manifest(name)


def report(phase: str, rounds: list[list[Account]]) -> None:
    """Each round has Qwen3.6's account, and then Qwen4's."""
    cells = []
    for accounts in zip(*rounds, strict=True):
        speed = median(1000 / sum(each.values()) for each in accounts)
        parts = (f"{name} {median(each[name] for each in accounts):.1f}" for name in accounts[0])
        cells.append(f"{speed:.1f} ({', '.join(parts)})")
    ratios = [sum(old.values()) / sum(new.values()) for old, new in rounds]
    cells.append(f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})")
    print(f"| {phase} | {' | '.join(cells)} |", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(prog="benchmarks/run qwen4", description=__doc__)
    parser.add_argument("--layers", type=int, default=40)
    parser.add_argument("--prompt-tokens", type=int, default=512)
    parser.add_argument("--repeats", type=int, default=3)
    arguments, store = parser.parse_args(), Store(default_store())
    if reason := missing():
        print(f"{reason}.", file=sys.stderr)
        return 2
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that labs are taken down
    models = [installed(store, each, arguments.layers) for each in ARCHITECTURES.values()]
    phases = {"decode": (8, 25), "prefill": (arguments.prompt_tokens, 1)}
    requests = {
        phase: [request_for(store, model, TEXT.read_text(), *sizes) for model in models]
        for phase, sizes in phases.items()
    }
    with ExitStack() as stack:
        machines = [Machine(PI_SPEED)] * DEVICES
        devices = [
            stack.enter_context(swarm(model, request, machines, mode="tensor", room=ROOM))
            for model, request in zip(models, requests["decode"], strict=True)
        ]
        names = (f"{n}, {group_size(d)} ranks" for n, d in zip(ARCHITECTURES, devices, strict=True))
        print(f"| tok/s (ms a token) | {' | '.join(names)} | ratio |\n{'|---' * 4}|", flush=True)
        for phase, both in requests.items():
            report(phase, [[*map(account, devices, both)] for _ in range(arguments.repeats)])
    return 0


if __name__ == "__main__":
    sys.exit(main())
