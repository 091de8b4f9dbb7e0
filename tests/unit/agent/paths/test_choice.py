"""Which path is used: by measurement, then by kind, and never because of noise."""

import math
from itertools import permutations
from random import Random

import pytest

from coeld.agent.paths.candidates import PathCandidate
from coeld.agent.paths.choice import BURSTS, PATIENCE_S, Path, choose
from coeld.host.address import AdapterKind
from tests.harness.seeds import seeds

NEVER = -math.inf


def path(kind: AdapterKind, rtt_ms: float, transfer_ms: float = 0.0, host: str = "") -> Path:
    made = Path(PathCandidate((host, 1884), kind.name, kind), kind.name, kind, probing=False)
    made.record(rtt_ms / 1000, 0.0, loaded=False)
    made.transfers_s = [transfer_ms / 1000] * BURSTS
    return made


def settled(paths: list[Path], current: Path | None = None) -> Path | None:
    return choose(paths, current, NEVER, 0.0)


@pytest.mark.parametrize("rtt_ms", [0.03, 1, 30])
def test_among_equals_a_cable_goes_before_wifi_and_wifi_before_a_tunnel(rtt_ms: float) -> None:
    cable, wifi, tunnel = (path(kind, rtt_ms) for kind in AdapterKind)
    for paths in map(list, permutations((cable, wifi, tunnel))):
        assert {settled(paths, current) for current in (None, *paths)} == {cable}
    assert settled([tunnel, wifi]) is settled([tunnel, wifi], tunnel) is wifi


@pytest.mark.parametrize(("rtt_ms", "transfer_ms"), [(20, 0.1), (0.3, 20)], ids=["far", "narrow"])
def test_fast_wifi_replaces_a_slow_cable(rtt_ms: float, transfer_ms: float) -> None:
    cable, wifi = path(AdapterKind.CABLE, rtt_ms, transfer_ms), path(AdapterKind.WIFI, 3, 0.5)
    assert settled([cable, wifi]) is settled([cable, wifi], cable) is wifi


def test_a_path_is_as_bad_as_its_worse_end() -> None:
    to_wifi, to_cable = path(AdapterKind.CABLE, 1), path(AdapterKind.CABLE, 1)
    to_wifi.remote_adapter, to_wifi.remote_kind = "wlan0", AdapterKind.WIFI
    assert settled([to_wifi, to_cable], to_wifi) is to_cable


def test_ipv4_and_ipv6_between_the_same_adapters_never_replace_each_other() -> None:
    four, six = (
        path(AdapterKind.WIFI, 30, host="10.0.0.2"),
        path(AdapterKind.WIFI, 1, host="fe80::2"),
    )
    assert settled([four, six], four) is four


@pytest.mark.parametrize("seed", seeds(range(50), quick=2, usual=2))
def test_a_day_of_jitter_moves_nothing(seed: int) -> None:
    """A VPN over the same Wi-Fi, whose power saving delays most packets."""
    rng = Random(seed)
    wifi, tunnel = path(AdapterKind.WIFI, 2), path(AdapterKind.TUNNEL, 2.3)
    for now in range(0, 24 * 3600, 15):
        for each, least_ms in ((wifi, 2), (tunnel, 2.3)):
            each.record((least_ms + rng.expovariate(1 / 4)) / 1000, now, loaded=False)
        assert choose([wifi, tunnel], wifi, NEVER, now) is wifi, f"{seed=}"


def test_one_fast_sample_does_not_replace_an_equal_path_but_many_do() -> None:
    current, other = path(AdapterKind.WIFI, 5.6, 2.3), path(AdapterKind.WIFI, 1, 1.9)
    other.remote_adapter = "wlan1"
    for rtt_ms, expected in ((6, current), (1, other)):
        for now in range(5):
            other.record(rtt_ms / 1000, now, loaded=False)
        assert settled([current, other], current) is expected


def test_the_queue_of_a_long_transfer_does_not_drive_it_off_the_cable() -> None:
    cable, wifi = path(AdapterKind.CABLE, 0.2), path(AdapterKind.WIFI, 3)
    for loaded, expected in ((True, cable), (False, wifi)):
        for now in range(100):
            cable.record(0.05, now, loaded)
        assert settled([cable, wifi], cable) is expected


def test_a_doubted_path_is_left_only_if_another_answers_and_it_does_not() -> None:
    cable, wifi = path(AdapterKind.CABLE, 0.2), path(AdapterKind.WIFI, 3)
    paths, cable.probing = [cable, wifi], True
    assert choose(paths, cable, 10.0, 60.0) is cable  # the whole device may be gone
    wifi.record(0.003, 10.0, loaded=False)
    assert choose(paths, cable, 10.0, 10.0 + PATIENCE_S / 2) is cable
    assert choose(paths, cable, 10.0, 10.0 + 2 * PATIENCE_S) is wifi
    cable.record(0.0002, 10.1, loaded=False)
    assert choose(paths, cable, 10.0, 10.0 + 2 * PATIENCE_S) is cable


def test_the_first_choice_waits_for_a_path_that_is_showing_its_certificate() -> None:
    wifi, cable = (
        path(AdapterKind.WIFI, 3),
        Path(PathCandidate(("", 1884), "eth0", AdapterKind.CABLE)),
    )
    assert choose([wifi, cable], None, NEVER, 0.0) is None
    assert choose([wifi, cable], None, NEVER, 1.0) is wifi  # nothing answers on the cable
    cable.greeting = True
    assert choose([wifi, cable], None, NEVER, 1.0) is None
