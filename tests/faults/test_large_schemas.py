"""Deep and wide schemas cost no other client its answer, and no engine its life."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from lab.daemons import driver
from lab.daemons.driver import GRANITE, Device
from lab.daemons.group import Chat
from tests.harness.large_constraints import SHAPES, chain, request_fields

pytestmark = [pytest.mark.slow, pytest.mark.swarm, pytest.mark.model]
QUESTION = {"messages": [{"role": "user", "content": "Hi"}], "max_tokens": 4, "temperature": 0}
TOOL = {"type": "function", "function": {"name": "f", "parameters": chain(1000)}}
FATAL = (
    request_fields("chain", 1000),
    request_fields("Lark chain", 3000),
    request_fields("recursive GBNF chain", 3000),
    request_fields("required", 50_000),
    {"tools": [TOOL]},
)
"""Without the limits, such formats overflow the engine's stack."""
TOO_LARGE = {"doubling", "one of the properties", "branches", "enum", "alternatives"}
"""At coeld's limits, these are past llguidance's own."""


def ask(device: Device, fields: dict) -> tuple[int, dict]:
    return device.request("POST", "/v1/chat/completions", QUESTION | fields)


def check_refused(device: Device, fields: dict) -> None:
    status, reply = ask(device, fields)
    assert status == 400, reply
    assert "exceeds the limit" in reply["error"]["message"]


def chat(device: Device) -> str:
    """The text includes the log probabilities."""
    options = {"temperature": 0, "logprobs": True}
    return Chat(device, "Why is the sky blue?", 24, **options).finish().text


def test_a_chat_with_granite_is_unchanged_beside_deep_and_wide_schemas(granite_store, tmp_path):
    budget_mb, is_done = (
        round(1.5 * granite_store.manifest(GRANITE).weights_bytes / 1e6),
        threading.Event(),
    )
    options = {"model": GRANITE, "key": driver.new_key()}
    with driver.configured(tmp_path, [budget_mb], granite_store, **options) as (device,):
        driver.start([device])
        expected, engine = chat(device), device.status()["engine"]

        def keep_chatting() -> list[str]:
            texts = [chat(device)]
            while not is_done.is_set():
                texts.append(chat(device))
            return texts

        with ThreadPoolExecutor(1) as pool:
            chatting = pool.submit(keep_chatting)
            try:
                for fields in FATAL:
                    check_refused(device, fields)
                for shape, (_, _, within, past) in SHAPES.items():
                    check_refused(device, request_fields(shape, past))
                    status, reply = ask(device, request_fields(shape, within))
                    assert status == (400 if shape in TOO_LARGE else 200), f"{shape}: {reply}"
            finally:
                is_done.set()
        assert set(chatting.result()) == {expected}
        after = device.status()["engine"]
        assert (after["pid"], after["restarts"]) == (engine["pid"], 0)
