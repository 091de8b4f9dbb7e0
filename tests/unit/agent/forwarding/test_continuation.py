"""The client gets output only with its tokens, so that a failure neither repeats nor loses text."""

from coeld.agent.forwarding.continuation import Continuation
from coeld.wire.requests import Admitted, GenerationRequest, Relayed, TextDelta, TokensSent
from tests.harness.lone_node import ME


def test_text_whose_tokens_died_with_the_engine_reaches_the_client_once() -> None:
    limits = Relayed(context_tokens=64, image_pixels_max=0)
    continuation = Continuation(GenerationRequest(prompt="Hello"), limits)

    def attempt(*events) -> list:
        return [shown for event in events for shown in continuation.take(event, 0.0)]

    one, two = TextDelta("one"), TextDelta("two")
    assert attempt(Admitted(1), one, TokensSent((1,)), two) == [Admitted(1), one]
    continuation.interrupted(ME)
    assert continuation.request(is_remote=True).relayed.tokens == (1,)
    assert attempt(Admitted(1), two, TokensSent((2,))) == [two]
