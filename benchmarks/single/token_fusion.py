"""What pruning and token fusion gain, and whether facts survive: Granite 3.1 1B.

    facts    right answers to 120 questions about lists, exact and with --budget
    speed    prefill of prompts of 1,024 tokens, exact and with --budget by turns

One device is timed in this process, by CPU time. Several form a tensor-parallel group in the lab
(root). `benchmarks/run pruning` measures the KL divergence. Exits with status 1 if the budget loses
more than 3 % of the answers.
"""

import argparse
import json
import signal
import sys
import time
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from statistics import median

from benchmarks.api import task_requests, tool_calls
from benchmarks.distributed.pruning import alone, kept, lab_prefills, pruner_of
from coeld.engine.core.request import Request
from coeld.engine.serving.bench.measure import TokenCollector, finish
from coeld.engine.serving.pruning.pruner import Pruner
from lab.daemons import driver
from lab.engines.facts import lookups, right_answers, tool_arguments
from lab.network import missing

PROMPT_TOKENS = 1024
LOST_SHARE_MAX = 0.03


def answers(pruner: Pruner, budget: float) -> dict[str, list[bool]]:
    kinds = {"lookups": lookups, "tool arguments": tool_arguments}
    return {
        name: right_answers(alone(), pruner, [*facts(0)], budget) for name, facts in kinds.items()
    }


def facts_survive(pruner: Pruner, folder: Path, budget: float) -> bool:
    exact, fused = (
        kept(folder / f"facts-{b}.json", partial(answers, pruner, b)) for b in (0, budget)
    )
    for kind, right in exact.items():
        print(f"{kind}: of {len(right)}, {sum(right)} right exact and {sum(fused[kind])} fused")
    lost = sum(sum(exact[kind]) - sum(fused[kind]) for kind in exact)
    return lost <= LOST_SHARE_MAX * sum(map(len, exact.values()))


def local_prefill_s(pruner: Pruner, text: str, budget: float) -> float:
    prompt = alone().text.encode(text[:20_000])[:PROMPT_TOKENS]
    pruner.apply(request := Request("r", prompt, 1, TokenCollector(), kl_budget=budget))
    began_s = time.process_time()
    finish(alone(), request)
    return time.process_time() - began_s


def speed(
    prefill_s: Callable[[str, float], float], prose: str, budget: float, repeats: int
) -> None:
    voice, agent = next(task_requests.voice(0)), next(task_requests.agent(0))
    texts = {
        "list": voice["messages"][0]["content"],
        "tools": json.dumps([*agent["tools"], tool_calls.FUNCTIONS], indent=4),
        "code": agent["messages"][0]["content"],
        "prose": prose,
    }
    for kind, text in texts.items():
        gains = [prefill_s(text, 0) / prefill_s(text, budget) for _ in range(repeats)]
        print(f"{kind}: × {median(gains):.2f} ({min(gains):.2f} to {max(gains):.2f})", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="benchmarks/run token_fusion",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("step", choices=("facts", "speed"))
    parser.add_argument("folder", type=Path, help="keeps the answers")
    parser.add_argument("--budget", type=float, default=0.03)
    parser.add_argument("--text", type=Path, default=driver.ROOT / "LICENSE", help="prose")
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--devices", type=int, choices=(1, 2, 4), default=1, help="for speed")
    options = parser.parse_args()
    if options.devices > 1 and (reason := missing()):
        parser.error(reason)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that labs are taken down
    driver.install(driver.GRANITE)
    pruner = pruner_of(alone())
    options.folder.mkdir(exist_ok=True)
    if options.step == "facts":
        return int(not facts_survive(pruner, options.folder, options.budget))
    in_lab = partial(lab_prefills, options.devices, PROMPT_TOKENS)
    here = nullcontext(partial(local_prefill_s, pruner))
    with in_lab() if options.devices > 1 else here as prefill_s:
        speed(prefill_s, options.text.read_text(), options.budget, options.repeats)
    return 0


if __name__ == "__main__":
    sys.exit(main())
