"""Draws conversations, and writes them in each of the four protocols, as their clients do."""

import json
from base64 import b64encode
from dataclasses import dataclass, field
from itertools import count
from random import Random
from typing import Any

from coeld.agent.api.anthropic.answer import Messages
from coeld.agent.api.exchange import Exchange
from coeld.agent.api.ollama.chat import OllamaChat, OllamaGenerate
from coeld.agent.api.openai.answer import Completions
from coeld.agent.api.openai.responses import Conversations, Responses

EXCHANGES = {
    "chat": lambda body: Completions("chat", body),
    "text": lambda body: Completions("text", body),
    "responses": lambda body: Responses(Conversations(), body),
    "anthropic": Messages,
    "ollama": OllamaChat,
    "generate": OllamaGenerate,
}
Json = dict[str, Any]


@dataclass
class Turn:
    role: str
    texts: list[str]
    images: list[bytes] = field(default_factory=list)
    """They precede the texts, which is the only order that Ollama's messages have."""
    thoughts: list[str] = field(default_factory=list)
    calls: list[tuple[str, str, Json]] = field(default_factory=list)
    """Each has an id, a name and arguments."""
    call_id: str = ""

    def encoded_images(self, prefix: str = "") -> list[str]:
        return [prefix + b64encode(image).decode() for image in self.images]

    def text_parts(self, kind: str = "text") -> list[Json]:
        return [{"type": kind, "text": text} for text in self.texts]


def random_conversation(random: Random, images=()) -> tuple[list[Turn], list[dict]]:
    """Return turns and tools. Each text is a word such as q7q that occurs once."""
    unique = (f"q{number}q" for number in count())

    def texts(least: int = 1) -> list[str]:
        return [next(unique) for _ in range(random.randint(least, 3))]

    def with_images(role: str, **fields) -> Turn:
        return Turn(role, texts(), [one for one in images if random.random() < 0.2], **fields)

    schema = {"type": "object", "properties": {"x": {"type": "string"}}}
    tools = [
        {"name": f"f{n}", "description": "Acts.", "parameters": schema}
        for n in range(random.randrange(3))
    ]
    turns = [Turn("system", texts()) for _ in range(random.randrange(3))]
    for left in reversed(range(random.randint(1, 3))):
        turns += [with_images("user") for _ in range(random.choice([1, 1, 2]))]
        while tools and random.random() < 0.5:
            calls = [(f"id{x[1:-1]}", random.choice(tools)["name"], {"x": x}) for x in texts()]
            turns.append(Turn("assistant", texts(0), thoughts=texts(0), calls=calls))
            turns += [with_images("tool", call_id=c[0]) for c in random.sample(calls, len(calls))]
        if left:
            answers = range(random.choice([0, 1, 1, 2]))
            turns += [Turn("assistant", texts(), thoughts=texts(0)) for _ in answers]
            turns += [Turn("system", texts())] * (random.random() < 0.2)
    return turns, tools


def exchange_of(protocol: str, body: Json) -> Exchange:
    exchange = EXCHANGES[protocol](json.dumps({"model": "m"} | body).encode())
    exchange.begin("1", 1_700_000_000.25, "m")
    return exchange


def chat_body(turns: list[Turn], tools: list[Json], thinks: bool) -> Json:
    messages = []
    for turn in turns:
        urls = turn.encoded_images("data:image/png;base64,")
        images = [{"type": "image_url", "image_url": {"url": url}} for url in urls]
        calls = [
            {"id": id_, "type": "function", "function": {"name": name, "arguments": json.dumps(a)}}
            for id_, name, a in turn.calls
        ]
        message = {"role": turn.role, "content": images + turn.text_parts(), "tool_calls": calls}
        thought = "\n\n".join(turn.thoughts)
        messages.append(message | {"reasoning_content": thought, "tool_call_id": turn.call_id})
    return {
        "messages": messages,
        "tools": [{"type": "function", "function": tool} for tool in tools],
        "reasoning_effort": "medium" if thinks else "none",
    }


def responses_body(turns: list[Turn], tools: list[Json], thinks: bool) -> Json:
    items = []
    for turn in turns:
        for thoughts in filter(None, (turn.thoughts[:2], turn.thoughts[2:])):
            summary = [{"type": "summary_text", "text": text} for text in thoughts]
            items.append({"type": "reasoning", "summary": summary})
        urls = turn.encoded_images("data:image/png;base64,")
        parts = [{"type": "input_image", "image_url": url} for url in urls]
        parts += turn.text_parts("output_text" if turn.role == "assistant" else "input_text")
        if turn.role == "tool":
            items.append({"type": "function_call_output", "call_id": turn.call_id, "output": parts})
        elif parts:
            items.append({"type": "message", "role": turn.role, "content": parts})
        items += [
            {"type": "function_call", "call_id": id_, "name": name, "arguments": json.dumps(a)}
            for id_, name, a in turn.calls
        ]
    return {
        "input": items,
        "tools": [{"type": "function", **tool} for tool in tools],
        "reasoning": {"effort": "medium" if thinks else "none"},
    }


def anthropic_body(turns: list[Turn], tools: list[Json], thinks: bool) -> Json:
    messages, after_result = [], False
    for turn in turns:
        blocks = [{"type": "thinking", "thinking": one, "signature": "s"} for one in turn.thoughts]
        blocks += [
            {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": data}}
            for data in turn.encoded_images()
        ]
        blocks += turn.text_parts()
        blocks += [{"type": "tool_use", "id": i, "name": n, "input": a} for i, n, a in turn.calls]
        if turn.role == "tool":
            blocks = [{"type": "tool_result", "tool_use_id": turn.call_id, "content": blocks}]
        role = "user" if turn.role == "tool" else turn.role
        if after_result and role == "user":
            messages[-1]["content"] += blocks
        else:
            messages.append({"role": role, "content": blocks})
        after_result = turn.role == "tool"
    return {
        "system": messages.pop(0)["content"] if turns[0].role == "system" else None,
        "messages": messages,
        "tools": [
            {"name": t["name"], "description": t["description"], "input_schema": t["parameters"]}
            for t in tools
        ],
        "thinking": {"type": "adaptive" if thinks else "disabled"},
    }


def ollama_body(turns: list[Turn], tools: list[Json], thinks: bool) -> Json:
    messages = [
        {
            "role": turn.role,
            "content": "\n\n".join(turn.texts),
            "thinking": "\n\n".join(turn.thoughts),
            "images": turn.encoded_images(),
            "tool_calls": [
                {"id": i, "function": {"name": n, "arguments": a}} for i, n, a in turn.calls
            ],
            "tool_call_id": turn.call_id,
        }
        for turn in turns
    ]
    functions = [{"type": "function", "function": tool} for tool in tools]
    return {"messages": messages, "tools": functions, "think": thinks}


BODIES = {
    "chat": chat_body,
    "responses": responses_body,
    "anthropic": anthropic_body,
    "ollama": ollama_body,
}
