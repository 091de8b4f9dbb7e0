"""Qwen4 and MiniCPM5, in their real widths, chat with tools on an encrypted swarm in the lab.

They have few layers and random weights. So a call is forced, and its grammar makes it valid.
"""

import json
import math
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from jsonschema import validate

from coeld.importing.importer import Precision, import_checkpoint
from coeld.store.manifest import Manifest
from coeld.store.store import Store
from lab.daemons import driver
from lab.daemons.lab_swarm import LabDevice, drain, swarm_in_lab
from lab.models import random_hybrids, random_minicpm5
from lab.models.importing import import_file, quiet
from lab.network import missing

REASON = missing()
pytestmark = [
    pytest.mark.skipif(REASON is not None, reason=REASON or ""),
    pytest.mark.swarm,
    pytest.mark.slow,
]
QUESTION = {"role": "user", "content": "Turn on the light in the kitchen."}
SCHEMA = {
    "type": "object",
    "properties": {"room": {"enum": ["kitchen", "hall"]}, "on": {"type": "boolean"}},
    "required": ["room", "on"],
    "additionalProperties": False,
}
TOOLS = [{"type": "function", "function": {"name": "light", "parameters": SCHEMA}}]
CALL_TOKENS, TEXT_TOKENS = 300, 4
SWARMS = [("minicpm5", 2), pytest.param(("qwen4", 4), marks=pytest.mark.full)]


def install(store: Store, name: str, folder: Path) -> Manifest:
    if name == "minicpm5":
        checkpoint = random_minicpm5.checkpoint(2)
        return import_checkpoint(store, checkpoint, name, quiet, precision=Precision(4))
    random_hybrids.write(file := folder / "model.gguf", "qwen4exp", 4)
    manifest = import_file(store, file, name)
    file.unlink()
    return manifest


@pytest.fixture(scope="module", params=SWARMS, ids=lambda each: each[0])
def device(request, tmp_path_factory) -> Iterator[LabDevice]:
    """The first device of a swarm in which none has room for the whole model."""
    (name, count), folder = request.param, tmp_path_factory.mktemp("swarm")
    demand = install(store := Store(folder / "store"), name, folder).demand()
    budget_mb = math.ceil(
        (demand.trunk_bytes + 1.3 * demand.bytes_of(demand.all_lots) / count) / 1e6
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("COELD_STORE", str(store.root))
        patch.setattr(driver, "ORGANISE_S_MAX", 180.0)
        with swarm_in_lab(
            folder, [budget_mb] * count, "lan", name, key=driver.new_key()
        ) as devices:
            drain(devices)
            assert sum(driver.lots_served(each) > 0 for each in devices) == count
            yield devices[0]
    shutil.rmtree(store.root)


def post(device: LabDevice, path: str, **body: Any) -> dict[str, Any]:
    with closing(driver.UnixConnection(device.socket)) as connection:
        connection.timeout = 600
        text = json.dumps({"model": device.model, "stream": False, **body})
        connection.request("POST", path, text, {"Content-Type": "application/json"})
        response = connection.getresponse()
        answer = json.loads(response.read())
    assert response.status == 200, answer
    return answer


def test_openai(device: LabDevice) -> None:
    def chat(*messages: Any, **fields: Any) -> dict[str, Any]:
        fields |= {"messages": messages, "tools": TOOLS, "temperature": 0}
        return post(device, "/v1/chat/completions", **fields)["choices"][0]

    forced = {"tool_choice": "required", "parallel_tool_calls": False, "reasoning_effort": "none"}
    first = chat(QUESTION, max_tokens=CALL_TOKENS, **forced)
    (call,) = first["message"]["tool_calls"]
    assert (first["finish_reason"], call["function"]["name"]) == ("tool_calls", "light")
    validate(json.loads(call["function"]["arguments"]), SCHEMA)

    history = (
        QUESTION,
        first["message"],
        {"role": "tool", "tool_call_id": call["id"], "content": "ok"},
    )
    last = chat(*history, max_tokens=TEXT_TOKENS, reasoning_effort="none")["message"]
    assert last["content"]
    last = chat(*history, max_tokens=TEXT_TOKENS, reasoning_effort="medium")["message"]
    assert last["reasoning_content"]


def test_anthropic(device: LabDevice) -> None:
    def chat(*messages: Any, **fields: Any) -> dict[str, Any]:
        tools = [{"name": "light", "input_schema": SCHEMA}]
        return post(device, "/v1/messages", messages=messages, tools=tools, temperature=0, **fields)

    forced = {"type": "any", "disable_parallel_tool_use": True}
    first = chat(QUESTION, max_tokens=CALL_TOKENS, tool_choice=forced)
    (call,) = first["content"]
    assert (first["stop_reason"], call["name"]) == ("tool_use", "light")
    validate(call["input"], SCHEMA)

    result = {"type": "tool_result", "tool_use_id": call["id"], "content": "ok"}
    said = {"role": "assistant", "content": [call]}, {"role": "user", "content": [result]}
    last = chat(QUESTION, *said, max_tokens=TEXT_TOKENS, thinking={"type": "adaptive"})
    assert last["content"][0]["thinking"]


def test_ollama(device: LabDevice) -> None:
    """This protocol cannot force a call, so the call is one of the history."""
    function = {"name": "light", "arguments": {"room": "hall", "on": True}}
    call = {"role": "assistant", "content": "", "tool_calls": [{"function": function}]}
    messages = [QUESTION, call, {"role": "tool", "tool_name": "light", "content": "ok"}]
    options = {"temperature": 0, "num_predict": TEXT_TOKENS}
    for think, field in (False, "content"), ("medium", "thinking"):
        fields = {"messages": messages, "tools": TOOLS, "options": options, "think": think}
        assert post(device, "/api/chat", **fields)["message"][field]
