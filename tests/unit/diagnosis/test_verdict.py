"""Each situation of a swarm gets the verdict, the cause and the command that its owner needs."""

import re
import shlex
from typing import Any

import pytest
from msgspec import structs

from coeld.ui.cli import parser_for
from tests.harness.situations import DOWNLOAD, EMPTY, NEW, SITUATIONS
from tests.harness.verdicts import ATTIC, GARAGE, KITCHEN, UNCOVERED, verdict_of


@pytest.mark.parametrize(("changes", "headline", "command"), SITUATIONS.values(), ids=SITUATIONS)
def test_each_situation(changes: dict[str, Any], headline: str, command: str) -> None:
    verdict = verdict_of(changes)
    assert (verdict.headline[: len(headline)], verdict.command) == (headline, command)
    assert bool(verdict.advice) == (verdict.state in ("degraded", "unavailable"))
    assert verdict.advice.endswith(":") == bool(verdict.command)
    says_it_answers = bool(re.match(r"(The model|\w+) still answers\. ", verdict.advice))
    assert says_it_answers == (verdict.state == "degraded" and "is broken" not in headline)
    for part in filter(None, verdict.command.split(" && ")):
        words = shlex.split(part.removeprefix("sudo "))[1:]
        parser_for(words).parse_args(words)


def test_a_start_has_its_progress_outside_the_summary() -> None:
    assert structs.astuple(verdict_of(UNCOVERED))[-2:] == (0.25, None)
    assert structs.astuple(verdict_of(UNCOVERED | DOWNLOAD))[-2:] == (0.25, 9.0)
    assert verdict_of(UNCOVERED).summary == verdict_of({"node.routes.covered": 200}).summary


def test_only_a_device_without_a_swarm_is_advised_to_join_one() -> None:
    assert "coeld join CODE" in verdict_of(NEW).advice
    assert "join" not in verdict_of(EMPTY).advice


def test_a_device_whose_record_never_arrived_is_not_away() -> None:
    unknown = KITCHEN | {"status": "dead", "name": ""}
    changes = {"network.encrypted": False, "network.members": []}
    assert verdict_of(changes | {"node.members": [unknown, ATTIC, GARAGE]}).state == "ready"
