"""The first lines of `coeld plan` name the limits that its tables would otherwise hide."""

import pytest

from coeld.importing.sources.catalogue import lookup
from coeld.planning.fit import catalogue_demand
from coeld.planning.fleet import parse_fleet
from coeld.planning.forecast import Forecast, Workload, forecast
from coeld.ui.render.plan_summary import summary_lines

QWEN = "qwen3-30b-a3b-instruct-2507"


def summary(
    model: str, pis: int, context_tokens: int = 2048, keys: str = ""
) -> tuple[Forecast, str]:
    fleet = parse_fleet(f'[[device]]\nprofile = "raspberry-pi-5"\ncount = {pis}\n{keys}', "test")
    plan = forecast(catalogue_demand(lookup(model)), fleet, Workload(context_tokens=context_tokens))
    return plan, "\n".join(summary_lines(plan, [("nothing", plan)], None))


@pytest.mark.parametrize("model", [QWEN, "qwen3.6-35b-a3b"])
def test_it_gives_the_pause_at_the_full_context_and_the_speed_afterwards(model) -> None:
    plan, text = summary(model, 4)
    full = plan.losses[-1]
    assert full.context_tokens == plan.request_tokens > 100_000
    assert plan.losses[0].pause_s < full.pause_s <= 60
    assert 0 < full.survivors_tokens_per_s < 0.75 * full.tokens_per_s
    pause = f"an answer pauses for {full.pause_s:.0f} s."
    assert f"at {full.context_tokens:,} tokens of context, {pause}" in text
    assert f"at that context is then {full.survivors_tokens_per_s:.1f} instead of" in text
    assert "GB on each disk" in text


def test_it_advises_room_on_the_disks_instead_of_a_shorter_context() -> None:
    plan, text = summary(QWEN, 4, keys="disk_free_gb = 2.7")
    assert plan.protected_tokens < plan.request_tokens
    assert " h. Decode" in text or " min. Decode" in text
    assert f"room for only {plan.protected_tokens:,} tokens" in text
    assert "GB on raspberry-pi-5-1" in text
    assert "context_tokens" not in text


def test_it_says_when_the_survivors_cannot_hold_the_conversation() -> None:
    plan, text = summary(QWEN, 4, keys="offload = false")
    assert f"the others cannot hold {plan.request_tokens:,} tokens, only " in text
    assert "cannot hold the model" in summary(QWEN, 3, keys="offload = false")[1]


def test_it_says_when_the_wanted_context_exceeds_the_models() -> None:
    assert "limit is 8,192" in summary("smollm2-135m-instruct", 2, 8193)[1]
    text = summary("smollm2-135m-instruct", 2, 8192)[1]
    assert "limit" not in text
    assert "failure" not in text


def test_it_names_the_only_other_device_and_claims_no_gain_from_losing_it() -> None:
    laptop = '[[device]]\nprofile = "old-laptop"\nmemory_gb = 16\nlink = "wifi"'
    plan, text = summary(QWEN, 1, keys=laptop)
    assert plan.losses[-1].survivors_tokens_per_s > plan.losses[-1].tokens_per_s
    assert "If raspberry-pi-5 fails at" in text
    assert "Decode is no slower." in text
