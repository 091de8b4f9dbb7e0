"""What pruning and token fusion gain on one core, and whether facts survive: Granite 3.1 1B.

    facts    right answers to 120 questions about lists, exact and with --budget
    speed    CPU time of prompts of 1,024 tokens, exact and with --budget by turns

`benchmarks/run pruning` measures the KL divergence, and several devices. Exits with status 1 if the
budget loses more than 3 % of the answers.
"""

import argparse
import json
import sys
import time
from functools import partial
from pathlib import Path
from statistics import median

from benchmarks.api import task_requests, tool_calls
from benchmarks.distributed.pruning import alone, kept, search
from coeld.engine.batch import RowCount
from coeld.engine.bench.measure import TokenCollector, finish
from coeld.engine.pruning.pruner import Pruner
from coeld.engine.request import Request
from lab.daemons import driver
from lab.engines.facts import lookups, right_answers, tool_arguments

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


def prefill(pruner: Pruner, prompt: list[int], budget: float) -> tuple[float, Request]:
    pruner.apply(request := Request("r", prompt, 1, TokenCollector(), kl_budget=budget))
    began_s = time.process_time()
    finish(alone(), request)
    return time.process_time() - began_s, request


def speed(pruner: Pruner, prose: str, budget: float, repeats: int) -> None:
    voice, agent = next(task_requests.voice(0)), next(task_requests.agent(0))
    texts = {
        "list": voice["messages"][0]["content"],
        "tools": json.dumps([*agent["tools"], tool_calls.FUNCTIONS], indent=4),
        "code": agent["messages"][0]["content"],
        "prose": prose,
    }
    for kind, text in texts.items():
        prompt, gains = alone().text.encode(text[:20_000])[:PROMPT_TOKENS], []
        for _ in range(repeats):
            (exact_s, _), (fused_s, request) = (prefill(pruner, prompt, b) for b in (0, budget))
            gains.append(exact_s / fused_s)
        spread, rows = f"{min(gains):.2f} to {max(gains):.2f}", request.stats.rows[RowCount.FUSED]
        print(f"{kind}: × {median(gains):.2f} ({spread}), {rows} rows fused", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="benchmarks/run token_fusion",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("step", choices=("facts", "speed"))
    parser.add_argument("folder", type=Path, help="keeps the schedules and the answers")
    parser.add_argument("--budget", type=float, default=0.03)
    parser.add_argument("--text", type=Path, default=driver.ROOT / "LICENSE", help="prose")
    parser.add_argument("--repeats", type=int, default=3)
    options = parser.parse_args()
    driver.install(driver.GRANITE)
    pruner = Pruner(alone(), options.folder, lambda _state: None)
    if not pruner.schedules:
        search(options.folder)
    if options.step == "facts":
        return int(not facts_survive(pruner, options.folder, options.budget))
    speed(pruner, options.text.read_text(), options.budget, options.repeats)
    return 0


if __name__ == "__main__":
    sys.exit(main())
