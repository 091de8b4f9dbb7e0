"""The parts of `coeld bench --swarm --report` that need no daemon."""

import numpy as np
import pytest

from coeld.ui.cli import main
from coeld.ui.swarm_report.measuring import kernel_version
from coeld.ui.swarm_report.prompts import fitted
from coeld.ui.swarm_report.quality import compared, divergence
from coeld.wire.bench import ALTERNATIVES


def log_softmax(logits: np.ndarray) -> np.ndarray:
    return logits - np.logaddexp.reduce(logits)


def likeliest(logprobs: np.ndarray, count: int = ALTERNATIVES) -> dict[int, float]:
    return {int(token): float(logprobs[token]) for token in np.argsort(-logprobs)[:count]}


@pytest.mark.parametrize("seed", range(10))
def test_the_kl_of_the_likeliest_tokens_is_just_below_that_of_all(seed: int) -> None:
    rng = np.random.default_rng(seed)
    logits = 4 * rng.standard_normal(5000)
    exact, other = log_softmax(logits), log_softmax(logits + 0.3 * rng.standard_normal(5000))
    whole = float(np.sum(np.exp(exact) * (exact - other)))
    assert 0.85 * whole < divergence(likeliest(exact), likeliest(other)) <= whole
    assert divergence(likeliest(exact, 5000), likeliest(other, 5000)) == pytest.approx(whole)
    assert divergence(likeliest(exact), likeliest(exact)) == 0


def test_quality_is_the_mean_over_the_positions() -> None:
    one, other = {1: np.log(0.8), 2: np.log(0.2)}, {1: np.log(0.2), 2: np.log(0.8)}
    found = compared([(one, one), (one, other)])
    assert found.kl == pytest.approx(0.6 * np.log(4) / 2, abs=1e-5)
    assert (found.top1_agreement, found.tokens_scored) == (0.5, 2)


@pytest.mark.parametrize("length", [1, 2, 7, 10, 50])
def test_a_prompt_has_its_length_and_keeps_its_question(length: int) -> None:
    prompt = fitted([1, 2, 3], [4, 5, 6, 7, 8, 9], length)
    assert (len(prompt), prompt[-1]) == (length, 9)
    assert length < 6 or prompt[:3] == [1, 2, 3]


@pytest.mark.parametrize("release", ["6.6.31+rpt-rpi-2712", "6.6.31-annas-laptop", "6.6.31.anna"])
def test_a_kernel_is_named_by_its_number_alone(release: str) -> None:
    assert kernel_version(release) == "6.6.31"


@pytest.mark.parametrize(
    ("words", "complaint"),
    [
        ("tiny --report r.md", "--report needs --swarm"),
        ("--swarm --kl-budget 0.03", "--kl-budget needs"),
        ("--swarm --report r.md --kl-budget 0", "must be above 0"),
        ("--swarm --report r.md --kl-budget nan", "must be above 0"),
        ("--swarm --report absent/r.md", "cannot write absent/r.md"),
        ("--swarm --report .", "is a folder"),
    ],
)
def test_a_mistake_is_refused_before_anything_is_measured(
    words: str, complaint: str, tmp_path, monkeypatch, capsys
) -> None:
    monkeypatch.chdir(tmp_path)
    try:
        code = main(["bench", *words.split(), "--socket", "absent.sock"])
    except SystemExit as exc:
        code = exc.code
    assert code
    assert complaint in " ".join(capsys.readouterr().err.split())
    assert not [*tmp_path.iterdir()]
