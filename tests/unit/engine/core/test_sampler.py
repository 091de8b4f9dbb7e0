"""What a sampler knows of its answer: penalties against slow definitions, and repetitions."""

import math
from random import Random

import numpy as np
import pytest

from coeld.engine.core.sampler import (
    Sampler,
    Sampling,
    likeliest,
)


def slowly(logits: list[float], sampling: Sampling, prompt: list[int], said: list[int]) -> int:
    """The likeliest token after all penalties, as in vLLM or, with a window, llama.cpp."""
    found = list(logits)
    if sampling.penalty_window is not None:
        prompt, said = [], [*prompt, *said][::-1][: sampling.penalty_window]
    for token in range(len(found)):
        if token in prompt or token in said:
            factor = sampling.repetition_penalty
            found[token] = found[token] / factor if found[token] > 0 else found[token] * factor
        if token in said:
            found[token] -= said.count(token) * sampling.frequency_penalty
            found[token] -= sampling.presence_penalty
        found[token] += sampling.logit_bias.get(token, 0)
    return max(range(len(found)), key=lambda token: (found[token], -token))


@pytest.mark.parametrize("seed", range(30))
def test_penalties_and_biases_change_what_is_likeliest(seed: int) -> None:
    random = Random(seed)
    sampling = Sampling(
        repetition_penalty=random.choice([1, 1.3, 0.8]),
        frequency_penalty=random.choice([0, 0.5, -0.5]),
        presence_penalty=random.choice([0, 1.5]),
        logit_bias=random.choice([{}, {3: 2.0, 5: -100.0}]),
        penalty_window=[None, 0, 3, None, 8, 64][seed % 6],
    )
    prompt = random.choices(range(12), k=4)
    sampler, said = Sampler(sampling, prompt), []
    for _ in range(20):
        logits = [random.uniform(-2, 2) for _ in range(12)]
        before = np.array(logits, np.float32)
        expected = slowly(logits, sampling, prompt, said)
        said.append(sampler.choose(before))
        assert said[-1] == expected, f"seed={seed}"
        assert before.tolist() == np.array(logits, np.float32).tolist(), "they are the engine's"


def test_logprobs_are_those_of_the_model_whatever_is_penalised() -> None:
    logits = np.array([0.0, 1.0, 2.0, 2.0], np.float32)
    sampler = Sampler(Sampling(logit_bias={0: 100.0}), top_logprobs=2)
    assert sampler.choose(logits) == 0
    total = math.log(sum(math.exp(one) for one in logits.tolist()))
    assert [one.token for one in sampler.likely] == [0, 2, 3]
    assert [one.logprob for one in sampler.likely] == pytest.approx([-total, 2 - total, 2 - total])
    assert len(likeliest(logits, 1, 0)) == 1


@pytest.mark.parametrize("seed", range(40))
def test_the_largest_logits_that_a_sampler_asks_for_give_the_same_tokens_as_all(seed) -> None:
    rng, noise = Random(seed), np.random.default_rng(seed)
    sampling = Sampling(
        temperature=rng.choice((0, 0.8)),
        top_k=rng.choice((1, 5)),
        seed=seed,
        repetition_penalty=rng.choice((1, 1.5, 3, 0.8)),
        frequency_penalty=rng.choice((0, 0, 1, -1)),
        presence_penalty=rng.choice((0, 2)),
        logit_bias=rng.choice(({}, {199: -100, 198: -5}, {3: 9})),
    )
    few, every = (Sampler(sampling, prompt=range(190, 200)) for _ in range(2))
    for _ in range(20):
        logits = (np.linspace(-4, 4, 200) + noise.normal(0, 0.1, 200)).astype(np.float32)
        sent = np.where(logits >= np.sort(logits)[-few.top], logits, -np.inf)
        assert few.choose(sent) == every.choose(logits), f"{seed=}"
    lowers = sampling.repetition_penalty >= 1 and sampling.frequency_penalty >= 0
    assert bool(few.top) == (lowers and 3 not in sampling.logit_bias)


@pytest.mark.parametrize("temperature", [0, 0.9])
def test_a_sampler_that_replays_an_answer_continues_it_as_its_author_would(temperature) -> None:
    sampling = Sampling(temperature, seed=1, frequency_penalty=0.5)
    rows = np.random.default_rng(0).normal(size=(40, 12)).astype(np.float32)
    author, successor = Sampler(sampling), Sampler(sampling)
    answer = [*map(author.choose, rows)]
    for token in answer[:20]:
        successor.replay(token, 12)
    assert [*map(successor.choose, rows[20:])] == answer[20:]
