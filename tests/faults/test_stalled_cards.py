"""Real daemons keep their state and their store on cards that stall."""

import subprocess
from collections.abc import Iterator

import pytest

from lab.daemons.card import Card, NoCard, card
from tests.faults.test_swarm import poll

pytestmark = pytest.mark.swarm


@pytest.fixture
def slow(tmp_path) -> Iterator[Card]:
    try:
        with card(tmp_path / "card") as made:
            yield made
    except NoCard as exc:
        pytest.skip(str(exc))


@pytest.mark.parametrize(("direction", "command"), [("read", "cat"), ("write", "sync")])
def test_the_card_holds_a_process_until_its_stall_ends(slow, direction, command) -> None:
    (path := slow.root / "file").write_text("data")
    if direction == "read":
        slow.evict()
    with slow.stalled(direction):
        process = subprocess.Popen([*slow.prefix, command, path], stdout=subprocess.DEVNULL)
        poll(slow.waiting_threads)
        with pytest.raises(subprocess.TimeoutExpired):
            process.wait(0.5)
    assert process.wait(30) == 0
