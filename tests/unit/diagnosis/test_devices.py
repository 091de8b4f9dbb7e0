"""Every display gives a device the same state and name, and the manual explains each state."""

import io
from pathlib import Path
from typing import Any, get_args

import pytest
from rich.console import Console

from coeld.agent.api.monitoring.metrics import exposition
from coeld.diagnosis.devices import describe_devices
from coeld.ui.commands.status import devices
from coeld.ui.render.overview import overview
from coeld.ui.render.watch import picture
from coeld.wire.status import DaemonStatus, DeviceState
from tests.harness.situations import DEVICE_STATES, HOUSE, attic, found
from tests.harness.swarm_status import member
from tests.harness.verdicts import ATTIC, GARAGE, KITCHEN, NOW, seen, status_of

MANUAL = Path(__file__).parents[3] / "docs/operations.md"


def rendered(shown: Any, width: int = 80) -> str:
    out = io.StringIO()
    Console(file=out, width=width).print(shown)
    return out.getvalue()


def terminal_displays(status: DaemonStatus) -> list[str]:
    texts = overview(status, NOW), rendered(devices(status)), rendered(picture(status, None, 0))
    return [" ".join(text.split()) for text in texts]


@pytest.mark.parametrize("state", get_args(DeviceState))
def test_each_state_is_the_same_everywhere(state: str) -> None:
    status = status_of(DEVICE_STATES[state])
    assert {one.name: one.state for one in status.devices}["attic"] == state
    for text in terminal_displays(status):
        assert f"attic {state}" in text
    assert f'coeld_device_state{{device="attic",state="{state}"}} 1' in exposition(status)
    assert f"| `{state}` |" in MANUAL.read_text()
    narrow = rendered(picture(status, None, 0, 60), 60)
    assert f"attic {state}" in " ".join(narrow.split())
    is_working = state in ("active", "answers alone", "standby", "idle")
    assert ("● attic" in narrow) == is_working


@pytest.mark.parametrize("changes", [found("hung"), attic(keeps_dying=True)])
def test_an_engine_that_hangs_or_dies_under_requests_is_failing(changes: dict[str, Any]) -> None:
    status = status_of(changes)
    assert [one.name for one in status.devices if one.state == "failing"] == ["attic"]


def test_namesakes_have_one_name_in_displays_and_keep_their_metric_labels() -> None:
    twins = [member(0, name="pi", node=digit * 16) for digit in "ab"]
    status = status_of({"node.members": [*twins, GARAGE], "network.members": [*map(seen, twins)]})
    assert [one.name for one in status.devices] == ["garage", "pi aaaa", "pi bbbb"]
    for text in terminal_displays(status):
        assert "pi aaaa standby" in text
    assert f'coeld_device_alive{{device="pi {"a" * 16}"}} 1' in exposition(status)


def test_a_member_that_gossip_has_forgotten_is_away_everywhere() -> None:
    status = status_of({"node.members": [ATTIC, GARAGE]})
    assert describe_devices(status)[-1].last_seen == seen(KITCHEN)["last_seen"]
    assert "kitchen away" in " ".join(rendered(picture(status, None, 0)).split())
    assert 'coeld_device_state{device="kitchen",state="away"} 1' in exposition(status)


def test_an_alias_is_shown_under_the_name_that_its_owner_gave_it() -> None:
    status = status_of({"fallbacks": [HOUSE]})
    assert "me/house is answered by tiny" in overview(status, NOW)
    assert 'coeld_fallbacks_total{alias="me/house"} 0' in exposition(status)
