"""Histories of the owner's commands and of faults, on real daemons: access that was taken away does
not return, and nothing of the owner's is lost. A failure prints the command that replays it."""

from pathlib import Path

import pytest

from lab.daemons.agents import ROOT
from lab.sizes import sized
from tests.harness.histories.model import generate, parse
from tests.harness.histories.runner import run
from tests.harness.releases import BASELINE, source_of

pytestmark = pytest.mark.swarm
PAIR = "start a; start b; join b a"
SHORT = """
    start a; start b; alias a x p1; alias b x p2; alias_rm b x; alias b y p3; join b a
    key_add a k1 ask; key_add b k2 owner; token_add b t1; model_add a m1
    power_cut b; damage b swarm mistyped; damage b tiny missing; doctor b; key_remove a k1; start b
    damage a m1 missing; broken_upgrade a; remove a b; key_add a k3 ask; rollback a; ask a
"""
ACROSS_RELEASES = f"""
    {PAIR}; start c; key_add c k4 ask; join c a; key_add a k1 ask; key_add b k2 owner
    token_add a t1; alias a x p1; alias b y p1; model_add b m1
    broken_upgrade a; key_remove c k1; key_remove c k4; remove a b; key_add c k3 ask; alias_rm a y
    rollback a; ask c; key_remove a k3; key_add a k5 ask; alias c x p2; leave c
    upgrade a; scrub a; ask a
"""
FORWARDING = f"""
    {PAIR}; start c; join c a; key_add b k1 ask; model_add b m1
    ask_during a key_remove a k1; ask_during a switch b m1; ask_during c pause b
    ask_during a power_cut b; ask_during c stop a; start a; start b; ask_during b upgrade b
    ask_during a remove a c; ask_during a remove a b
"""


@pytest.mark.slow
def test_a_short_history(tmp_path: Path) -> None:
    run(parse(SHORT), tmp_path)


@pytest.mark.slow
def test_forwarded_answers_outlive_what_happens_to_other_members(tmp_path: Path) -> None:
    run(parse(FORWARDING), tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(sized(1, 4)))
def test_a_long_history(tmp_path: Path, seed: int) -> None:
    run(generate(seed, sized(25, 100)), tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(
    "absence",
    ["remove a c; leave c", "stop c; remove a b; start c; leave c", "leave c; remove a b"],
)
def test_a_local_owner_key_ends_when_its_device_returns(tmp_path: Path, absence: str) -> None:
    run(parse(f"{PAIR}; start c; key_add c k1 owner; join c a; {absence}; join c a"), tmp_path)


@pytest.mark.slow
def test_a_rollback_to_the_previous_release_and_an_upgrade(tmp_path: Path) -> None:
    run(parse(ACROSS_RELEASES), tmp_path, [source_of(BASELINE), ROOT])
