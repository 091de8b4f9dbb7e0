"""A client that asks a paused member on its own computer outlives the loss of any board."""

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager

import httpx2
import openai
import pytest

from coeld.host.pause import Pause
from lab.daemons import driver
from lab.daemons.group import FaultyDevice

pytestmark = [pytest.mark.slow, pytest.mark.swarm, pytest.mark.model, pytest.mark.timing]
MESSAGES = [{"role": "user", "content": "Write a story about a lighthouse."}]
REQUEST = {"model": driver.MODEL, "messages": MESSAGES, "temperature": 0, "max_tokens": 40}


@contextmanager
def sdk(device: FaultyDevice) -> Iterator[openai.OpenAI]:
    """Connect as the manual does. A retry would hide a failed request."""
    local = httpx2.Client(transport=httpx2.HTTPTransport(uds=str(device.socket)))
    options = {"base_url": "http://localhost/v1", "api_key": "none", "max_retries": 0}
    with openai.OpenAI(**options, http_client=local) as client:
        yield client


def pieces(client: openai.OpenAI) -> Iterator[str]:
    for chunk in client.chat.completions.create(**REQUEST, stream=True):
        if chunk.choices and (piece := chunk.choices[0].delta.content):
            yield piece


def whole(client: openai.OpenAI) -> str:
    return client.chat.completions.create(**REQUEST).choices[0].message.content


@pytest.mark.parametrize(
    ("share", "loss"),
    [
        pytest.param(0.4, signal.SIGKILL, id="the others read from disk"),
        pytest.param(0.6, signal.SIGKILL, id="standbys in memory"),
        pytest.param(0.6, signal.SIGSTOP, id="a board falls silent"),
        pytest.param(1.2, signal.SIGKILL, id="replicas"),
    ],
)
def test_openais_sdk_outlives_each_board_in_turn(real_store, tmp_path, share, loss) -> None:
    """Each of three boards has room for that share of the model. The laptop could hold it all."""
    size_mb = real_store.manifest(driver.MODEL).weights_bytes / 1e6
    budgets_mb = [round(share * size_mb)] * 3 + [round(2 * size_mb)]
    options = {"kind": FaultyDevice, "key": driver.new_key()}
    with driver.configured(tmp_path, budgets_mb, **options) as devices, sdk(devices[-1]) as client:
        *boards, laptop = devices
        Pause(laptop.state).begin(None)
        driver.start(boards)
        laptop.start()
        driver.drain(devices)
        expected = "".join(pieces(client))
        for victim in boards:
            for board in boards:
                board.fault("slow")
            answer = pieces(client)
            text = "".join(next(answer) for _ in range(5))
            os.killpg(victim.process.pid, loss)
            for board in boards:
                board.fault("slow", False)
            try:
                assert whole(client) == expected, f"asked at the loss of {victim.name}"
                assert text + "".join(answer) == expected, f"running at the loss of {victim.name}"
            finally:
                victim.kill()
            assert not driver.lots_served(laptop)
            victim.start()
            driver.drain(devices)
