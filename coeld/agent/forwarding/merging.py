"""Merges the frames of an answer that have arrived together. Pure.

Each event costs the entry about the same on its way to the client, however long its text is.
"""

from collections.abc import Iterable

from coeld.agent.forwarding.protocol import Frame
from coeld.wire.requests import Reasoning, TextDelta, TokensSent


def merged(frames: Iterable[Frame]) -> list[Frame]:
    """Join consecutive frames that continue the same text, and drop beats. Tokens with log
    probabilities stay apart."""
    result: list[Frame] = []
    for frame in filter(None, frames):
        if result and (both := _joined(result[-1], frame)):
            result[-1] = both
        else:
            result.append(frame)
    return result


def _joined(first: Frame, second: Frame) -> Frame | None:
    output: TextDelta | Reasoning
    match first, second:
        case [TextDelta(a, (), of_a), TokensSent(x)], [TextDelta(b, (), of_b), TokensSent(y)]:
            output = TextDelta(a + b, (), of_a + of_b)
        case [Reasoning(a), TokensSent(x)], [Reasoning(b), TokensSent(y)]:
            output = Reasoning(a + b)
        case _:
            return None
    return [output, TokensSent(x + y)]
