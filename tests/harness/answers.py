"""Asks real daemons for answers, and disturbs them meanwhile."""

import time

from lab.daemons import driver
from lab.daemons.driver import Device
from lab.sizes import sized

PROMPT = "Explain in a few sentences why the sky is blue."
FAILOVER_SHARE_MAX = 0.5
"""A failover pauses an answer for at most this share of the time that the swarm took to form."""
TOKENS, SAMPLED_TOKENS = sized(60, 120), 600


def answer(device: Device, at: int = -1, then=None, tokens: int = TOKENS) -> tuple[str, str, float]:
    """Greedy text, finish reason and the longest silence; `then` is called after `at` pieces."""
    text, reason, silence_s, pieces, last = "", "", 0.0, 0, None
    for chunk in driver.stream(device.socket, PROMPT, tokens):
        now = time.monotonic()
        if last is not None:
            silence_s = max(silence_s, now - last)
        last = now
        for choice in chunk["choices"]:
            reason = choice["finish_reason"] or reason
            text += choice["delta"].get("content") or ""
            pieces += 1
            if pieces == at:
                then()
    return text, reason, silence_s


def largest(devices: list[Device]) -> Device:
    return max(devices, key=driver.lots_served)


def sampled_answer(device: Device, then=lambda: None) -> str:
    """Return a long, seeded text of a generated model. `then` is called after 20 pieces."""
    options = {"temperature": 1, "frequency_penalty": 2, "seed": 1, "model": device.model}
    pieces, options["logit_bias"] = [], {0: -100, 2: -100}
    for chunk in driver.stream(device.socket, "Go on. " * 30, SAMPLED_TOKENS, **options):
        pieces += [choice["delta"].get("content") or "" for choice in chunk["choices"]]
        if len(pieces) == 20:
            then()
    return "".join(pieces)


def ask(device: Device) -> tuple[int, dict]:
    """Return status and body of one short request that is not streamed."""
    body = {"messages": [{"role": "user", "content": "Hi"}], "max_tokens": 4, "temperature": 0}
    return device.request("POST", "/v1/chat/completions", body)
