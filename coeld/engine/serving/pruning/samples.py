"""Makes the prompts on which pruning is measured, from the texts of samples.toml."""

import tomllib
from collections.abc import Sequence
from importlib.resources import files
from typing import Any, Final

from coeld.engine.serving.text.prompts import prompt_of
from coeld.engine.serving.text.tokenizer import ModelText
from coeld.errors import BadRequest
from coeld.wire.requests import GenerationRequest, Message

PARTS: Final = 4
"""The long prompt has each document in this many parts."""
LOG_LINES: Final = 88


def short_chats() -> list[list[str]]:
    """Return the turns of each sample. The user has the first."""
    samples = _samples()
    return [[prompt] for prompt in samples["prompts"]] + [samples["chat"]]


def long_chat() -> list[str]:
    """Return one turn of about 4,000 tokens with all texts and a log. They are interleaved, so that
    each part depends on distant ones."""
    samples = _samples()
    log = [
        f"Day {1 + at // 3}: pump {at * at % 11} ran for {at * 37 % 90} minutes at {at % 7} bar."
        for at in range(LOG_LINES)
    ]
    bodies = ([*filter(None, prompt.splitlines())][:-1] for prompt in samples["prompts"])
    documents, lines = [log, *bodies, samples["chat"]], []
    for part in range(PARTS):
        for number, document in enumerate(documents, 1):
            first, stop = (len(document) * n // PARTS for n in (part, part + 1))
            if first < stop:
                lines += [f"\n# From document {number}", *document[first:stop]]
    return ["\n".join([*lines, "", samples["long_question"]])]


def chat_tokens(text: ModelText, turns: Sequence[str], tokens_max: int) -> list[int]:
    """Return a chat's tokens, without their middle if there are too many."""
    messages = tuple(
        Message(role="assistant" if at % 2 else "user", content=turn)
        for at, turn in enumerate(turns)
    )
    ask = GenerationRequest(messages=messages, effort="none")
    try:
        tokens = text.tokens(prompt_of(text, ask))
    except BadRequest:  # there is no chat template, or none that takes a plain question
        tokens = text.encode("\n".join(turns))
    if (excess := len(tokens) - tokens_max) > 0:
        del tokens[tokens_max // 2 : tokens_max // 2 + excess]
    return tokens


def _samples() -> dict[str, Any]:
    return tomllib.loads(
        (files("coeld.engine.serving.pruning") / "samples.toml").read_text("utf-8")
    )
