"""Merged frames give a client the same answer, and a later coordinator the same tokens."""

import random
from itertools import accumulate

import pytest

from coeld.agent.forwarding.merging import merged
from coeld.wire.requests import CallBegun, Logprob, Reasoning, TextDelta, TokensSent


def random_frames(seed: int) -> list[list]:
    rng, frames = random.Random(seed), []
    for token in range(60):
        text, scores = f"<{token}>", (Logprob("x", -1.0, (120,), id=token),)
        outputs = [
            *[[TextDelta(text, (), (token,))]] * 6,
            *[[Reasoning(text)]] * 3,
            [TextDelta(text, scores, (token,))],
            [TextDelta(text), CallBegun(0, text, "unlock")],
            [],
        ]
        frames += [[*rng.choice(outputs), TokensSent((token,))], *[[]] * rng.randrange(2)]
    return frames


def seen(frames: list[list]) -> tuple[list, list[int]]:
    """Return the output character by character, and the tokens that it names."""
    output, tokens = [], []
    for event in (event for frame in frames for event in frame):
        if isinstance(event, TextDelta | Reasoning):
            output += [(type(event), each, getattr(event, "logprobs", ())) for each in event.text]
            tokens += getattr(event, "tokens", ())
        elif not isinstance(event, TokensSent):
            output.append(event)
    return output, tokens


def resumable_states(frames: list[list]) -> dict[tuple[int, ...], tuple]:
    """Map the tokens that are confirmed after each frame to what the client has seen by then."""
    return {
        sum((each[-1].tokens for each in prefix if each), ()): seen(prefix)
        for prefix in accumulate([frame] for frame in frames)
    }


@pytest.mark.parametrize("seed", range(5))
def test_every_merged_frame_ends_where_an_original_one_did(seed: int) -> None:
    frames = random_frames(seed)
    before, after = resumable_states(frames), resumable_states(merged(frames))
    assert after == {tokens: before[tokens] for tokens in after}
    assert max(after, key=len) == (*range(60),)
    assert len(after) < len(before)


def test_a_run_of_text_becomes_one_frame() -> None:
    frames = [[TextDelta(text, (), (n,)), TokensSent((n,))] for n, text in enumerate("abc")]
    assert merged([*frames[:2], [], frames[2]]) == [
        [TextDelta("abc", (), (0, 1, 2)), TokensSent((0, 1, 2))]
    ]
