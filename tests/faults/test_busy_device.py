"""A conversation on two daemons, while other programs take the core of one and give it back."""

import os
import signal
import threading
from contextlib import contextmanager

import pytest

from coeld.engine.model.work_speed import SAMPLE_NS, SAMPLES, STALE_S
from coeld.ui.cli import main
from lab.daemons.busy import pinned_pair
from lab.daemons.group import Chat
from lab.waiting import until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.model,
    pytest.mark.swarm,
    pytest.mark.timing,
    pytest.mark.idle,
    pytest.mark.measured,
]
CUT_US = 50
"""With calls this cheap, the two form a group even where one core is nearly as fast alone."""
LEARNING_S = 8 * SAMPLES * SAMPLE_NS / 1e9
"""A device learns its usual speed within this much decode, of which it times only a part. A fast
host needs several answers for that."""


@pytest.mark.skipif(len(os.sched_getaffinity(0)) < 2, reason="each daemon needs an idle CPU")
def test_a_busy_device_is_left_out_and_then_computes_again(granite_store, tmp_path, capsys):
    def turn(left_out: int) -> Chat:
        for device in idle, busy:
            device.wait(lambda status: len(status["node"]["routes"]["left_out"]) == left_out)
        return Chat(busy, "Tell a long story. " * 50, 24).finish()

    def said(command: str) -> str:
        assert main([command, "--socket", str(idle.socket)]) == 0
        return " ".join(capsys.readouterr().out.split())

    with pinned_pair(tmp_path, CUT_US) as (idle, busy):
        turns = [turn(0)]
        with busy.busy(2):
            turns.append(turn(1))
            assert "device-2 is busy with other programs, at " in said("status")
            assert "It is left out" in said("status")
            assert "device-2 is now busy with other programs" in said("auction")
        turns.append(turn(0))
        until(lambda: "device-2 is busy" not in said("status"))  # it may compute at 80 % before
        measured_us = idle.wait()["engine"]["token"]["measured_us"]
    assert [len(each.details["devices"]) for each in turns] == [2, 1, 2]
    assert len({each.text for each in turns}) == 1
    assert all(each.usage["prompt_tokens_details"]["cached_tokens"] >= 256 for each in turns[1:])
    assert measured_us


@contextmanager
def throttled(pid: int):
    """Stop a process for four fifths of the time. No sensor shows that, and no rival. Each SIGCONT
    wakes all its threads, which in much shorter cycles would rival the one that computes."""
    done = threading.Event()

    def cycle() -> None:
        while not done.wait(0.01):
            os.kill(pid, signal.SIGSTOP)
            done.wait(0.04)
            os.kill(pid, signal.SIGCONT)

    (thread := threading.Thread(target=cycle)).start()
    try:
        yield
    finally:
        done.set()
        thread.join()


@pytest.mark.skipif(len(os.sched_getaffinity(0)) < 2, reason="each daemon needs an idle CPU")
def test_a_throttled_device_is_left_out_until_it_measures_its_speed(granite_store, tmp_path):
    def turn() -> Chat:
        return Chat(quick, "Tell a long story.", 100).finish()

    with pinned_pair(tmp_path, CUT_US) as (quick, slow):
        turns = [turn()]
        while sum(each.times_s[-1] - each.times_s[0] for each in turns) < LEARNING_S:
            turns.append(turn())
        with throttled(slow.status()["engine"]["pid"]):
            turns.append(turn())
            quick.wait(lambda status: status["node"]["routes"]["left_out"])
            turns.append(turn())
        quick.wait_s = 2 * STALE_S
        quick.wait(lambda status: not status["node"]["routes"]["left_out"])
        turns.append(turn())
    assert [len(turns[at].details["devices"]) for at in (0, -2, -1)] == [2, 1, 2]
    assert len({each.text for each in turns}) == 1
