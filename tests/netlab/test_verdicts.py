"""Each kind of fault of scripts/faults gets its verdict, and following the advice mends it."""

import re
import shlex
from collections.abc import Iterator
from typing import Any

import pytest

from coeld.diagnosis.absence import OWN_NETWORK
from coeld.store.store import Store
from coeld.wire.status import Verdict
from lab.daemons.disasters import KINDS, Disaster, Havoc
from lab.daemons.household import HomeDevice, household, settle, unite
from lab.daemons.lab_swarm import transcribe
from lab.network import missing
from tests.harness.homes import BUDGET_MB, MODEL, PROMPT

pytestmark = [pytest.mark.swarm, pytest.mark.slow]
if reason := missing():
    pytestmark.append(pytest.mark.skip(reason=reason))

AWAY = r"degraded: device-3 has been away since \d\d:\d\d\.", "Check that device-3 is on"
CUT = r"degraded: This device cannot reach device-3 directly\.", "See which addresses"
VERDICTS = {
    "kill": AWAY,
    "kill agent": AWAY,
    "freeze": (AWAY[0], "The port of device-3 is open"),
    "isolate": AWAY,
    "cut": CUT,
    "mute": CUT,
    "kill engine": None,
    "loss": None,
    "restart all": None,
}
"""Holds the headline and advice that device-1 gives while a fault of device-3 lasts. None stands
for a fault that needs no advice."""


@pytest.fixture(scope="module")
def devices(tmp_path_factory, home_store: Store) -> Iterator[list[HomeDevice]]:
    """Any two of the three hold the model."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("COELD_STORE", str(home_store.root))
        with household(tmp_path_factory.mktemp("verdicts"), [BUDGET_MB] * 3, model=MODEL) as made:
            unite(made)
            yield made


def verdict(device: HomeDevice, pattern: str) -> Verdict:
    """Wait for a headline that matches."""

    def matches(status: dict[str, Any]) -> object:
        return re.match(pattern, Verdict(**status["verdict"]).headline)

    return Verdict(**device.wait(matches)["verdict"])


def assert_well(devices: list[HomeDevice]) -> None:
    settle(devices)
    for device in devices:
        verdict(device, f"ready: {MODEL} can answer on a swarm of {len(devices)} devices")
    assert transcribe(devices[0], PROMPT, 8).reason == "length"


def log_of(device: HomeDevice) -> str:
    return (device.folder / "log.txt").read_text()


def test_starts_and_joins_log_no_warning(devices: list[HomeDevice]) -> None:
    assert_well(devices)
    assert [re.findall(".*(?:WARNING|ERROR|Traceback).*", log_of(d)) for d in devices] == [[]] * 3


@pytest.mark.parametrize("kind", KINDS)
def test_a_fault_is_named_until_its_cause_is_mended(devices: list[HomeDevice], kind: str) -> None:
    asked, _, victim = devices
    assert_well(devices)
    ends = (asked, victim) if kind in ("cut", "mute") else (victim, asked)
    havoc, disaster = Havoc(devices), Disaster(kind, ends[0].name, ends[1].name, 0.0, 0.0)
    restarts = victim.wait()["engine"]["restarts"]
    havoc.begin(disaster)
    try:
        if expected := VERDICTS[kind]:
            verdict(asked, expected[0])
            asked.wait(lambda status: expected[1] in status["verdict"]["advice"])
        if kind == "isolate":
            own = victim.wait(lambda status: OWN_NETWORK in status["verdict"]["advice"])["verdict"]
            assert own["command"] == ""
        elif kind == "kill engine":
            victim.wait(lambda status: status["engine"]["restarts"] > restarts)
        elif kind == "loss":
            assert transcribe(asked, PROMPT, 8).reason == "length"
    finally:
        havoc.end(disaster)
    assert_well(devices)


def test_the_advised_removal_mends_the_swarm_and_blames_no_other_member(
    devices: list[HomeDevice],
) -> None:
    *rest, lost = devices
    assert_well(devices)
    lost.kill()
    for device in reversed(rest):
        command = verdict(device, AWAY[0]).command
    before = [len(log_of(device)) for device in rest]
    rest[0].coeld(*shlex.split(command)[1:])
    assert_well(rest)
    for device, start in zip(rest, before, strict=True):
        assert not re.search(r"WARNING|ERROR|device-[12] .*no longer", log_of(device)[start:])
