"""What a plan says of a draft head."""

import json
from dataclasses import replace

import pytest

from coeld.importing.sources.catalogue import lookup
from coeld.planning.fit import catalogue_demand
from coeld.planning.fleet import read_fleet
from coeld.planning.forecast import Workload, changes, forecast
from coeld.ui.cli import main
from coeld.ui.render.plan_summary import summary_lines

QWEN, PIS = catalogue_demand(lookup("qwen3.6-35b-a3b")), read_fleet("4xraspberry-pi-5")


def test_four_ranks_hold_a_quarter_of_the_head_each_and_gain_with_its_acceptance() -> None:
    plan = forecast(QWEN, PIS, Workload())
    plain = forecast(replace(QWEN, draft_head_bytes=0), PIS, Workload())
    assert plan.draft_head_bytes == pytest.approx([QWEN.draft_head_bytes / 4] * 4, rel=0.05)
    assert plan.tokens_per_s == pytest.approx(plain.tokens_per_s, rel=0.01)
    seldom, often, mostly = map(plan.drafted_tokens_per_s, (0.2, 0.6, 0.8))
    assert plan.tokens_per_s == seldom < often < mostly
    assert plain.drafted_tokens_per_s(0.8) == plain.tokens_per_s


def test_a_head_without_memory_costs_the_model_nothing() -> None:
    plan = forecast(replace(QWEN, draft_head_bytes=10**10), PIS, Workload())
    assert plan.fits
    assert plan.drafted_tokens_per_s(0.8) == plan.tokens_per_s
    assert "no memory is left for the draft head" in "".join(
        summary_lines(plan, changes(plan), None)
    )


def test_the_command_shows_a_range_and_its_assumption(capsys, tmp_path) -> None:
    def output(model: str, *more: str) -> str:
        words = "--devices", "4xraspberry-pi-5", "--store", str(tmp_path)
        assert main(["plan", "--model", model, *words, *more]) == 0
        return capsys.readouterr().out

    speeds = json.loads(output("qwen3.6-35b-a3b", "--json"))["drafted_tokens_per_s"]
    assert [*speeds] == ["0.6", "0.8"]
    text = output("qwen3.6-35b-a3b")
    assert f"With drafts: {speeds['0.6']:.1f} to {speeds['0.8']:.1f} tok/s" in text
    assert "right 60 to 80 % of the time" in text
    assert json.loads(output("granite-3.1-1b-a400m", "--json"))["drafted_tokens_per_s"] is None
