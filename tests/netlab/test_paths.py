"""Two daemons use the best of their paths, and follow changes."""

import time
from collections.abc import Sequence
from dataclasses import replace

import pytest

from lab.daemons.household import nobody_dies
from lab.network import CABLE, PROFILES, VPN, WIFI, Adapter, Link, Medium, Network
from tests.harness.homes import (
    PULL_AT_PIECE,
    ROUTER,
    ROW_BYTES,
    TOKENS,
    WEIGHTS_BYTES,
    Home,
)

pytestmark = pytest.mark.swarm
WATCHED_S = 30.0
"""How long a test watches for what must not happen: longer than any timeout of the daemons."""


def wifi_and_cable(home: Home) -> tuple[list[Adapter], list[Adapter]]:
    wifi = home.connect(WIFI, "wlan0", "192.168.1.2{}/24", gateway=ROUTER)
    return wifi, home.connect(CABLE, "eth0", "10.0.0.{}/24")


def check_weights(home: Home, used: Sequence[Adapter], idle: Sequence[Adapter]) -> None:
    """The whole model has gone from a to b over `used`."""
    home.wait_for_weights()
    assert min(used[0].traffic().sent_bytes, used[1].traffic().received_bytes) > WEIGHTS_BYTES
    assert max(max(adapter.traffic()) for adapter in idle) < WEIGHTS_BYTES / 10


def answer_through_pull(home: Home, pulled: Adapter, spare: Adapter, silently: bool) -> str:
    """The text of an answer in which a cable is pulled. Most of it must come over `spare`."""
    before = spare.traffic()
    transcript = home.b.answer(
        lambda pieces: pulled.pull(silently) if pieces == PULL_AT_PIECE else None
    )
    print(f"longest pause {transcript.silence_s():.2f} s")
    assert sum(spare.traffic().since(before)) > TOKENS * ROW_BYTES / 2
    return transcript.text


def keep_asking(home: Home, text: str) -> None:
    end_s = time.monotonic() + WATCHED_S
    while time.monotonic() < end_s:
        assert home.b.answer().text == text


@pytest.mark.slow
@pytest.mark.timing
def test_weights_and_activations_take_the_cable_and_an_answer_outlasts_it(home: Home) -> None:
    wifi, cable = wifi_and_cable(home)
    home.run()
    check_weights(home, cable, wifi)
    text = home.answer_over(cable, wifi)
    assert len(set(text)) > 10
    home.b.path_to(home.a, name=home.a.name, adapter="eth0", kind="cable")
    with nobody_dies(home.a, home.b):
        assert answer_through_pull(home, cable[0], wifi[1], silently=False) == text
    home.b.path_to(home.a, adapter="wlan0", kind="wifi")


@pytest.mark.slow
def test_a_cable_that_stays_out_is_accepted_for_both_ends_with_one_command(home: Home) -> None:
    _, cable = wifi_and_cable(home)
    home.run()
    home.uses("eth0")
    cable[0].pull()
    for daemon in (home.a, home.b):
        status = daemon.wait(lambda status: "from a cable" in status["verdict"]["summary"])
    assert "ok swarm: ready" in home.b.coeld(*status["verdict"]["command"].split()[1:])
    assert home.a.wait()["verdict"]["state"] == "ready"


@pytest.mark.slow
def test_a_cable_that_is_plugged_in_later_takes_over(home: Home) -> None:
    wifi = home.connect(WIFI, "wlan0", "192.168.1.2{}/24", gateway=ROUTER)
    home.run()
    text, over_wifi = home.answer_over(wifi), home.b.path_to(home.a, adapter="wlan0")
    with nobody_dies(home.a, home.b):
        cable = home.connect(CABLE, "eth0", "10.0.0.{}/24")
        home.uses("eth0")
        assert home.answer_over(cable, wifi) == text
    over_cable = home.b.path_to(home.a)
    assert over_cable["changes"] > over_wifi["changes"]
    assert 0 < over_cable["rtt_us"] < over_wifi["rtt_us"]


@pytest.mark.slow
def test_a_vpn_that_comes_up_later_is_the_spare_path(home: Home) -> None:
    cable = home.connect(CABLE, "eth0", "10.0.0.{}/24")
    home.run()
    vpn = home.connect(VPN, "tun0", "10.8.0.{}/24", multicast=False, link_local=False)
    for daemon in (home.a, home.b):
        daemon.wait(
            lambda status: any(
                tried["adapter"] == "tun0" and tried["error"] is None
                for path in status["network"]["paths"]
                for tried in path["tried"]
            )
        )
    text = home.answer_over(cable, vpn)
    with nobody_dies(home.a, home.b):
        assert answer_through_pull(home, cable[0], vpn[1], silently=True) == text


@pytest.mark.slow
def test_in_one_subnet_the_cable_is_used_although_wifi_has_the_preferred_route(home: Home) -> None:
    """The router bridges both, so every adapter reaches and answers for every address."""
    lan, wifi, cable = Network(home.lab, CABLE), [], []
    for daemon in (home.a, home.b):
        name, wired, wireless = daemon.name, 10 + daemon.number, 20 + daemon.number
        options = {"gateway": ROUTER, "link_local": False}
        wifi.append(
            lan.attach(name, "wlan0", f"192.168.1.{wireless}/24", metric=50, medium=WIFI, **options)
        )
        cable.append(lan.attach(name, "eth0", f"192.168.1.{wired}/24", metric=100, **options))
    home.run()
    home.uses("eth0")
    entry = f"neighbour replace 192.168.1.21 lladdr {cable[0].mac} nud reachable"
    home.lab.ip(home.b.name, f"{entry} dev eth0", f"{entry} dev wlan0")  # the cable answered first
    text = home.answer_over(cable, wifi)
    check_weights(home, cable, wifi)
    with nobody_dies(home.a, home.b):
        assert answer_through_pull(home, cable[0], wifi[0], silently=False) == text


@pytest.mark.slow
def test_fast_wifi_is_preferred_to_a_slow_cable(home: Home) -> None:
    powerline = home.connect(Medium("cable", PROFILES["far"]), "eth0", "10.0.0.{}/24")
    wifi = home.connect(WIFI, "wlan0", "192.168.1.2{}/24")
    home.run()
    home.uses("wlan0")
    home.answer_over(wifi, powerline)


@pytest.mark.slow
def test_of_equal_links_a_cable_goes_before_wifi_and_wifi_before_a_tunnel(home: Home) -> None:
    """Names, addresses and the default route all favour the opposite order."""
    tunnel = home.connect(Medium("tunnel", CABLE.profile), "a0", "10.1.0.{}/24", gateway="10.1.0.9")
    wifi = home.connect(Medium("wifi", CABLE.profile), "b0", "10.2.0.{}/24")
    cable = home.connect(CABLE, "c0", "10.3.0.{}/24")
    home.run()
    ranking = [cable, wifi, tunnel]
    while ranking:
        best = ranking.pop(0)
        home.uses(best[0].name)
        assert home.b.path_to(home.a)["kind"] == best[1].medium.kind
        home.answer_over(best, *ranking)
        best[0].pull()


@pytest.mark.slow
@pytest.mark.parametrize("other", ["cable", "wifi"])
def test_jitter_and_loss_move_nothing(home: Home, other: str) -> None:
    noisy = Medium("wifi", replace(WIFI.profile, link=Link(0.003, jitter_s=0.003, loss=0.01)))
    home.connect(noisy, "wlan0", "192.168.1.2{}/24", gateway=ROUTER)
    home.connect(CABLE if other == "cable" else noisy, "other0", "10.0.0.{}/24")
    home.run()
    text = home.b.answer().text
    before = home.changes()
    with nobody_dies(home.a, home.b):
        keep_asking(home, text)
    assert home.changes() == before
