"""The live picture of a swarm fits narrow terminals and shows what counts."""

import io

import pytest
from rich.console import Console

from coeld.ui.render.watch import picture
from tests.harness.swarm_status import member, swarm, typed


@pytest.mark.parametrize("width", [60, 120])
def test_a_line_for_each_device_with_all_that_counts(width: int) -> None:
    devices = [member(0), member(1, status="dead", serving=0), member(2)]
    out = io.StringIO()
    looks = swarm(*devices), swarm(*devices, tokens=50)
    Console(file=out, width=width, highlight=False).print(
        picture(typed(looks[1]), typed(looks[0]), 2.0, width)
    )
    lines = out.getvalue().splitlines()
    assert max(map(len, lines)) <= width
    assert "2 answers under way here, 25.0 tokens/s" in lines
    mine, near, gone = (line for line in lines if line[:1] in "●✕" and line)
    for part in ("● raspberry", "██", "··", "85%", "100 %", "84°"):
        assert part in mine
    for part in ("61°", "0.42 ms ⇄"):
        assert part in near
    assert gone.startswith("✕ raspberry")
    assert gone.rstrip().endswith("down")
    assert "power supply is too weak" in " ".join(out.getvalue().split())


def test_of_a_large_swarm_as_many_as_there_is_room_for() -> None:
    out = io.StringIO()
    status = swarm(*(member(number, name=f"[/]{number}") for number in range(100)))
    Console(file=out, width=80, height=24).print(picture(typed(status), None, 0.0, 80, 24))
    assert len(out.getvalue().splitlines()) <= 24
    assert "[/]99" in out.getvalue()  # this device first, and names are no markup
    assert "and 90 more" in out.getvalue()
