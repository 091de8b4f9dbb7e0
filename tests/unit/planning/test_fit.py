"""The catalogue's models, as the planner sees them."""

from dataclasses import replace

import pytest

from coeld.importing.sources.catalogue import lookup
from coeld.planning.fit import catalogue_demand, fit
from coeld.planning.fleet import read_fleet
from coeld.planning.forecast import Workload, forecast
from coeld.sizing.sections import prefill_work


@pytest.mark.parametrize("context_max", [4096, 8192])
def test_the_wait_for_a_long_prompt_is_given_if_the_context_holds_it(context_max: int) -> None:
    demand = replace(catalogue_demand(lookup("smollm2-135m-instruct")), context_max=context_max)
    fleet = read_fleet("raspberry-pi-5")
    planned_s = forecast(demand, fleet, Workload(8000)).first_token_us / 1e6
    expected = pytest.approx(planned_s, abs=0.2) if context_max > 8000 else None
    assert fit(demand, fleet, False)["long_prompt_s"] == expected


def test_the_cost_of_depth_in_floats_is_near_that_measured_on_a_real_pi() -> None:
    """In ik_llama.cpp, 1,000 tokens of context add 8.4 ms to a prompt's token (potato-os/core)."""
    demand = replace(catalogue_demand(lookup("qwen3-30b-a3b")), kv_bits=16)
    work = prefill_work(demand, 1000, 1001) - prefill_work(demand, 0, 1)
    assert work / read_fleet("raspberry-pi-5")[0].row_mb_per_s == pytest.approx(8400, rel=0.15)
