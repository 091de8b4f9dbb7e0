"""A coding agent and a voice assistant share three daemons with trained Granite."""

import json
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest

from lab.daemons import driver
from lab.daemons.driver import GRANITE, Device

pytestmark = [pytest.mark.slow, pytest.mark.swarm, pytest.mark.model]

FILES = "\n".join(f"src/part_{n}.py defines load_{n} and is tested." for n in range(110))
AGENT = [
    {"role": "system", "content": f"You are a coding agent. The repository has:\n{FILES}"},
    {"role": "user", "content": "Which file defines load_7?"},
]
VOICE = [{"role": "user", "content": "Turn on the bedroom light."}]


def tool(name: str, description: str, **types: str) -> dict:
    properties = {key: {"type": kind} for key, kind in types.items()}
    schema = {"type": "object", "properties": properties, "required": [*types]}
    function = {"name": name, "description": description, "parameters": schema}
    return {"type": "function", "function": function}


TOOLS = [
    tool("set_light", "Turn the light in a room on or off", room="string", on="boolean"),
    tool("start_timer", "Start a timer", minutes="integer"),
    tool("get_weather", "Get the weather in a city", city="string"),
    tool("play_music", "Play a song, an artist or a genre", query="string"),
    tool("send_message", "Send a text message", to="string", text="string"),
    tool("set_heating", "Set the temperature of a room", room="string", degrees="integer"),
]


def chat(device: Device, messages: list, reading: Event | None = None, **options) -> tuple:
    """Return the assistant's message and the usage. `reading` is set during the prefill."""
    content, calls, usage = "", [], {}
    options |= {"model": GRANITE, "messages": messages, "return_progress": True}
    for chunk in driver.stream(device.socket, "", **options):
        usage = chunk.get("usage") or usage
        if reading and chunk.get("prompt_progress", {}).get("processed"):
            reading.set()
        for choice in chunk["choices"]:
            content += choice["delta"].get("content") or ""
            for call in choice["delta"].get("tool_calls", ()):
                if "id" in call:
                    calls.append(call)
                else:
                    calls[-1]["function"]["arguments"] += call["function"]["arguments"]
    return {"role": "assistant", "content": content, "tool_calls": calls}, usage


def start(devices: list[Device]) -> None:
    for device in devices:
        device.start()
    driver.drain(devices)


@pytest.fixture
def devices(granite_store, tmp_path):
    devices = driver.divided_swarm(tmp_path, 3, threads=1)
    for device in devices:
        device.set(engine={"prefix_cache_disk_mb": 2000})
    yield devices
    driver.stop(devices)


def test_a_voice_command_overtakes_an_agent_and_both_are_cached_after_a_restart(devices) -> None:
    start(devices)
    asked, reading = devices[0], Event()
    with ThreadPoolExecutor(1) as pool:
        agent = pool.submit(chat, asked, AGENT, reading, max_tokens=1)
        assert reading.wait(120)
        calling, voice_usage = chat(asked, VOICE, tools=TOOLS)
        assert not agent.done(), "the voice command has waited for the agent's prompt"
        answer, agent_usage = agent.result()
    (call,) = calling["tool_calls"]
    assert call["function"]["name"] == "set_light"
    assert json.loads(call["function"]["arguments"]) == {"room": "bedroom", "on": True}

    driver.stop(devices)
    start(devices)
    result = {"role": "tool", "tool_call_id": call["id"], "content": "The light is on."}
    for messages, options, before in (
        ([*VOICE, calling, result], {"tools": TOOLS, "tool_choice": "none"}, voice_usage),
        ([*AGENT, answer, {"role": "user", "content": "And load_9?"}], {}, agent_usage),
    ):
        message, usage = chat(asked, messages, max_tokens=12, **options)
        assert message["content"]
        assert usage["prompt_tokens_details"]["cached_tokens"] >= 0.9 * before["prompt_tokens"]
