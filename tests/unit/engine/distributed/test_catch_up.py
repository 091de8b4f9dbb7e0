"""A device that steps into a group gets the leader's saved inputs instead of a prefill."""

import threading
from random import Random

import pytest

from coeld.engine import native
from lab.engines.layouts import Span
from lab.engines.span_devices import HIGH, LAYERS, LOW, A, B, C, random_tokens, routed


def answer_with_a_replacement(device, prompts):
    """Tokens of each request, and how many were computed twice."""
    devices = [device(A, lots=LOW), device(B, lots=HIGH), device(C, lots=HIGH)]
    leader, lost, _spare = routed(devices, [Span((A, B), 0, LAYERS)])
    requests = [leader.submit(20, prompt) for prompt in prompts]
    leader.until(requests[-1], 5)
    lost.close()
    leader.finish()
    assert {*leader.calls()} == {B, C}
    again = sum(r.stats.computed_tokens - len(r.prompt) - r.generated + 1 for r in requests)
    return [request.listener.tokens for request in requests], again


@pytest.mark.parametrize("lengths", [[9], [59], [60], [150, 70, 9], [500]])
def test_no_token_is_computed_again(device, lengths) -> None:
    prompts = [random_tokens(Random(length), length) for length in lengths]
    expected = [device(A).answer(20, prompt) for prompt in prompts]
    assert answer_with_a_replacement(device, prompts) == (expected, 0)


def test_a_device_with_other_kernels_prefills(device, monkeypatch) -> None:
    monkeypatch.setattr(native, "in_use", lambda: threading.current_thread().name)
    prompt = random_tokens(Random(0), 100)
    tokens, again = answer_with_a_replacement(device, [prompt])
    assert (tokens, again) == ([device(A).answer(20, prompt)], 104)
