"""Checks that an answer stays the same if another coordinator takes it over."""

from collections.abc import Callable, Sequence

import numpy as np
from msgspec.structs import replace

from coeld.engine.serving.answer import request_for
from coeld.engine.serving.text.tokenizer import ModelText
from coeld.wire import requests as events
from coeld.wire.requests import GenerationRequest, Relayed
from tests.harness.chat_models import CONTEXT, CollectedAnswer

Logits = Callable[[int], np.ndarray]


def writing(text: ModelText, wanted: str | list[int]) -> Logits:
    """Return the logits of a model that wants to write this text and stop."""
    tokens = [*(text.tokens(wanted) if isinstance(wanted, str) else wanted), text.eos_tokens[-1]]
    return lambda at: np.eye(1, text.manifest.shape.vocab, tokens[at], dtype=np.float32)[0]


def answer(
    text: ModelText, ask: GenerationRequest, logits: Logits, inherited: Sequence[int] = ()
) -> list:
    heard = CollectedAnswer()
    relayed = Relayed(context_tokens=0, image_pixels_max=0, tokens=tuple(inherited))
    request = request_for(replace(ask, relayed=relayed), {}, text, CONTEXT, 0, heard, heard)
    reason = None
    for token in inherited:
        reason = request.inherit(token, text.manifest.shape.vocab)
    while not reason:
        reason = request._emit(request.sampler.choose(logits(request.generated)))
    request.listener.done(request, reason)
    return heard.events


def output(heard: list) -> tuple:
    def joined(*kinds: type) -> str:
        return "".join(event.text for event in heard if isinstance(event, kinds))

    scores = [each for e in heard if isinstance(e, events.TextDelta) for each in e.logprobs]
    names = [event.name for event in heard if isinstance(event, events.CallBegun)]
    texts = map(joined, (events.TextDelta, events.Reasoning, events.Arguments))
    return *texts, scores, names, heard[-1]


def check_cuts(text: ModelText, ask: GenerationRequest, logits: Logits, every: int) -> tuple:
    """Interrupt the answer after some of its TokensSent, and after the last."""
    whole = answer(text, ask, logits)
    cuts = [at + 1 for at, event in enumerate(whole) if isinstance(event, events.TokensSent)]
    for cut in cuts[::-every]:
        sent = (event.tokens for event in whole[:cut] if isinstance(event, events.TokensSent))
        rest = answer(text, ask, logits, [token for tokens in sent for token in tokens])
        assert output(whole[:cut] + rest) == output(whole), f"cut={cut}"
    assert cuts
    return output(whole)
