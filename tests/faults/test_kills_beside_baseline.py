"""A member on 0.5.0 blames no request for a newer member's kills, and still learns of crashes."""

import pytest

from lab.daemons import driver
from lab.daemons.engine_faults import CRASH_TOKENS
from lab.daemons.group import Chat
from tests.harness.groups import running, tiny_store
from tests.harness.mixed_releases import ReleaseDevice, baseline

pytestmark = [pytest.mark.slow, pytest.mark.swarm]


def test_only_crashes_make_a_request_fatal_at_either_release(tmp_path) -> None:
    with running(tiny_store(tmp_path), tmp_path, "tiny", 2, 0.7, ReleaseDevice) as devices:
        old, new = devices
        old.release = baseline()
        for device in devices:
            device.set(memory={"offload": False})
            device.start()
        driver.drain(devices)
        expected = Chat(old, "A story", 20, cache_prompt=False).finish().text

        new.fault("die")
        chat = Chat(old, "A story", 20, cache_prompt=False)
        new.wait(lambda status: status["engine"]["restarts"] >= 2)
        new.fault("die", False)
        assert chat.finish().text == expected

        for device in devices:
            device.fault("crash")
        for device in devices:
            device.wait(lambda status: status["verdict"]["state"] == "ready")
            body = {"prompt": CRASH_TOKENS, "max_tokens": 4}
            status, reply = device.request("POST", "/v1/completions", body)
            assert (status, reply["error"]["code"]) == (400, "fatal_request")

        new.switch_to(baseline())  # it reads the newer release's count of relapses
        new.wait(lambda status: any(each["relapses"] for each in status["node"]["members"]))
