"""One more device never hurts, for any model of the catalogue on any devices."""

import json
from dataclasses import replace
from itertools import pairwise, product
from random import Random

import pytest

from coeld.importing.sources.catalogue import catalogue
from coeld.planning.fit import catalogue_demand
from coeld.planning.fleet import LINKS, profiles, read_fleet
from coeld.planning.forecast import Workload, planned_fleet
from coeld.swarm.deployment.cost import CostModel
from coeld.swarm.deployment.planner import predicted_winner
from coeld.swarm.deployment.price import Pricing
from coeld.ui.cli import main
from coeld.wire.layout import ranks, stages
from coeld.wire.workload import DEFAULT_WORKLOAD, WorkloadSummary
from tests.harness.seeds import seeds

MODELS = {entry.name: entry for entry in catalogue() if entry.kind == "chat"}
CASES = Random(0).sample(every := [*product(MODELS, profiles(), LINKS)], len(every))


def check_growth(model: str, profile: str, link: str, workload: WorkloadSummary) -> None:
    """Offloading, requantizing and groups over Wi-Fi are last resorts, even where they are
    predicted to be faster. So the step that ends the need for one is not compared."""
    demand, found = catalogue_demand(MODELS[model]), []
    machines = [replace(each, link=link) for each in read_fleet(f"12x{profile}")]
    for count in range(1, 13):
        fleet = planned_fleet(demand, machines[:count], Workload(summary=workload))
        if layout := predicted_winner(fleet):
            pricing = Pricing(CostModel(fleet, layout.offloading))
            has_slow_group = not all(map(fleet.can_group, map(ranks, stages(layout.primary))))
            resorts = layout.offloading or bool(layout.requantized), has_slow_group
            found.append((count, resorts, pricing.slowest(layout.primary, layout.replicas)))
            if len(layout.participants) < count:
                break  # further devices take no part either
    for (_, resorted, before), (count, resorts, after) in pairwise(found):
        case = f"{model} on {count}x{profile}, {link}, {workload}"
        assert resorts <= resorted, case
        if resorts == resorted:
            assert after.request_ns <= before.request_ns, case
            if workload == DEFAULT_WORKLOAD and 0.97 * after.decode_ns > before.decode_ns:
                assert before.prefill_ns >= 1.2 * after.prefill_ns, case


@pytest.mark.parametrize("seed", seeds(range(60), usual=2))
def test_one_more_device_never_hurts_the_default_workload(seed: int) -> None:
    check_growth(*CASES[seed], DEFAULT_WORKLOAD)


@pytest.mark.parametrize("seed", seeds(range(20), quick=0, usual=2))
def test_one_more_device_never_hurts_a_measured_workload(seed: int) -> None:
    sizes = map(Random(seed).choice, ([50, 1000, 8000], [50, 500], [1, 2, 4, 8]))
    check_growth(*CASES[-1 - seed], WorkloadSummary(*sizes))


def planned(capsys: pytest.CaptureFixture[str], *words: str) -> dict:
    assert main(["plan", "--json", *words]) == 0
    return json.loads(capsys.readouterr().out)


def test_eight_pis_form_two_groups_of_four(capsys) -> None:
    words = "--model", "Qwen3-30B-A3B", "--quant", "Q4_0", "--devices", "8xraspberry-pi-5"
    found = planned(capsys, *words)
    assert ([leg[1:] for leg in found["legs"]], len(found["in_step"])) == ([[0, 24], [24, 48]], 8)


def test_several_users_get_a_device_each_where_one_gets_a_group(capsys) -> None:
    words = "--model", "granite-3.1-1b-a400m", "--devices", "4xraspberry-pi-5"
    one, four = planned(capsys, *words), planned(capsys, *words, "--users", "4")
    assert (len(one["in_step"]), one["user_tokens_per_s"]) == (4, one["tokens_per_s"])
    assert (len(four["answering_alone"]), four["workload"]["users"]) == (3, 4)
    assert four["user_tokens_per_s"] == four["tokens_per_s"] < one["tokens_per_s"]
    main(["plan", *words, "--users", "4"])
    assert "With 4 users at once: " in capsys.readouterr().out
