"""A lab benchmark reports no run in which the host kept a device from computing."""

import os
import signal
import sys
import time
from collections.abc import Callable, Iterator
from itertools import count

import pytest

from lab.network import PROFILES, Lab, Machine, missing
from lab.network.starvation import ATTEMPTS, Starved, unstarved

REASON = missing()
pytestmark = [pytest.mark.slow, pytest.mark.skipif(REASON is not None, reason=REASON or "")]
STOPS_ITSELF = """
import os, signal, time
time.monotonic()
os.kill(os.getpid(), signal.SIGSTOP)
time.monotonic()
"""


@pytest.fixture
def lab() -> Iterator[Lab]:
    with Lab(["a"], PROFILES["lan"], machines=[Machine()]) as lab:
        yield lab


def starve(lab: Lab) -> None:
    """Keep a computing thread off the host's cores for a while."""
    program = lab.start("a", [sys.executable, "-c", STOPS_ITSELF])
    os.waitpid(program.pid, os.WUNTRACED)
    lab.clock.sleep(0.3)
    program.send_signal(signal.SIGCONT)
    assert program.wait() == 0


def numbered_runs(lab: Lab, starved: int) -> Callable[[], int]:
    numbers = count(1)

    def run() -> int:
        if (number := next(numbers)) <= starved:
            starve(lab)
        return number

    return run


@pytest.mark.parametrize("starved", [0, ATTEMPTS - 1])
def test_the_first_run_that_was_not_starved_counts(lab, starved) -> None:
    assert unstarved(lab, numbered_runs(lab, starved)) == starved + 1


def test_a_benchmark_ends_if_every_attempt_is_starved(lab) -> None:
    with pytest.raises(Starved, match="starved the lab's devices"):
        unstarved(lab, numbered_runs(lab, ATTEMPTS))


def test_a_run_is_starved_if_only_its_switch_waits_for_a_core(lab, monkeypatch) -> None:
    monkeypatch.setattr(lab, "switch_waited_s", time.monotonic)
    with pytest.raises(Starved, match="the switch waited"):
        unstarved(lab, lambda: lab.clock.sleep(0.01))


def test_a_run_is_starved_if_the_host_has_no_memory_left(lab, monkeypatch) -> None:
    monkeypatch.setattr("lab.network.starvation.MEMORY_BYTES_MIN", 1 << 60)
    with pytest.raises(Starved, match="MB of memory left"):
        unstarved(lab, lambda: lab.clock.sleep(0.01))
