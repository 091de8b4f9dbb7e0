"""Devices agree on the one that installs a model."""

from random import Random

import pytest

from coeld.ids import ModelHash, NodeId
from coeld.swarm.models.installs import is_done, pending, whose_turn
from coeld.wire.demand import Install, Installed, InstallState, Release
from coeld.wire.records import DeviceRecord, read_record

WAITING, RUNNING, FAILED, DONE = InstallState


def swarm(*installs: tuple) -> list[DeviceRecord]:
    return [
        DeviceRecord(NodeId(f"{i:016x}"), 1, 1, f"pi-{i}", installs=(Install("m", *each),))
        for i, each in enumerate(installs)
    ]


@pytest.mark.parametrize(
    ("installs", "expected"),
    [
        ([(WAITING,), (WAITING,)], "pi-0"),
        ([(FAILED, 900), (WAITING,), (WAITING,)], "pi-1"),
        ([(WAITING,), (WAITING, 900)], "pi-1"),
        ([(WAITING, 900), (RUNNING,)], "pi-1"),
        ([(RUNNING, 100), (RUNNING, 900), (RUNNING, 900)], "pi-1"),
    ],
)
def test_all_devices_choose_the_same_one(installs: list[tuple], expected: str) -> None:
    records = [read_record(record.data) for record in swarm(*installs)]
    for seed in range(5):
        Random(seed).shuffle(records)
        assert whose_turn("m", records).name == expected, f"{seed=}"
    assert expected in pending(records)["m"]


def test_nobody_has_the_turn_while_all_have_failed() -> None:
    records = swarm((FAILED,), (FAILED,))
    assert whose_turn("m", records) is None
    assert "pi-0, pi-1" in pending(records)["m"]


def test_a_model_is_done_if_any_device_has_it_or_has_had_it() -> None:
    model = Installed("m", Release(1, ModelHash("5e" * 32)))
    holder = DeviceRecord(NodeId("f" * 16), 1, 1, installed=(model,))
    assert not is_done("m", swarm((WAITING,), (RUNNING,)))
    for records in ([*swarm((WAITING,)), holder], swarm((WAITING,), (DONE,))):
        assert (is_done("m", records), pending(records)) == (True, {})
