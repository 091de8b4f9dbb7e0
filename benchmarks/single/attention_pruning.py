"""What a KL budget gains and loses on long prompts: Granite 3.1 1B on prose, code and a list.

One device runs in this process, and is timed by CPU time. It also reports the KL divergence over
two answers, and how many planted facts it finds. Several devices form a tensor-parallel group in
the lab (root), and report only their speed.

Exits with status 1 if a mean KL divergence exceeds the budget, or over 3 % of the facts are lost.
"""

import argparse
import signal
import sys
import time
from collections import Counter
from pathlib import Path
from statistics import mean

from benchmarks.distributed.pruning import alone, lab_prefills, search
from benchmarks.single.token_fusion import LOST_SHARE_MAX
from coeld.engine.batch import RowCount
from coeld.engine.bench.measure import TokenCollector, finish
from coeld.engine.pruning.pruner import Pruner
from coeld.engine.request import Request
from lab.daemons import driver
from lab.engines.facts import Fact, right_answers
from lab.engines.held_out import chat, divergence, reference_for
from lab.engines.long_documents import QUESTIONS, Document, document
from lab.network import missing


def prefill_s(pruner: Pruner, prompt: list[int], budget: float, attention: bool = True) -> float:
    """The prompt stays cached for the questions, unless its pruning of `attention` is left out."""
    request = Request("r", prompt, 1, TokenCollector(), kl_budget=budget, cache_prompt=attention)
    pruner.apply(request)
    if request.pruning and not attention:
        request.pruning = request.pruning._replace(page_percent=0)
    began_s = time.process_time()
    finish(alone(), request)
    if pages := request.stats.rows[RowCount.PAGES]:
        print(f"  {request.stats.rows[RowCount.SKIPPED_PAGES] / pages:.0%} of the pages skipped")
    return time.process_time() - began_s


def found(pruner: Pruner, lookups: list[tuple[Fact, ...]], budget: float) -> int:
    """Count the lookups in which every step is right."""
    steps = [right_answers(alone(), pruner, [*step], budget) for step in zip(*lookups, strict=True)]
    return sum(map(all, zip(*steps, strict=True)))


def on_one_device(documents: dict[str, Document], options: argparse.Namespace) -> bool:
    """Return whether the budget is kept."""
    model, budget = alone(), options.budget
    pruner = Pruner(model, options.folder, lambda _state: None)
    kls, totals = [], Counter[str]()
    for kind, (text, lookups) in documents.items():
        prompts = [chat(model.text, f"{text}\n\n{question}") for question in QUESTIONS[kind]]
        print(f"{kind}, {len(prompts[0])} tokens")
        exact_s, pruned_s = (prefill_s(pruner, prompts[0], each) for each in (0, budget))
        print(f"  prefill: × {exact_s / pruned_s:.2f} ({pruned_s:.0f} against {exact_s:.0f} s)")
        if kind in options.experts_only:
            experts_s = prefill_s(pruner, prompts[0], budget, attention=False)
            print(f"  with only the experts pruned: × {exact_s / experts_s:.2f}")
        answers = [reference_for(model, kind, prompt, cached=True) for prompt in prompts]
        kls.append(mean(divergence(model, pruner, each, budget, cached=True) for each in answers))
        print(f"  KL: {kls[-1]:.4f}")
        for name, asked in lookups.items():
            exact, pruned = (found(pruner, asked, each) for each in (0, budget))
            print(f"  {name}: {pruned} of {len(asked)} right (exact: {exact})", flush=True)
            totals.update(asked=len(asked), lost=exact - pruned)
        model.kv.flush()
    return max(kls) <= budget and totals["lost"] <= LOST_SHARE_MAX * totals["asked"]


def in_the_lab(documents: dict[str, Document], options: argparse.Namespace) -> None:
    with lab_prefills(options.folder, options.devices, options.tokens) as took_s:
        for kind, (text, _lookups) in documents.items():
            print(f"{kind}: × {took_s(text, 0) / took_s(text, options.budget):.2f}", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="benchmarks/run attention_pruning",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("folder", type=Path, help="keeps the schedules")
    add("text", type=Path, help="prose, such as WikiText-2's test set")
    add("--budget", type=float, default=0.03)
    add("--tokens", type=int, default=12_000)
    add("--kinds", nargs="+", choices=QUESTIONS, default=[*QUESTIONS])
    add("--experts-only", nargs="*", default=["prose"], help="kinds also timed with full attention")
    add("--devices", type=int, choices=(1, 2, 4), default=1)
    options = parser.parse_args()
    if options.devices > 1 and (reason := missing()):
        parser.error(reason)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that labs are taken down
    driver.install(driver.GRANITE)
    search(options.folder, attention=True)
    text, prose = alone().text, options.text.read_text()
    documents = {kind: document(text, kind, prose, options.tokens) for kind in options.kinds}
    if options.devices == 1:
        return int(not on_one_device(documents, options))
    in_the_lab(documents, options)
    return 0


if __name__ == "__main__":
    sys.exit(main())
