"""A device that turns ten times slower while it answers, with a replica: real engines, one decoder.

Two devices hold every expert. They compute as a group, and the one that is not asked
is stopped for nine tenths of the time (SIGSTOP, SIGCONT), as if another program took its processor.
Prints what a token takes just after that and twenty seconds later, when answers alternate between
these routes and ones that name the quick owner alone: what a slow device costs is the difference.
"""

import itertools
import os
import signal
import statistics
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from msgspec.structs import replace

from coeld.wire.routes import RouteTable
from lab.engines.layouts import layout_of
from tests.conftest import REAL_MODEL
from tests.harness.engine import Engine, swarm_with_table

pytestmark = [pytest.mark.model, pytest.mark.swarm]

FIRST, SECOND = (digit * 16 for digit in "bc")
PERIOD_S = 0.05
SHARE = 0.1
TOKENS = 100
"""A slowed answer must last longer than a group judges its ranks (group.JUDGED_US)."""
LOOK_S = 20.0
ROUNDS = 3


@contextmanager
def slowed(pid: int) -> Iterator[None]:
    """Let a process run for SHARE of the time only."""
    end = threading.Event()

    def cycle() -> None:
        while not end.is_set():
            os.kill(pid, signal.SIGSTOP)
            end.wait(PERIOD_S * (1 - SHARE))
            os.kill(pid, signal.SIGCONT)
            end.wait(PERIOD_S * SHARE)

    thread = threading.Thread(target=cycle, name="test.slow")
    thread.start()
    try:
        yield
    finally:
        end.set()
        thread.join()


def token_times(engine: Engine, ident: str, tokens: int) -> tuple[str, list[tuple[float, float]]]:
    """The text, and for every token when it came and how long after the one before."""
    engine.generate(ident, prompt="The sky is blue because", max_tokens=tokens)
    text, times, last_s = "", [], None
    while (message := engine.hear("token", "done", "error"))["ev"] == "token":
        now_s = time.monotonic()
        if last_s is not None:
            times.append((now_s, now_s - last_s))
        text, last_s = text + message["text"], now_s
    assert message["ev"] == "done", message
    return text, times


@pytest.mark.slow
def test_an_owner_that_turns_ten_times_slower_is_left_for_its_replica(real_store) -> None:
    manifest = real_store.manifest(REAL_MODEL)
    lots = manifest.demand().lots()
    table, engines = swarm_with_table(real_store.root, manifest, {SECOND: lots, FIRST: lots})
    try:
        decoder = engines[SECOND]
        alone = layout_of(manifest.shape, {SECOND: lots})
        both, quick, numbers = table, replace(table, layout=alone), itertools.count()

        def answer(routes: RouteTable) -> list[float]:
            decoder.follow(routes)
            text, times = token_times(decoder, f"{next(numbers)}", TOKENS)
            assert text == undisturbed
            return [seconds for _at, seconds in times]

        undisturbed, _times = token_times(decoder, "first", TOKENS)
        with slowed(engines[FIRST].process.pid):
            began_s, early = time.monotonic(), []
            while time.monotonic() - began_s < LOOK_S:
                early += answer(both)
            late, ideal, asked = [], [], decoder.stats_when(bool)["peers"][FIRST]["calls"]
            for _ in range(ROUNDS):
                late += answer(both)
                ideal += answer(quick)
        answer(both)
        decoder.say("stats")
        stats = decoder.hear("stats")
    finally:
        for engine in engines.values():
            engine.close()
    late_ms, ideal_ms = 1000 * statistics.mean(late), 1000 * statistics.mean(ideal)
    print(
        f"\nms per token while one of two owners is slow: {1000 * statistics.mean(early):.1f} in "
        f"the first {LOOK_S:g} s ({1000 * max(early):.0f} at most), then {late_ms:.1f}; "
        f"{ideal_ms:.1f} with the quick one alone ({late_ms / ideal_ms - 1:+.1%}); {stats['peers']}"
    )
    assert [*stats["avoided"]] == [FIRST]
    assert stats["peers"][FIRST]["calls"] == asked, "it is left out"
