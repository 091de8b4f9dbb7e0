"""/metrics is what Prometheus reads, and the dashboard asks for nothing that is not there."""

import json
import re
from pathlib import Path
from typing import Any

from coeld.agent.api.monitoring.metrics import exposition
from tests.harness.swarm_status import member, swarm, typed

DASHBOARD = Path(__file__).parents[5] / "docs/grafana.json"
SAMPLE = re.compile(
    r'(coeld_\w+)(?:\{(\w+="(?:[^"\\\n]|\\.)*"(?:,\w+="(?:[^"\\\n]|\\.)*")*)\})? (\S+)'
)


def reported(status: dict[str, Any]) -> dict[tuple[str, str], float]:
    """Every sample by name and labels. Each family has its two lines of comment, and once."""
    found: dict[tuple[str, str], float] = {}
    families = []
    text = exposition(typed(status))
    assert text.endswith("\n")
    for line in text.splitlines():
        if line.startswith("# HELP "):
            families.append(line.split()[2])
        elif line.startswith("# TYPE "):
            assert line.split()[2:] == [
                families[-1],
                "counter" if line.split()[2].endswith("_total") else "gauge",
            ]
        else:
            match = SAMPLE.fullmatch(line)
            assert match, line
            assert match[1] == families[-1]
            assert (match[1], match[2] or "") not in found, line
            found[match[1], match[2] or ""] = float(match[3])
    assert len(set(families)) == len(families)
    return found


def test_figures_have_their_units_and_devices_their_names() -> None:
    status = swarm(
        member(0, name='a "b" \\ c\n'), member(1, status="dead"), member(2, name="me"), tokens=50
    )
    found = reported(status)
    assert found["coeld_tokens_total", ""] == 50
    assert found["coeld_experts_served", ""] == 240
    assert found["coeld_device_load_ratio", 'device="me"'] == 1.0
    assert found["coeld_device_temperature_celsius", 'device="me"'] == 84
    strange = r'device="a \"b\" \\ c\n"'
    assert found["coeld_link_round_trip_seconds", strange] == 0.00042
    assert found["coeld_device_alive", strange] == 1
    gone = 'device="raspberry-pi-in-the-attic-1"'
    assert found["coeld_device_alive", gone] == 0
    assert ("coeld_device_load_ratio", gone) not in found


def test_two_devices_of_one_name_stay_two() -> None:
    assert reported(swarm(member(0, name="pi"), member(1, name="pi")))


def test_the_dashboard_asks_for_what_is_there() -> None:
    status = swarm(member(0), member(1), member(2))
    names = {name for name, _ in reported(status)}
    asked = set(re.findall(r"\bcoeld_\w+", DASHBOARD.read_text()))
    assert asked
    assert asked <= names
    assert json.loads(DASHBOARD.read_text())["panels"]
