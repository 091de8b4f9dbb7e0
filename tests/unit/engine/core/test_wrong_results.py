"""A device that miscomputes leads to the right answer or to an error, never to other text."""

import itertools
from random import Random

import numpy as np
import pytest

from coeld.engine.core.sampler import Sampler, Sampling
from coeld.engine.model.kv_cache import epochs
from coeld.engine.serving.self_test import self_test
from coeld.errors import NanOnOneDevice, WrongResult
from coeld.wire.health import Condition
from lab.engines.layouts import Span
from lab.engines.span_devices import (
    HIGH,
    LAYERS,
    LOTS,
    LOW,
    A,
    B,
    C,
    D,
    drain,
    gathered,
    random_tokens,
    routed,
)
from lab.sizes import sized


def corrupt(device, method: str, change, times: float = np.inf) -> None:
    sound, calls = getattr(device.model.runner, method), itertools.count()

    def faulty(*arguments):
        out = sound(*arguments)
        return change(out.copy()) if next(calls) < times else out

    setattr(device.model.runner, method, faulty)


def with_value(value: float):
    def change(rows):
        rows[0, -2] = value
        return rows

    return change


@pytest.mark.parametrize(("ranks", "faulty"), [(2, [0]), (2, [1]), (3, [0]), (4, [0, 1])])
def test_the_answer_fails_if_no_culprit_can_be_replaced(device, expected, ranks, faulty) -> None:
    devices = gathered([device(node) for node in (A, B, C, D)[:ranks]])
    request = devices[0].until(devices[0].submit(), 5)
    for rank in faulty:
        corrupt(devices[rank], "forward", np.negative)
    with pytest.raises(WrongResult, match="diverged"):
        devices[0].finish()
    assert request.listener.tokens == expected[:5]
    assert [*devices[0].scheduler.router.avoided] == ([A] if ranks == 3 else [])


@pytest.mark.parametrize("faulty", [0, 1])
def test_a_single_disagreement_of_two_ranks_is_computed_again(device, expected, faulty) -> None:
    devices = gathered([device(A), device(B)])
    request = devices[0].until(devices[0].submit(), 5)
    corrupt(devices[faulty], "embed", np.negative, times=1)
    devices[0].finish()
    assert (request.listener.tokens, len(request.stalls.durations_s)) == (expected, 1)


def test_the_leader_of_a_remote_pair_is_not_believed_either(device) -> None:
    devices = routed([device(node) for node in (A, B, C)], [Span((B, C), 0, LAYERS)])
    corrupt(devices[1], "forward", np.negative)
    with pytest.raises(WrongResult, match="no majority"):
        devices[0].answer()


def test_a_diverged_rank_without_a_standby_is_not_used_again(device) -> None:
    thirds = ([lot for lot in LOTS if lot.expert // 3 == third] for third in range(3))
    devices = gathered([device(n, lots=lots) for n, lots in zip((A, B, C), thirds, strict=True)])
    corrupt(devices[2], "forward", np.negative, times=1)
    with pytest.raises(WrongResult, match=f"{C}.*no other device"):
        devices[0].answer()


@pytest.mark.parametrize("method", ["embed", "forward", "logits"])
@pytest.mark.parametrize("value", [np.nan, np.inf])
@pytest.mark.parametrize("temperature", [0, 0.8])
def test_nan_fails_one_request_alone(device, expected, method, value, temperature) -> None:
    asked, errors = device(A), []
    hit = asked.submit(sampler=Sampler(Sampling(temperature, top_k=40)), cache_prompt=True)
    hit.listener.failed = lambda _request, error: errors.append(type(error))
    other = asked.until(asked.submit(), 1)
    corrupt(asked, method, with_value(value), times=1)
    asked.finish()
    assert (errors, hit.generated, other.listener.tokens) == ([NanOnOneDevice], 1, expected)
    assert not asked.scheduler.router.avoided
    assert asked.ask(cache_prompt=True).listener.tokens == expected


@pytest.mark.parametrize("value", [np.nan, np.inf])
def test_a_rank_with_a_nan_logit_is_replaced(device, expected, value) -> None:
    asked, faulty = gathered([device(A), device(B)])
    corrupt(faulty, "logits", with_value(value))
    assert (asked.answer(), [*asked.scheduler.router.avoided]) == (expected, [B])


@pytest.mark.parametrize("method", ["embed", "logits"])
def test_a_nan_on_all_ranks_blames_nobody(device, method: str) -> None:
    devices = gathered([device(node) for node in (A, B, C)])
    for each in devices:
        corrupt(each, method, lambda rows: rows * np.nan)
    with pytest.raises(WrongResult, match="NaN"):
        devices[0].answer()
    assert not devices[0].scheduler.router.avoided


@pytest.mark.parametrize("prompt_tokens", [4, 100], ids=["all-to-all", "reduce-scatter"])
def test_a_rank_is_blamed_for_nan_sums_once_the_others_succeed(device, prompt_tokens) -> None:
    devices, prompt = gathered([device(node) for node in (A, B, C)]), [5] * prompt_tokens
    expected = devices[0].answer(prompt=prompt)
    corrupt(devices[2], "embed", lambda rows: rows * np.nan)
    assert devices[0].answer(prompt=prompt) == expected
    findings = devices[0].model.peers.health.findings()
    assert [(row.node, row.condition) for row in findings] == [(C, Condition.WRONG)]


@pytest.mark.parametrize("faulty", [[1], [1, 2]], ids=["one stage", "also its standby"])
def test_a_stage_is_blamed_for_a_nan_only_if_its_standby_succeeds(device, expected, faulty) -> None:
    devices = [device(A, lots=[lot for lot in LOTS if lot.layer == 0]), device(B), device(C)]
    routed(devices, [Span(A, 0, 1), Span(B, 1, LAYERS)])
    for rank in faulty:
        corrupt(devices[rank], "forward", with_value(np.nan))
    if faulty == [1]:
        assert devices[0].answer() == expected
        assert [*devices[0].model.peers.health.having(Condition.WRONG)] == [B]
    else:
        with pytest.raises(WrongResult, match="NaN") as raised:
            devices[0].answer()
        assert sorted(raised.value.nodes) == [B, C]
        assert not devices[0].scheduler.router.avoided


@pytest.mark.parametrize("asked", [0, 1])
def test_a_nan_of_one_needed_rank_names_only_that_and_bars_nobody(device, asked: int) -> None:
    devices = gathered([device(A, lots=LOW), device(B, lots=HIGH)])
    corrupt(devices[0], "embed", lambda rows: rows * np.nan)
    with pytest.raises(WrongResult, match="NaN") as raised:
        devices[asked].answer()
    assert (raised.value.nodes, devices[asked].scheduler.router.avoided) == ((A,), {})


@pytest.mark.parametrize("miscomputes", [False, True])
def test_a_self_test_uses_the_excluded_device_and_discards_nothing(device, miscomputes) -> None:
    devices, outcomes = gathered([device(node) for node in (A, B, C)]), []
    tested = devices[0]
    tested.model.peers.health.note(A, Condition.WRONG, "it has diverged")
    corrupt(tested, "forward", np.negative, times=miscomputes)
    tested.scheduler.submit(self_test(tested.model.demand.vocab, 256, outcomes.append))
    tested.finish()
    assert outcomes == [not miscomputes]
    assert [each.model.kv.epoch for each in devices] == [0, 0, 0]


@pytest.mark.parametrize("culprit", [C, D], ids=["a relapse", "another device"])
@pytest.mark.parametrize("seed", range(sized(1, 2)))
def test_a_relapse_discards_only_the_pages_since_the_return(device, culprit, seed) -> None:
    """The pages since the return are spoilt, so any that stayed would change the text."""
    rng, devices = Random(seed), gathered([device(node) for node in (A, B, C, D)])
    asked, prompt = devices[0], random_tokens(rng, rng.randint(200, 230))
    expected = asked.answer(prompt=prompt)
    asked.ask(1, prompt[:128], cache_prompt=True)
    drain(*devices)
    for each in devices:
        each.model.kv.returns.note(C, each.model.kv.clock() + epochs.RETURN_MARGIN_S)
    for each in devices:
        corrupt(each, "embed", np.negative, times=1)
    request = asked.until(asked.submit(prompt=prompt, cache_prompt=True), 1)
    request.cancelled.set()
    assert request.listener.tokens != expected[:1]
    corrupt(devices[2 if culprit == C else 3], "forward", np.negative, times=1)
    asked.ask(1, [5])
    again = asked.ask(prompt=prompt, cache_prompt=True)
    assert again.listener.tokens == expected
    assert again.stats.reused == (128 if culprit == C else 0)
