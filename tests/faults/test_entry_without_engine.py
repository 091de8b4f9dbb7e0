"""A real daemon whose engine cannot start forwards its requests."""

import os
import signal

import pytest

from lab.daemons import driver
from lab.daemons.group import Chat
from tests.harness.groups import running, tiny_store

pytestmark = [pytest.mark.slow, pytest.mark.swarm]


def test_it_answers_through_another_member_also_with_a_model_that_was_closed(tmp_path) -> None:
    with running(tiny_store(tmp_path), tmp_path, "tiny", 2, 1.4) as devices:
        entry, other = devices
        driver.start(devices)
        expected = Chat(entry, "A story", 20).finish().text
        entry.fault("broken")
        os.kill(entry.status()["engine"]["pid"], signal.SIGKILL)
        entry.wait(lambda status: "cannot start" in status["verdict"]["summary"])
        chat = Chat(entry, "A story", 20).finish()
        assert (chat.text, chat.details["coordinator"]) == (expected, other.name)

        other.request("POST", "/api/generate", {"model": "tiny", "keep_alive": 0})
        for device in devices:
            device.wait(lambda status: status["models"][0]["state"] == "closed")
        assert Chat(entry, "A story", 20).finish().text == expected
