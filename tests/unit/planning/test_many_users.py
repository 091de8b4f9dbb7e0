"""Plans for up to 64 devices and users, with default settings."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from coeld.importing.sources.catalogue import lookup
from coeld.planning.fit import catalogue_demand
from coeld.planning.fleet import read_fleet
from coeld.planning.forecast import Workload, planned_fleet
from coeld.swarm.deployment.cost import CostModel
from coeld.swarm.deployment.fleet import Fleet
from coeld.swarm.deployment.outlines import LayoutBuilder
from coeld.swarm.deployment.planner import plan
from coeld.swarm.deployment.price import Pricing, times
from coeld.ui.cli import main
from coeld.wire.layout import decode_layout, stages
from coeld.wire.records import LAYOUT_BYTES_MAX
from coeld.wire.workload import DEFAULT_WORKLOAD

GRANITE, QWEN = "granite-3.1-1b-a400m", "qwen3-30b-a3b"


def fleet(model: str, devices: str, users: int) -> Fleet:
    usage = Workload(summary=DEFAULT_WORKLOAD._replace(users=users))
    return planned_fleet(catalogue_demand(lookup(model)), read_fleet(devices), usage)


def tokens_per_s(model: str, count: int) -> float:
    """Return the speed of the slowest user, with one for each Pi."""
    pis = fleet(model, f"{count}xraspberry-pi-5", count)
    layout = plan(pis, None)
    return 1e9 / Pricing(CostModel(pis)).slowest(layout.primary, layout.replicas).decode_ns


@pytest.mark.parametrize("count", [20, 64])
def test_a_small_model_gives_each_user_the_speed_of_a_whole_device(count: int) -> None:
    assert tokens_per_s(GRANITE, count) == tokens_per_s(GRANITE, 1)


@pytest.mark.parametrize(("count", "kept"), [(16, 0.87), (32, 0.77)])
def test_a_large_model_keeps_most_of_the_speed_of_four_users_on_four_devices(count, kept) -> None:
    assert tokens_per_s(QWEN, count) >= kept * tokens_per_s(QWEN, 4)


def test_a_pipeline_admits_more_only_without_a_set_limit() -> None:
    pis = fleet(QWEN, "16xraspberry-pi-5", 16)
    route, first = stages(plan(pis, None).primary), next(iter(pis.devices))
    limited = {node: replace(each, requests_per_stage=False) for node, each in pis.devices.items()}
    assert [pis.admitted(first, count, 100) for count in (1, 4, 20)] == [4, 16, 64]
    other = replace(pis, devices=limited)
    four, sixteen = (times(CostModel(other), route, first, n).decode_ns for n in (4, 16))
    assert sixteen == 4 * four > times(CostModel(pis), route, first, 16).decode_ns


@pytest.mark.parametrize(
    ("model", "devices", "users"),
    [
        (QWEN, "64xraspberry-pi-5", 64),
        ("gpt-oss-120b", "64xraspberry-pi-5-4gb", 64),
        ("gpt-oss-120b", "46xraspberry-pi-4", 1),
    ],
)
def test_a_bid_for_many_devices_prices_few_blocks_and_fits_in_a_record(
    monkeypatch, model: str, devices: str, users: int
) -> None:
    priced, blocks = [], LayoutBuilder.blocks
    monkeypatch.setattr(
        LayoutBuilder, "blocks", lambda *both: priced.append(found := blocks(*both)) or found
    )
    many = fleet(model, devices, users)
    layout = plan(many, next(iter(many.devices)))
    assert sum(len(each or ()) for each in priced) < 8000
    assert len(layout.data) < LAYOUT_BYTES_MAX / 2
    assert decode_layout(layout.data, many.demand.layers, many.demand.experts) == layout


def test_devices_that_fewer_users_release_are_not_awaited() -> None:
    many = fleet(QWEN, "16xraspberry-pi-5", 16)
    present, few = plan(many, None), fleet(QWEN, "8xraspberry-pi-5", 1)
    assert len(plan(few, None, present).awaited) == 8
    released = frozenset(many.devices.keys() - few.devices.keys())
    assert plan(replace(few, released=released), None, present).awaited == ()


@pytest.mark.parametrize(("count", "is_said"), [(12, False), (65, True)])
def test_a_plan_says_that_devices_beyond_64_pass_requests_on(capsys, count, is_said) -> None:
    assert main(["plan", "--model", GRANITE, "--devices", f"{count}xraspberry-pi-5"]) == 0
    assert ("the others pass requests on" in capsys.readouterr().out) == is_said


def test_the_link_of_all_devices_can_be_named(tmp_path, capsys) -> None:
    def planned(*words: str) -> dict:
        assert main(["plan", "--json", "--model", GRANITE, "--devices", *words]) == 0
        return json.loads(capsys.readouterr().out)

    (path := tmp_path / "fleet.toml").write_text(
        '[[device]]\nprofile = "raspberry-pi-5"\ncount = 2\nlink = "wifi"'
    )
    wired, wireless = planned("2xraspberry-pi-5"), planned(str(path))
    assert planned("2xraspberry-pi-5", "--link", "Wi-Fi") == wireless != wired
    assert planned(str(path), "--link", "ethernet") == wired
    with pytest.raises(SystemExit):
        planned("2xraspberry-pi-5", "--link", "radio")
    assert "choose from ethernet, wifi" in capsys.readouterr().err


def test_the_manuals_household_can_be_planned(tmp_path, capsys) -> None:
    manual = (Path(__file__).parents[3] / "docs/models.md").read_text()
    section = manual.partition("## A mixed household")[2].partition("\n#")[0]
    (path := tmp_path / "house.toml").write_text(section[section.index("    [[device]]") :])
    assert main(["plan", "--json", "--model", QWEN, "--devices", str(path)]) == 0
    assert len(json.loads(capsys.readouterr().out)["devices"]) == 4
