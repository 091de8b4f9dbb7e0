"""What sharing a model costs: two daemons on a core each, over one daemon with two threads.

They run in real time on loopback, encrypted and without drafts, on the files of `rpc`. They answer
by turns, and the ratio is the median of these pairs. The last columns are the coordinator's
milliseconds per token. Run it on an idle host.
"""

import argparse
import os
from statistics import median

from benchmarks.distributed.pinned import pinned_swarm
from benchmarks.distributed.swarm import TEXT, budget_mb, request_for
from benchmarks.peer import files
from coeld.ui.swarm_report.answers import split_s
from lab.daemons.driver import print_now
from lab.daemons.group import Chat

PARTS = "compute", "waiting", "network", "overhead"
COLUMNS = "model", "phase", "daemons", "tok/s", "ratio", *PARTS


def compare(model: str, arguments: argparse.Namespace) -> None:
    _, store = files.install(model)
    manifest, cpus = store.manifest(model), [*map(str, sorted(os.sched_getaffinity(0)))][:2]
    prompt = request_for(store, manifest, TEXT.read_text(), arguments.prompt, 0)["prompt"]
    options = {"tokens": arguments.tokens + 1, "temperature": 0, "cache_prompt": False}
    with (
        pinned_swarm(store, model, budget_mb(manifest, 1, 1), ",".join(cpus)) as one,
        pinned_swarm(store, model, budget_mb(manifest, 2, 1.4), *cpus) as two,
    ):
        pairs = [
            [Chat(device, prompt, **options).finish().details for device in (one, two)]
            for _ in range(arguments.repeats)
        ]
    for phase, tokens in ("prefill", arguments.prompt), ("decode", arguments.tokens):
        for at in 0, 1:
            speed = median(tokens / pair[at][f"{phase}_s"] for pair in pairs)
            ratio = median(pair[0][f"{phase}_s"] / pair[at][f"{phase}_s"] for pair in pairs)
            parts_s = [median(split_s(pair[at], phase)[part] for pair in pairs) for part in PARTS]
            account = " | ".join(f"{1000 * seconds / tokens:.2f}" for seconds in parts_s)
            print_now(f"| {model} | {phase} | {at + 1} | {speed:.1f} | × {ratio:.2f} | {account} |")


def main() -> None:
    parser = argparse.ArgumentParser(prog="benchmarks/run sharing", description=__doc__)
    parser.add_argument("--models", nargs="+", choices=files.MODELS, default=files.MODELS)
    parser.add_argument("--prompt", type=int, default=256, help="tokens")
    parser.add_argument("--tokens", type=int, default=48, help="decoded")
    parser.add_argument("--repeats", type=int, default=9)
    arguments = parser.parse_args()
    print_now(f"| {' | '.join(COLUMNS)} |\n{'|---' * len(COLUMNS)}|")
    for model in arguments.models:
        compare(model, arguments)


if __name__ == "__main__":
    main()
