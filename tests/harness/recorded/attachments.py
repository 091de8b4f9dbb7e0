"""Sends images on every protocol, and tools on Ollama's. Record again after a change."""

import base64
import json
from typing import Any

from lab.models import tiny_gguf
from lab.models.tiny_vision import IMAGES
from tests.harness.recorded.client import RecordingClient
from tests.harness.recorded.programs import FUNCTION, MESSAGES, SHORT, TEXT, TOOLS

CALL = {"name": FUNCTION["name"], "arguments": {"room": "hall"}}
CALLER_VOCABULARY = [*tiny_gguf.vocabulary(), json.dumps(CALL, separators=(",", ":"))]
"""Ollama's protocol cannot require a call. So the model "caller" has a whole call as its last
token, which a logit bias selects."""
SEER = {"model": "seer"}
IMAGE = base64.b64encode(IMAGES[0]).decode()
DAMAGED = base64.b64encode(IMAGES[0][:40]).decode()


def call_tools(client: RecordingClient) -> None:
    bias = {len(CALLER_VOCABULARY) - 1: 100, CALLER_VOCABULARY.index("<|im_end|>"): 50}
    chat = {"model": "caller", "tools": TOOLS, "options": SHORT | {"logit_bias": bias}}
    client.generate("/api/chat", chat | {"messages": MESSAGES}, "call")
    calling = {"role": "assistant", "tool_calls": [{"function": CALL}]}
    result = {"role": "tool", "tool_name": CALL["name"], "content": "The light is on."}
    answered = {"messages": [*MESSAGES, calling, result], "options": SHORT}
    client.generate("/api/chat", chat | answered, "tool result")


def show_images(client: RecordingClient) -> None:
    client.post("/api/create", SEER | {"from": SEER["model"], "parameters": SHORT}, "seer")
    for path, body in _bodies_with(IMAGE).items():
        client.generate(path, SEER | body, "image")
        client.post(path, body | {"model": "tiny", "stream": False}, "refused image, text model")
    for path, body in _bodies_with(DAMAGED).items():
        client.post(path, SEER | body | {"stream": False}, "refused image, damaged")
    client.post("/v1/messages/count_tokens", SEER | _bodies_with(IMAGE)["/v1/messages"], "image")
    client.post("/api/show", SEER, "vision")
    client.run("ask hi --model seer --image door.png")
    client.run("ask hi --model tiny --image door.png", "refused image")


def _bodies_with(image: str) -> dict[str, dict[str, Any]]:
    """Return a question about the image for each route."""
    url, text = f"data:image/png;base64,{image}", {"type": "text", "text": TEXT}
    source = {"type": "base64", "media_type": "image/png", "data": image}
    openai = [{"type": "image_url", "image_url": {"url": url}}, text]
    responses = [{"type": "input_image", "image_url": url}, text | {"type": "input_text"}]
    anthropic = [{"type": "image", "source": source}, text]
    return {
        "/v1/chat/completions": {"messages": [{"role": "user", "content": openai}]},
        "/v1/responses": {"input": [{"role": "user", "content": responses}]},
        "/v1/messages": {"messages": [{"role": "user", "content": anthropic}], "max_tokens": 3},
        "/api/chat": {"messages": [{"role": "user", "content": TEXT, "images": [image]}]},
        "/api/generate": {"prompt": TEXT, "images": [image]},
    }
