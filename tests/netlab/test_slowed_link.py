"""Two daemons keep answering while a traffic shaper slows down their cable."""

import json
import shutil
import subprocess

import pytest

from lab.network import CABLE
from tests.harness.homes import Home

pytestmark = [pytest.mark.swarm, pytest.mark.slow, pytest.mark.timing]
SHAPER = "tbf", "rate", "2mbit", "burst", "32kb", "latency", "400ms"
NOTICED_S = 120


@pytest.mark.skipif(not shutil.which("tc"), reason="tc is not installed")
def test_a_link_of_two_megabits_is_gossiped_as_slow_within_two_minutes(home: Home) -> None:
    home.connect(CABLE, "eth0", "10.0.0.{}/24")
    home.run()
    home.wait_for_weights()
    text = home.a.answer().text

    def is_slow() -> bool:
        records = json.loads(home.b.coeld("gossip", "--once", "--json"))["records"]
        return any(link["mb_per_s"] == 1 for record in records for link in record["links"])

    assert not is_slow()
    command = "tc", "qdisc", "replace", "dev", "eth0", "root", *SHAPER
    assert not home.lab.start(home.a.name, command, stdout=subprocess.DEVNULL).wait()
    shaped_s = home.lab.clock.now()
    while not is_slow():
        assert home.lab.clock.now() < shaped_s + NOTICED_S
        assert home.a.answer().text == text
    print(f"gossiped as slow after {home.lab.clock.now() - shaped_s:.0f} s")
