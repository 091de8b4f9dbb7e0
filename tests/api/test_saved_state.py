"""What a device and its page stored in an earlier version still opens.

`tests/samples/state-1` was written by commit afa80b9 and is never regenerated. Its keys were made
for this test and protect nothing. In identity.json, INODE stands for the directory's number. Older
state and configuration samples are in tests/promises.
"""

import json
import shutil
import tomllib
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from coeld.agent.api.server.keys import Keys
from coeld.agent.shared_state.replica import Replica
from coeld.agent.speeds_file import SpeedsFile
from coeld.settings.config import load
from coeld.trust import swarm_key
from coeld.wire.delivery import LearnedLink, LearnedSpeed, LearnedSpeeds
from coeld.wire.workload import WorkloadSummary
from lab.daemons.agents import running, serving
from lab.daemons.driver import free_ports
from tests.fakes.agents import Device
from tests.fakes.fake_model import install
from tests.harness.page import (
    Page,
    wait_for,
)

SAMPLE = Path(__file__).parents[1] / "samples/state-1"
API_KEY = "coeld-jOAbXu-7EXX9qTTwSD2Zw0jAb3_FTi9ICW1VXDDDewM"
pytestmark = pytest.mark.swarm


def keys_in(folder: Path) -> Keys:
    return Keys(Replica(folder), share=None)


@pytest.fixture(scope="module")
def device(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Device]:
    folder = tmp_path_factory.mktemp("saved")
    install(folder / "store")
    sections = {"api": {"tcp_port": free_ports(1)[0]}, "network": {"host": "localhost"}}
    one = Device(folder / "one", folder / "store", **sections)
    state = shutil.copytree(SAMPLE, one.folder / "state")
    identity = state / "identity.json"
    identity.write_text(identity.read_text().replace("INODE", str(state.stat().st_ino)))
    with running(one):
        one.wait(lambda status: status["verdict"]["state"] in ("ready", "degraded"))
        assert not serving(one.status()), "it is paused and alone, and has not been asked"
        assert one.request("GET", "/health")[0] == 200
        assert one.request("POST", "/v1/completions", {"prompt": "Hi", "max_tokens": 1})[0] == 200
        yield one


def test_the_device_keeps_its_identity_swarm_and_pause(device: Device) -> None:
    status = device.wait(serving)
    assert (status["node"]["me"], status["node"]["incarnation"]) == ("519bb0cbb0ed0491", 3)
    assert (status["network"]["swarm"], status["network"]["encrypted"]) == ("sample", True)
    assert status["network"]["refused_connections"] == 0
    assert status["pause"] == {"paused": True, "left_s": None}


def test_the_swarm_key_derives_the_same_label() -> None:
    assert swarm_key.read(SAMPLE).label == "sample-44fe6c93"


def test_the_api_key_is_still_accepted() -> None:
    keys = keys_in(SAMPLE)
    assert (keys.names, keys.opens(API_KEY), keys.opens(API_KEY[:-1])) == (["phone"], True, False)


def test_only_a_key_that_was_made_for_it_manages_models() -> None:
    assert not keys_in(SAMPLE).manages(API_KEY)
    keys = keys_in(SAMPLE.with_name("keys-2"))
    rights = [(keys.opens(key), keys.manages(key)) for key in ("coeld-plain", "coeld-admin")]
    assert rights == [(True, False), (True, True)]


def test_only_a_key_that_was_made_for_it_is_an_owner_key() -> None:
    keys = keys_in(SAMPLE.with_name("keys-3"))
    secrets = "coeld-plain", "coeld-admin", "coeld-owner"
    rights = [(keys.opens(key), keys.manages(key), keys.owns(key)) for key in secrets]
    assert rights == [(True, False, False), (True, True, False), (True, True, True)]


def test_learned_speeds_links_and_workloads_keep_their_values() -> None:
    assert SpeedsFile(SAMPLE.with_name("speeds-1"), "519bb0cbb0ed0491").read() == LearnedSpeeds(
        hardware="0123456789abcdef",
        models={"5e" * 32: (LearnedSpeed(7100, 9400), LearnedSpeed(74_000, 86_000))},
        links={"4dff54a86067e6db": LearnedLink(3325, 26, rtt_us=4728, mb_per_s=5)},
        workloads={"granite": WorkloadSummary(128, 64, users=8)},
    )


def test_every_setting_keeps_its_value() -> None:
    loaded = json.loads(msgspec.json.encode(load(SAMPLE / "agent.toml")))
    for section, values in tomllib.loads((SAMPLE / "agent.toml").read_text()).items():
        assert values.items() <= loaded[section].items()


def test_the_page_shows_a_saved_chat(page: Page, device: Device) -> None:
    restore = f"Object.assign(localStorage, {(SAMPLE / 'local-storage.json').read_text()})"
    page.add_init_script(restore)
    page.goto(f"http://127.0.0.1:{load(device.config).api.tcp_port}/")
    wait_for(page, "document.querySelector('#chat-list button')")
    page.click("#chat-list button")
    wait_for(page, "document.querySelectorAll('#log article').length === 2")
    wait_for(page, "document.querySelector('.reply strong')")  # the daemon renders it
    assert "you said: Grüße, world" in page.inner_text(".reply")
    assert page.complaints == []
