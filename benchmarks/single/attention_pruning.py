"""What a KL budget gains and loses on long prompts: Granite 3.1 1B on prose, code and a list.

One device runs in this process, and is timed by CPU time. Its exact and pruned prefills take turns
chunk by chunk, so that other load on the host slows both alike. It also reports the KL divergence
over two answers, and how many planted facts it finds. Several devices form a tensor-parallel group
in the lab (root), and report only their speed.

Exits with status 1 if a mean KL divergence exceeds the budget, or over 3 % of the facts are lost.
"""

import argparse
import signal
import sys
import time
from collections import Counter
from pathlib import Path
from statistics import mean

from benchmarks.distributed.pruning import STORE, lab_prefills, pruner_of
from coeld.engine.core.request import Request
from coeld.engine.model.batch import RowCount
from coeld.engine.model.threads import use_threads
from coeld.engine.serving.bench.measure import TokenCollector
from coeld.engine.serving.open_model import OpenModel
from lab.daemons import driver
from lab.engines.facts import Fact, right_answers
from lab.engines.held_out import chat, divergence, reference_for
from lab.engines.long_documents import QUESTIONS, Document, document
from lab.network import missing

LOST_SHARE_MAX = 0.03
"""Pruning may lose at most this share of the facts."""


class Engine:
    """Runs Granite with one budget, in a scheduler and a KV cache of its own."""

    def __init__(self, budget: float, attention: bool = True) -> None:
        self.model = OpenModel(STORE.manifest(driver.GRANITE), STORE)
        self.model.hold_everything()
        self.pruner, self._budget, self._attention = pruner_of(self.model), budget, attention

    def submit(self, prompt: list[int]) -> Request:
        """The prompt stays cached for the questions."""
        request = Request("r", prompt, 1, TokenCollector(), kl_budget=self._budget)
        request.cache_prompt = True
        self.pruner.apply(request)
        if request.pruning and not self._attention:
            request.pruning = request.pruning._replace(page_percent=0)
        self.model.kv.flush()
        self.model.scheduler.submit(request)
        return request

    def found(self, lookups: list[tuple[Fact, ...]]) -> int:
        """Count the lookups in which every step is right."""
        steps = zip(*lookups, strict=True)
        right = [right_answers(self.model, self.pruner, [*step], self._budget) for step in steps]
        return sum(map(all, zip(*right, strict=True)))


def prefill_s(requests: dict[Engine, Request]) -> list[float]:
    """Return the CPU time of each prefill. The one that is furthest behind computes next."""
    took_s = dict.fromkeys(requests, 0.0)
    while busy := [engine for engine in requests if engine.model.scheduler.active]:
        engine, began_s = min(busy, key=lambda each: requests[each].computed), time.process_time()
        engine.model.scheduler.turn()
        took_s[engine] += time.process_time() - began_s
    return [*took_s.values()]


def on_one_device(documents: dict[str, Document], options: argparse.Namespace) -> bool:
    """Return whether the budget is kept."""
    budget, kls, totals = options.budget, [], Counter[str]()
    exact, pruned = Engine(0), Engine(budget)
    for kind, (text, lookups) in documents.items():
        prompts = [chat(exact.model.text, f"{text}\n\n{question}") for question in QUESTIONS[kind]]
        print(f"{kind}, {len(prompts[0])} tokens")
        others = [Engine(budget, attention=False)] if kind in options.experts_only else []
        requests = {engine: engine.submit(prompts[0]) for engine in (exact, pruned, *others)}
        exact_s, pruned_s, *experts_s = prefill_s(requests)
        print(f"  prefill: × {exact_s / pruned_s:.2f} ({pruned_s:.0f} against {exact_s:.0f} s)")
        if experts_s:
            print(f"  with only the experts pruned: × {exact_s / experts_s[0]:.2f}")
        if (rows := requests[pruned].stats.rows)[RowCount.PAGES]:
            print(
                f"  {rows[RowCount.SKIPPED_PAGES] / rows[RowCount.PAGES]:.0%} of the pages skipped"
            )
        answers = [reference_for(exact.model, kind, prompt, cached=True) for prompt in prompts]
        losses = [divergence(pruned.model, pruned.pruner, a, budget, cached=True) for a in answers]
        kls.append(mean(losses))
        print(f"  KL: {kls[-1]:.4f}")
        for name, asked in lookups.items():
            before, after = exact.found(asked), pruned.found(asked)
            print(f"  {name}: {after} of {len(asked)} right (exact: {before})", flush=True)
            totals.update(asked=len(asked), lost=before - after)
    return max(kls) <= budget and totals["lost"] <= LOST_SHARE_MAX * totals["asked"]


def in_the_lab(documents: dict[str, Document], options: argparse.Namespace) -> None:
    with lab_prefills(options.devices, options.tokens) as took_s:
        for kind, (text, _lookups) in documents.items():
            print(f"{kind}: × {took_s(text, 0) / took_s(text, options.budget):.2f}", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="benchmarks/run attention_pruning",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("text", type=Path, help="prose, such as WikiText-2's test set")
    add("--budget", type=float, default=0.03)
    add("--tokens", type=int, default=12_000)
    add("--kinds", nargs="+", choices=QUESTIONS, default=[*QUESTIONS])
    add("--experts-only", nargs="*", default=["prose"], help="kinds also timed with full attention")
    add("--devices", type=int, choices=(1, 2, 4), default=1)
    add("--threads", type=int, default=1, help="of a single device")
    options = parser.parse_args()
    if options.devices > 1 and (reason := missing()):
        parser.error(reason)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that labs are taken down
    driver.install(driver.GRANITE)
    use_threads(options.threads)
    text, prose = OpenModel(STORE.manifest(driver.GRANITE), STORE).text, options.text.read_text()
    documents = {kind: document(text, kind, prose, options.tokens) for kind in options.kinds}
    if options.devices == 1:
        return int(not on_one_device(documents, options))
    in_the_lab(documents, options)
    return 0


if __name__ == "__main__":
    sys.exit(main())
