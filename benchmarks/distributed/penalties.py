"""What the penalties of the catalogue's sampling cost the decode of a group.

Encrypted ranks with one thread each run a trained model on loopback. The answers are decoded by
turns, pass by pass, so the host's load affects all alike. Each sampler starts as if its answer
already had many distinct tokens. Figures are medians over passes. Bytes are all those on loopback,
with the all-reduces, so run this on a quiet host or in a network namespace.
"""

import argparse
import json
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from random import Random

import numpy as np
import psutil

from benchmarks.distributed.drafts import WARMING_TOKENS, ask, rank_of_group
from coeld.engine.core.request import Request
from coeld.engine.core.sampler import Sampler, Sampling
from coeld.engine.core.scheduler import Scheduler
from coeld.engine.serving.bench.measure import TokenCollector
from coeld.engine.serving.open_model import OpenModel
from coeld.store.store import Store, default_store
from coeld.trust.swarm_key import new_key

HOST = "127.0.0.1"
PROMPT = "A long history of the bicycle, from its invention to the present day.\n\nChapter 1\n\n"
PLAIN = Sampling(0.7, top_p=0.8, top_k=20, seed=1)
SAMPLINGS = {
    "none": PLAIN,
    "presence 1.5": replace(PLAIN, presence_penalty=1.5),
    "repetition 1.05": replace(PLAIN, repetition_penalty=1.05),
}


def readings(pids: list[int]) -> np.ndarray:
    """Returns the ranks' processor seconds, and the bytes sent on loopback."""
    clocks = (~pid << 3 | 2 for pid in pids)  # as clock_getcpuclockid(3) makes them
    sent_bytes = psutil.net_io_counters(pernic=True)["lo"].bytes_sent
    return np.array([sum(map(time.clock_gettime, clocks)), sent_bytes])


def decode(model: OpenModel, pids: list[int], tokens: int, distinct: int) -> list:
    """Returns, for each token and sampling, the seconds, processor seconds and bytes."""
    schedulers, prompt, count = [], model.text.encode(PROMPT), WARMING_TOKENS + tokens
    for sampling in SAMPLINGS.values():
        sampler, scheduler = Sampler(sampling, prompt), Scheduler(model.local, patience_s=10)
        for token in range(distinct):  # the lowest ids are the most common tokens
            sampler.replay(token, model.manifest.shape.vocab)
        scheduler.speculate = False
        scheduler.submit(
            request := Request("r", [*prompt], count + 1, TokenCollector(), sampler=sampler)
        )
        while not request.generated:
            scheduler.turn()
        schedulers.append(scheduler)
    costs, rng = np.zeros((count, len(schedulers), 3)), Random(0)
    for row in costs:
        for at in rng.sample(range(len(row)), len(row)):
            before, started_s = readings(pids), time.monotonic()
            schedulers[at].turn()
            row[at] = time.monotonic() - started_s, *(readings(pids) - before)
    return costs[WARMING_TOKENS:].tolist()


def measure(args: argparse.Namespace) -> np.ndarray:
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        command = sys.executable, "-m", __spec__.name, *sys.argv[1:], "--serve", folder, new_key()
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        ranks = [stack.enter_context(subprocess.Popen(command, **pipes)) for _ in range(args.ranks)]
        addresses = [(*json.loads(rank.stdout.readline()), HOST) for rank in ranks]
        for rank in ranks:
            stack.callback(rank.kill)
            ask(rank, addresses)
        return np.array(ask(ranks[0], [rank.pid for rank in ranks], args.tokens, args.distinct))


def main() -> None:
    parser = argparse.ArgumentParser(prog="benchmarks/run penalties", description=__doc__)
    parser.add_argument("--model", default="granite-3.1-1b-a400m")
    parser.add_argument("--store", type=Path, default=default_store())
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--tokens", type=int, default=300, help="of each answer")
    parser.add_argument("--distinct", type=int, default=4000, help="tokens that are penalized")
    parser.add_argument("--serve", nargs=2, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.serve:
        folder, key = args.serve
        with rank_of_group(Store(args.store), args.model, Path(folder), key, HOST) as (model, _):
            print("{}", flush=True)
            for arguments in map(json.loads, sys.stdin):
                print(json.dumps(decode(model, *arguments)), flush=True)
        return
    costs = measure(args)
    ratios = np.median(costs[:, :1] / costs, axis=0)
    print("| penalty | tok/s | speed | processor ms per token | speed by that | bytes per token |")
    print("|---" * 6 + "|")
    for name, cost, ratio in zip(SAMPLINGS, np.median(costs, axis=0), ratios, strict=True):
        print(
            f"| {name} | {1 / cost[0]:.1f} | × {ratio[0]:.3f} | {1000 * cost[1]:.2f} "
            f"| × {ratio[1]:.3f} | {cost[2]:,.0f} |"
        )


if __name__ == "__main__":
    main()
