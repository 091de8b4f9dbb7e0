"""Builds the requests of three tasks, as a voice assistant, a coding agent and a camera send them.

The assistant's earlier turns are scripted, so that all servers read the same messages whatever they
have answered. The seed is in the first tokens, so that no run finds another in a prefix cache.
"""

import json
from collections.abc import Iterator
from itertools import product
from random import Random
from typing import Any

from lab.daemons.driver import ROOT
from lab.models.camera import content_part, passing_car

Json = dict[str, Any]

ROOMS = "Kitchen", "Bedroom", "Hall", "Office", "Garage", "Attic", "Porch", "Cellar", "Den", "Bath"
ENTITIES = {
    "light": ("Ceiling Light", "Floor Lamp", "Spotlight"),
    "switch": ("Socket", "Heater"),
    "fan": ("Fan",),
    "cover": ("Blind",),
    "media_player": ("Speaker",),
    "sensor": ("Temperature", "Humidity"),
}
VOICE_TOOLS = {
    "turn_on": ("Turn on or open an entity", "name"),
    "turn_off": ("Turn off or close an entity", "name"),
    "set_light": ("Set the brightness or colour of a light", "name", "brightness", "colour"),
    "get_state": ("Get the current state of an entity", "name"),
    "start_timer": ("Start a timer", "minutes"),
}
AGENT_TOOLS = {
    "read_file": ("Return the text of a file. Read a file before you edit it", "path"),
    "edit_file": ("Replace text that occurs exactly once in a file", "path", "old", "new"),
    "write_file": ("Create a file, or replace all of its text", "path", "text"),
    "list_files": ("List the files whose paths match a glob pattern", "pattern"),
    "search": ("Return the lines that match a regular expression", "pattern", "folder"),
    "run": ("Run a shell command, and return its output and exit status", "command"),
}
AGENT_FILES = (
    "coeld/host/cgroups.py",
    "coeld/host/cpu/topology.py",
    "coeld/engine/serving/vision/tilings.py",
    "coeld/engine/worker/image_decoding.py",
)
"""The agent's context is the first AGENT_CHARACTERS of these files of the repository."""
AGENT_CHARACTERS = 17_500
EDITED = '''"""Retries a call with exponential backoff."""

import time


def retry(call, attempts=3, first_delay_s=0.5):
    delay_s = first_delay_s
    for attempt in range(attempts):
        try:
            return call()
        except ConnectionError:
            if attempt == attempts - 1:
                raise
            time.sleep(delay_s)
            delay_s *= 2
'''


def voice(seed: int) -> Iterator[Json]:
    """A command, the reply after its call, and a new conversation in another room."""
    entities = [
        f"- names: {room} {name}\n  domain: {domain}\n  areas: {room}"
        for room, domain in product(ROOMS, ENTITIES)
        for name in ENTITIES[domain]
    ]
    Random(0).shuffle(entities)
    intro = f"Home {seed}. You are a voice assistant. Use the tools, and reply in one sentence."

    def command(room: str, text: str) -> list[Json]:
        system = "\n".join([intro, "These are the entities:", *entities, f"You are in the {room}."])
        return [{"role": "system", "content": system}, {"role": "user", "content": text}]

    tools, first = _tools(VOICE_TOOLS, seed), command("Kitchen", "Turn on the floor lamp.")
    called = _round("turn_on", '{"success": true}', name="Kitchen Floor Lamp")
    yield {"tools": tools, "messages": first, "max_tokens": 32}
    yield {"tools": tools, "messages": first + called, "max_tokens": 16}
    yield {"tools": tools, "messages": command("Office", "Turn off the fan."), "max_tokens": 32}


def agent(seed: int) -> Iterator[Json]:
    """About 6,000 tokens of tools and code, then three rounds: read, edit and report."""
    code = "\n".join(f"# {path}\n{(ROOT / path).read_text()}" for path in AGENT_FILES)
    intro = f"Project {seed}. You are a coding agent. Use the tools. These files are open:"
    task = "Read retry.py, then change the default number of attempts from 3 to 5."
    tools = _tools(AGENT_TOOLS, seed)
    start = [
        {"role": "system", "content": f"{intro}\n\n{code[:AGENT_CHARACTERS]}"},
        {"role": "user", "content": task},
    ]
    read = _round("read_file", EDITED, path="retry.py")
    edit = _round("edit_file", "Replaced.", path="retry.py", old="attempts=3", new="attempts=5")
    yield {"tools": tools, "messages": start, "max_tokens": 32}
    yield {"tools": tools, "messages": start + read, "max_tokens": 64}
    yield {"tools": tools, "messages": start + read + edit, "max_tokens": 32}


def camera(seed: int) -> Iterator[Json]:
    """Eight frames in which a car passes a house, and one question."""
    question = {"type": "text", "text": "What moves in these frames, and what color is it?"}
    content = [*map(content_part, passing_car(seed)), question]
    yield {"messages": [{"role": "user", "content": content}], "max_tokens": 16}


def _tools(table: dict[str, tuple[str, ...]], seed: int) -> list[Json]:
    tools = []
    for name, (description, *keys) in table.items():
        properties = {key: {"type": "string"} for key in keys}
        schema = {"type": "object", "properties": properties, "required": keys}
        function = {"name": name, "description": f"{description} (v{seed}).", "parameters": schema}
        tools.append({"type": "function", "function": function})
    return tools


def _round(tool: str, result: str, **arguments: str) -> list[Json]:
    function = {"name": tool, "arguments": json.dumps(arguments)}
    call = {"id": tool, "type": "function", "function": function}
    return [
        {"role": "assistant", "content": "", "tool_calls": [call]},
        {"role": "tool", "tool_call_id": tool, "content": result},
    ]
