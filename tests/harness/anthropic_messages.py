"""A minimal request of Anthropic's Messages API."""

import json
from typing import Any

from coeld.agent.api.anthropic.answer import Messages

HELLO = {"role": "user", "content": "Hello"}
REQUEST = {"model": "tiny", "max_tokens": 9, "messages": [HELLO]}


def begun(**fields: Any) -> Messages:
    exchange = Messages(json.dumps(REQUEST | fields).encode())
    exchange.begin("1", 0.0, "tiny")
    return exchange
