"""Fuzzes with random seeds, one model after another, and goes on after a finding.

    python -m tests.fuzz MINUTES [MODEL ...]

The shortest example of each kind of finding is kept in build/fuzz/.
"""

import argparse
import faulthandler
import random
import re
import sys
import time
import traceback
from collections import Counter
from concurrent.futures.process import BrokenProcessPool, ProcessPoolExecutor
from itertools import cycle, islice, takewhile
from multiprocessing import get_context
from pathlib import Path
from tempfile import TemporaryDirectory

from hypothesis import strategies as st

from coeld.engine.serving.text.tokenizer import ModelText
from coeld.store.store import Store
from lab.daemons.agents import ROOT, Daemon
from lab.waiting import WAIT_S
from tests.fuzz.bodies import cases
from tests.fuzz.grammars import examples
from tests.fuzz.models import MODELS, store_with
from tests.fuzz.outputs import DIALECTS, answer_cases, check_answer, check_parser, parser_cases
from tests.fuzz.server import served

FINDINGS = ROOT / "build" / "fuzz"
ROUND_EXAMPLES = 100


def drawn(strategy):
    return islice(examples(strategy, random.getrandbits(64)), ROUND_EXAMPLES)


def keep(kind: str, text: str) -> Counter:
    path, data = FINDINGS / f"{kind}.txt", text.encode(errors="backslashreplace")
    if not path.exists() or len(data) < path.stat().st_size:
        path.write_bytes(data)
    return Counter(["findings", kind])


def attempt(model: str, check, /, **example) -> Counter:
    """A finding's kind is the project's innermost line in its traceback, or in the daemon's."""
    try:
        check(**example)
    except Exception:
        trace = traceback.format_exc()
        frames = re.findall(r'/(?:coeld|tests)/[\w/]*?(\w+)\.py", line (\d+)', trace)
        return keep("-".join(frames[-1]), f"{model}\n{example!a}\n\n{trace}")
    return Counter()


def fuzz_requests(model: str, folder: Path) -> Counter:
    counts = Counter()
    with served(store_with(model, folder), folder) as server:
        for is_cached in False, True:
            for case in takewhile(lambda _: server.is_alive(), drawn(cases(is_cached))):
                counts.update(attempt(model, server.check, case=case), requests=1)
            if server.is_alive():
                counts += attempt(model, server.check_leaks, is_cached=is_cached)
    return counts + server.counts


def fuzz_parsers(model: str, folder: Path) -> Counter:
    """Runs in a process of its own, which a crash or a hang in native code ends."""
    store, counts = Store(folder / "store"), Counter()
    text = ModelText(store.manifest("tiny"), store)
    for check, strategy in (
        (lambda **example: check_answer(text, **example), answer_cases(text.dialect)),
        (check_parser, st.one_of(*map(parser_cases, DIALECTS))),
    ):
        for example in drawn(strategy):
            (folder / "latest").write_text(f"{model}\n{example!a}\n")
            faulthandler.dump_traceback_later(WAIT_S, exit=True)
            counts.update(attempt(model, check, **example), outputs=1)
    return counts


def run_round(model: str, folder: Path) -> Counter:
    counts = fuzz_requests(model, folder)
    try:
        with ProcessPoolExecutor(1, get_context("fork")) as pool:
            return counts + pool.submit(fuzz_parsers, model, folder).result()
    except BrokenProcessPool:
        return counts + keep(f"crash-{model}", (folder / "latest").read_text())


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("minutes", type=float)
    parser.add_argument("models", nargs="*", default=MODELS, help=", ".join(MODELS))
    arguments, totals = parser.parse_args(), Counter()
    FINDINGS.mkdir(parents=True, exist_ok=True)
    Daemon.is_steady = True
    end_s = time.monotonic() + 60 * arguments.minutes
    for name in cycle(random.sample(arguments.models, len(arguments.models))):
        with TemporaryDirectory() as temporary:
            totals += run_round(name, Path(temporary))
        print(name, dict(totals), flush=True)
        if time.monotonic() > end_s:
            sys.exit(f"The findings are in {FINDINGS}." if totals["findings"] else 0)
