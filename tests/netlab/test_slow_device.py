"""A daemon with Granite slows down without any sign of it, and its passes show that."""

from pathlib import Path

import pytest

from coeld.agent.speeds_file import SpeedsFile
from coeld.store.store import Store
from coeld.swarm.delivered import TRIAL_WAITS_S, WORKING_S
from coeld.ui.cli import main
from lab.daemons import driver
from lab.daemons.group import Chat
from lab.daemons.lab_swarm import LabDevice, drain, swarm_in_lab
from lab.network import Machine, missing
from lab.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timing, pytest.mark.swarm, pytest.mark.measured]
SPEED = 0.4
"""Each device has this part of a host core, so that all three fit on one."""


@pytest.fixture(autouse=True)
def granite_in_the_lab(granite_store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    if reason := missing():
        pytest.skip(reason)
    monkeypatch.setenv("COELD_STORE", str(granite_store.root))


def own_status(device: LabDevice) -> dict:
    node = device.wait()["node"]
    return next(each for each in node["members"] if each["node"] == node["me"])


def decode_percent(device: LabDevice) -> int:
    return (own_status(device)["delivered"] or {}).get("decode_percent") or 0


def test_a_speed_that_batches_have_shown_outlasts_a_power_cut_but_not_other_threads(
    tmp_path: Path,
) -> None:
    def answer_two() -> None:
        chats = [Chat(device, f"Tell a long story of {who}.", 32, 240) for who in ("cats", "ships")]
        for chat in chats:
            chat.finish()

    def restart() -> None:
        device.kill()
        drain([device.start()])

    options = {"machines": [Machine(SPEED)], "dilation": 1}
    with swarm_in_lab(tmp_path, [2000], model=driver.GRANITE, **options) as (device,):
        drain([device])
        calibrated = own_status(device)["kernel_mb_per_s"]
        device.lab.equip(device.name, Machine(SPEED / 2))
        until(lambda: answer_two() or decode_percent(device), "nothing is learned", within_s=120)
        file = SpeedsFile(device.state, own_status(device)["node"])

        def saved() -> list[int]:
            return [decode.usual for decode, _prefill in file.read().models.values()]

        until(lambda: saved() == [own_status(device)["kernel_mb_per_s"]], "it is not saved")
        device.lab.equip(device.name, Machine(SPEED))
        restart()
        assert [own_status(device)["kernel_mb_per_s"]] == saved() != [calibrated]
        assert decode_percent(device)
        device.set(engine={"threads": 2})
        restart()
        assert not decode_percent(device)


def test_work_leaves_a_device_at_six_tenths_of_its_speed_and_comes_back(
    tmp_path: Path, capsys
) -> None:
    texts = set()

    def answered_by(asked: LabDevice) -> str:
        chat = Chat(asked, "Tell a long story.", 64, 240, cache_prompt=False).finish()
        texts.add(chat.text)
        return chat.details["coordinator"]

    def ask_until(wanted, what: str, within_s: float, pause_s: float = 0.1) -> None:
        until(
            lambda: wanted(answered_by(slow)), what, within_s=within_s, poll_s=pause_s, clock=slow
        )

    options = {"machines": [Machine(SPEED)] * 3, "dilation": 1.25, "key": driver.new_key()}
    with swarm_in_lab(tmp_path, [2000] * 3, "wifi", driver.GRANITE, **options) as devices:
        drain(devices)
        slow = devices[0]
        slow.lab.equip(slow.name, Machine(0.6 * SPEED))
        assert answered_by(slow) == slow.name
        ask_until(lambda name: name != slow.name, "the slow device keeps its work", 300, 15)
        ask_until(lambda _: any(map(decode_percent, devices[1:])), "no other is measured", 120)
        slow_percent = decode_percent(slow)
        assert slow_percent < 0.8 * max(map(decode_percent, devices[1:]))
        assert answered_by(slow) != slow.name
        assert main(["auction", "--socket", str(devices[1].socket)]) == 0
        said = " ".join(capsys.readouterr().out.split())
        assert f"{slow.name} has delivered {slow_percent} % in decode" in said
        assert "tok/s measured" in said
        members = slow.wait()["node"]["members"]
        paces = {each["name"]: (each["speed_percent"], each["busy"]) for each in members}
        assert paces == {device.name: (100, False) for device in devices}

        slow.lab.equip(slow.name, Machine(SPEED))
        wait_s = 2 * (WORKING_S + TRIAL_WAITS_S[0])
        ask_until(lambda name: name == slow.name, "it gets no other chance", wait_s, 15)
        ask_until(lambda _: decode_percent(slow) > 1.25 * slow_percent, "it stays slow", 120)
        assert answered_by(slow) == slow.name
    assert len(texts) == 1
