"""Sampling against slow, obvious definitions."""

import itertools

import numpy as np
import pytest

from coeld.engine.core.sampler import Sampler, Sampling, choose
from lab.sizes import sized
from tests.harness.seeds import seeds


def chosen(logits, sampling: Sampling, count: int) -> list[int]:
    generator = sampling.generator()
    return [choose(logits, sampling, generator) for _ in range(count)]


def draws(logits, sampling: Sampling, count: int) -> set[int]:
    return set(chosen(logits, sampling, count))


def candidates(logits, sampling: Sampling) -> set[int]:
    """By sorting all: the most that can be drawn."""
    order = np.argsort(-logits, kind="stable")
    order = order[: sampling.top_k] if sampling.top_k else order
    weights = np.exp((logits[order].astype(np.float64) - logits.max()) / sampling.temperature)
    kept = int(np.searchsorted(np.cumsum(weights), sampling.top_p * weights.sum())) + 1
    return set(order[:kept].tolist())


def test_greedy_takes_the_likeliest_and_the_lowest_id_among_equals() -> None:
    logits = np.array([0, 3, 3, 1], np.float32)
    assert choose(logits, Sampling(), np.random.default_rng()) == 1


@pytest.mark.parametrize("seed", range(sized(3, 20)))
@pytest.mark.parametrize(
    ("size", "scale", "options"),
    [(50, 1, {"temperature": 1.5, "top_k": 5}), (30, 3, {"temperature": 1.0, "top_p": 0.8})],
)
def test_top_k_and_top_p_draw_only_from_their_candidates(size, scale, options, seed) -> None:
    logits = (np.random.default_rng(seed).standard_normal(size) * scale).astype(np.float32)
    sampling = Sampling(seed=seed, **options)
    assert draws(logits, sampling, 300) <= candidates(logits, sampling)


@pytest.mark.parametrize("seed", range(sized(2, 5)))
@pytest.mark.parametrize("top_k", [0, 20])
def test_min_p_keeps_what_is_likely_enough_beside_the_likeliest(seed: int, top_k: int) -> None:
    logits = (np.random.default_rng(seed).standard_normal(50) * 2).astype(np.float32)
    allowed = set(np.flatnonzero(np.exp(logits - logits.max()) >= 0.2).tolist())
    drawn = draws(logits, Sampling(1.0, min_p=0.2, top_k=top_k, seed=seed), 400)
    assert drawn <= allowed
    assert len(drawn) > len(allowed) / 2


@pytest.mark.parametrize("cutoff", [{"min_p": 0.1}, {"top_p": 0.93}, {"min_p": 0.1, "top_k": 6}])
def test_with_temperature_last_the_filters_see_the_models_own_probabilities(cutoff) -> None:
    logits = -np.arange(8, dtype=np.float32)
    assert draws(logits, Sampling(2.0, seed=1, **cutoff), 300) == {0, 1, 2, 3, 4}
    sampling = Sampling(2.0, seed=1, temperature_last=True, **cutoff)
    counts = np.bincount(chosen(logits, sampling, 1000))
    weights = np.exp(logits[:3] / 2)
    assert counts / 1000 == pytest.approx(weights / weights.sum(), abs=0.05)


def test_draws_follow_the_softmax_at_the_given_temperature() -> None:
    logits = np.array([0.0, 1.0, 2.0], np.float32)
    counts = np.bincount(chosen(logits, Sampling(temperature=2.0, seed=1), 20_000), minlength=3)
    expected = np.exp(logits / 2.0) / np.exp(logits / 2.0).sum()
    assert np.abs(counts / 20_000 - expected).max() < 0.015


@pytest.mark.parametrize("seed", [42, -1, -(1 << 63), (1 << 63) - 1])
def test_any_64_bit_seed_gives_draws_of_its_own(seed: int) -> None:
    logits = np.zeros(1000, np.float32)
    runs = [chosen(logits, Sampling(1.0, seed=one), 20) for one in (seed, seed, seed ^ 1)]
    assert runs[0] == runs[1] != runs[2]


@pytest.mark.parametrize("temperature", [5e-324, 1e-310, 1e-300, 1e-5, 1.0, 2.0])
@pytest.mark.parametrize("scale", [0.0, 1e-38, 1.0, 1e4, 3e38])
def test_a_token_is_drawn_at_any_temperature_from_any_logits(
    temperature: float, scale: float
) -> None:
    generator = np.random.default_rng(7)
    for top_p, top_k in itertools.product((0.0, 5e-324, 0.5, 1.0), (0, 1, 1 << 24)):
        logits = (generator.uniform(-1, 1, 50) * scale).astype(np.float32)
        logits[:5] = -np.inf
        token = choose(logits, Sampling(temperature, top_p, top_k), generator)
        assert logits[token] > -np.inf
        if temperature < 1e-50 or top_p < 0.01 or top_k == 1:
            assert logits[token] == logits.max()


@pytest.mark.parametrize("seed", seeds(range(60), quick=16))
def test_large_vocabularies_have_the_same_candidates_as_small_ones(seed: int) -> None:
    """Not all of these are sorted: some have many equals, and some are flat or steep."""
    random = np.random.default_rng(seed)
    logits = (
        random.standard_normal(random.integers(200, 3000)) * 3.0 ** random.integers(-1, 3)
    ).round(random.integers(0, 5))
    logits = logits.astype(np.float32)
    top_p, top_k = random.choice([0.3, 0.8, 0.95, 1.0]), int(random.choice([0, 0, 5, 300, 5000]))
    sampling = Sampling(random.choice([0.5, 1.0]), top_p * 0.999 + 0.0001, top_k, seed)
    allowed = candidates(logits, sampling)
    drawn = draws(logits, sampling, 400)
    assert drawn <= allowed
    if len(allowed) <= 5:
        assert len(drawn) > len(allowed) / 3


@pytest.mark.parametrize("seed", range(10))
def test_a_guess_from_the_same_logits_is_the_token_that_will_be_chosen(seed: int) -> None:
    rows = np.random.default_rng(seed).normal(size=(6, 500)).astype(np.float32)
    rows[:, 300:] = -20
    sampler = Sampler(Sampling(0.9, 0.9, 20, seed, repetition_penalty=1.2), [*range(0, 500, 9)])
    sampler.choose(rows[0])
    guess = sampler.guesser(500)
    guessed = [guess(row[:300]).token for row in rows[1:]]
    assert guessed == [sampler.choose(row) for row in rows[1:]], f"{seed=}"
