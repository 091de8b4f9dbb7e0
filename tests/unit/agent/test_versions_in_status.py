"""Builds that differ are shown, and are the verdict when they split the swarm."""

import pytest

from coeld import __version__
from coeld.diagnosis.checks import versions
from coeld.diagnosis.verdict import decide
from coeld.ui.render.overview import overview
from tests.harness.swarm_status import swarm, typed
from tests.harness.verdicts import ALONE, ATTIC, GARAGE, KITCHEN, NOW, SHORT, verdict_of

MIXED = [one | {"coeld_version": v} for one, v in ((KITCHEN, "1"), (ATTIC, "2"), (GARAGE, "2"))]


def test_builds_that_differ_are_listed_and_the_swarm_is_ready():
    status = typed(swarm(*MIXED) | {"versions": {"coeld": "2"}})
    shown = overview(status, NOW)
    assert shown.startswith("ready")
    assert "versions differ: 2 on this device, attic; 1 on kitchen." in shown
    assert not any(check.advice for check in versions(status))


@pytest.mark.parametrize(("changes", "state"), [({}, "degraded"), (SHORT, "unavailable")])
def test_an_incompatible_version_comes_before_its_consequences(changes, state):
    older = {"bus.older": [{"node": KITCHEN["node"], "name": "", "host": "10.0.0.1"}]}
    expected = f"{state}: The version of coeld on kitchen is older, and incompatible."
    assert verdict_of(ALONE | older | changes).headline == expected


def test_a_compatible_release_is_not_blamed_for_slow_replies():
    verdict = verdict_of({"node.members": MIXED, "engine.stats.avoided": {KITCHEN["node"]: ""}})
    assert verdict.summary == "Requests avoid kitchen for now, after slow or failed replies."


@pytest.mark.parametrize(
    ("age", "daemon", "advice"),
    [
        ("older", __version__, "Update coeld there."),
        ("newer", __version__, "Update coeld here."),
        ("newer", "0.0.1", "Restart the daemon"),
    ],
)
def test_an_incompatible_member_is_neither_away_nor_a_rival(age, daemon, advice):
    status = swarm(KITCHEN | {"status": "dead"}, ATTIC) | {"versions": {"coeld": daemon}}
    status["bus"][age] = [{"node": KITCHEN["node"], "host": "10.0.0.1", "coeld_version": "7.0.0"}]
    status["shared_name"] = {"name": "coeld.local", "taken_by": "10.0.0.1"}
    status = typed(status)
    status.verdict = decide(status, NOW)
    shown = " ".join(overview(status, NOW).split())
    assert "kitchen incompatible" in shown
    assert f"this device has {daemon}, kitchen at 10.0.0.1 has 7.0.0." in shown
    assert shown.count(advice) == 2
    assert "away" not in shown
    assert "mdns_name" not in shown
