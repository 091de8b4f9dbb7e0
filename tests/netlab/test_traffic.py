"""The traffic that three real daemons report is what their interfaces carry."""

import re
from collections.abc import Iterator
from contextlib import closing

import pytest

from lab.daemons import driver
from lab.daemons.lab_swarm import LabDevice, group_size
from lab.daemons.traffic import LAYOUTS, swarm_as, traffic_of
from lab.network import missing

pytestmark = [pytest.mark.swarm, pytest.mark.model, pytest.mark.slow]
TEXT = (driver.ROOT / "tests/golden/text.txt").read_text()


@pytest.fixture(scope="module", params=LAYOUTS)
def layout(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(scope="module")
def devices(layout: str, tmp_path_factory, real_store) -> Iterator[list[LabDevice]]:
    if reason := missing():
        pytest.skip(reason)
    engine = {"call_deadline_ms": 30_000}
    with swarm_as(layout, tmp_path_factory.mktemp(layout), 3, driver.MODEL, engine=engine) as made:
        driver.coordinator_of(made[0], made)  # opens the connections
        yield made


@pytest.mark.parametrize(
    ("chars", "tokens", "options"),
    [
        (2000, 1, {}),
        (600, 100, {"temperature": 1.0, "top_k": 0, "top_p": 1.0, "min_p": 0.0}),
        (2000, 1, {"x_coeld": {"kl_budget": 0.03}}),
    ],
    ids=["prefill", "decode", "pruned"],
)
def test_an_answer_and_the_counters_report_what_the_interfaces_carry(
    layout: str, devices: list[LabDevice], chars: int, tokens: int, options: dict
) -> None:
    usage, carried, counted = traffic_of(
        devices, devices[0], f"{chars} {TEXT[:chars]}", tokens, **options
    )
    wire = usage["wire"]
    print(f"{layout}: {wire['total_bytes'] / carried:.1%} of {carried:,} bytes; {counted}")
    assert len(usage["devices"]) == 1 if layout == "replicas" else len(usage["devices"]) > 1
    assert group_size(devices[0]) == 3 if layout == "group" else group_size(devices[0]) <= 1
    assert wire["total_bytes"] == wire["activation_bytes"] + wire["kv_copy_bytes"]
    assert wire["total_bytes"] == pytest.approx(carried, rel=0.1)
    assert sum(counted.values()) == pytest.approx(carried, rel=0.1)
    assert wire["kv_copy_bytes"] == pytest.approx(counted["kv_copies"], rel=0.02)


def test_a_cached_prompt_causes_no_further_copies(devices: list[LabDevice]) -> None:
    first, second = (traffic_of(devices, devices[0], TEXT[1000:2000], 1) for _ in range(2))
    assert second.usage["wire"]["kv_copy_bytes"] == 0 < first.usage["wire"]["kv_copy_bytes"]
    assert second.carried_bytes < first.carried_bytes / 4


def test_the_metrics_have_the_copies_as_a_part_of_their_own(devices: list[LabDevice]) -> None:
    def copied_bytes(device: LabDevice) -> float:
        with closing(driver.UnixConnection(device.socket)) as connection:
            connection.request("GET", "/metrics")
            text = connection.getresponse().read().decode()
        return float(re.findall(r'coeld_engine_sent_bytes_total{kind="kv_copies"} (\S+)', text)[0])

    before = sum(map(copied_bytes, devices))
    wire = traffic_of(devices, devices[0], TEXT[1400:], 1).usage["wire"]
    assert sum(map(copied_bytes, devices)) - before == pytest.approx(wire["kv_copy_bytes"], 0.02)
