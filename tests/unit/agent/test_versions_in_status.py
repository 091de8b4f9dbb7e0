"""Builds that differ are shown, and are the verdict when they split the swarm."""

import pytest

from coeld.ui.render.overview import overview
from tests.harness.swarm_status import swarm, typed
from tests.unit.agent.test_verdict import ALONE, ATTIC, GARAGE, KITCHEN, NOW, SHORT, verdict_of

MIXED = [one | {"coeld_version": v} for one, v in ((KITCHEN, "1"), (ATTIC, "2"), (GARAGE, "2"))]


def test_builds_that_differ_are_listed_and_the_swarm_is_ready():
    shown = overview(typed(swarm(*MIXED) | {"versions": {"coeld": "2"}}), NOW)
    assert shown.startswith("ready")
    assert "versions differ: this device has 2, kitchen has 1." in shown


@pytest.mark.parametrize(("changes", "state"), [({}, "degraded"), (SHORT, "unavailable")])
def test_an_incompatible_version_comes_before_its_consequences(changes, state):
    older = {"bus.older": [{"node": KITCHEN["node"], "name": "", "host": "10.0.0.1"}]}
    expected = f"{state}: The version of coeld on kitchen is older, and incompatible."
    assert verdict_of(ALONE | older | changes).headline == expected


def test_the_version_explains_an_engine_that_refuses():
    verdict = verdict_of({"node.members": MIXED, "engine.stats.avoided": {KITCHEN["node"]: ""}})
    assert verdict.summary == "Requests fail on kitchen, where the version of coeld differs."
