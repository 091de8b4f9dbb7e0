"""Home Assistant is told where each value is, and finds it there."""

import json
import re

from coeld.agent.api.monitoring.home_assistant import PUBLISH_S, TEXT_CHARS_MAX, HomeAssistant
from tests.harness.swarm_status import member, swarm, typed

DEVICES = [member(0), member(1, status="dead"), member(2, name="kitchen")]


def test_every_value_that_is_known_is_announced_and_found() -> None:
    home = HomeAssistant()
    reported = {
        topic: json.loads(text) for topic, text in home.messages(typed(swarm(*DEVICES))).items()
    }
    announced = [text for topic, text in reported.items() if topic.startswith("homeassistant/")]
    assert all(
        re.fullmatch(r"(homeassistant/sensor/[\w-]+/config|coeld/home/\w+)", t) for t in reported
    )
    assert {sensor["name"] for sensor in announced} >= {"State", "Speed", "Temperature", "Load"}
    for sensor in announced:
        (value,) = re.findall(r"value_json\.(\w+)", sensor["value_template"])
        assert reported[sensor["state_topic"]][value] is not None
        assert sensor["expire_after"] > PUBLISH_S
        assert sensor["device"]["name"] == "kitchen"
    assert len({sensor["unique_id"] for sensor in announced}) == len(announced)


def test_speed_is_that_of_the_time_between_two_looks() -> None:
    home = HomeAssistant()
    home.messages(typed(swarm(*DEVICES, tokens=100)))
    *_, text = home.messages(typed(swarm(*DEVICES, tokens=400))).values()
    values = json.loads(text)
    assert (values["tokens_per_s"], values["answers"], values["devices"]) == (30.0, 2, 2)
    assert (values["celsius"], values["load"], values["state"]) == (84, 100, "degraded")
    assert values["summary"] == swarm(*DEVICES)["verdict"]["summary"]


def test_long_troubles_are_cut() -> None:
    status = swarm(*DEVICES)
    status["verdict"]["summary"] = "no model " * 100
    *_, text = HomeAssistant().messages(typed(status)).values()
    assert len(json.loads(text)["summary"]) == TEXT_CHARS_MAX


def test_a_device_that_the_swarm_has_forgotten_is_removed_by_name() -> None:
    gone, me, home = member(1, name="attic"), member(2), HomeAssistant()
    *configs, _ = HomeAssistant().messages(typed(swarm(me, gone)))
    home.messages(typed(swarm(gone, me)))
    home.messages(typed(swarm(me)))
    assert home.removal("attic") == home.removal(gone["node"]) == dict.fromkeys(configs, "")
    assert home.removal("cellar") == home.removal(me["name"]) == {}
    assert home.messages(typed(swarm(me)))
    home.removal(me["node"])
    assert home.messages(typed(swarm(me))) == {}
