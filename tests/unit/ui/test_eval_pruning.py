"""`coeld eval kl` measures what a KL budget costs."""

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from coeld.engine.serving.pruning.pruner import store_schedules, stored_schedules
from coeld.store.store import Store
from coeld.ui.cli import main
from coeld.wire.pruning import Schedule
from lab.daemons.agents import ROOT
from lab.models.importing import import_file
from lab.models.tiny_checkpoints import write_folder

SCHEDULES = Schedule(0.01, (2, 2)), Schedule(0.05, (1, 1))
Evaluate = Callable[..., str]


@pytest.fixture(scope="module")
def store(tmp_path_factory) -> Store:
    made = Store(tmp_path_factory.mktemp("store"))
    for name, family in ("m", "olmoe"), ("dense", "llama"):
        import_file(made, write_folder(tmp_path_factory.mktemp(name), family), name)
    return made


@pytest.fixture
def evaluate(store: Store, tmp_path: Path, capsys) -> Evaluate:
    def run(model: str, *options: str, configured: float = 0) -> str:
        settings = f"device.state_dir = '{tmp_path}'\nengine.kl_budget = {configured}"
        (config := tmp_path / "agent.toml").write_text(settings)
        words = ["eval", "kl", model, model, ROOT / "tests/golden/text.txt", "--threads", 1]
        words += ["--context", 200, "--chunks", 1, "--store", store.root, "--config", config]
        assert main([*map(str, words), *options]) == 0
        return capsys.readouterr().out

    return run


def test_the_loss_grows_with_the_budget_whose_default_is_the_setting(
    store: Store, evaluate: Evaluate, tmp_path: Path
) -> None:
    def kl(*options: str, configured: float = 0) -> float:
        return json.loads(evaluate("m", "--json", *options, configured=configured))["kl"]

    store_schedules(tmp_path / "pruning", store.manifest("m").hash, SCHEDULES)
    assert kl() == kl("--kl-budget", "0", configured=0.05) == 0
    assert 0 < kl("--kl-budget", "0.01") < kl("--kl-budget", "0.05") == kl(configured=0.05)
    assert "was pruned with a KL budget of 0.05" in evaluate("m", configured=0.05)


def test_it_says_why_nothing_was_pruned(evaluate: Evaluate) -> None:
    said = "Nothing was pruned with a KL budget of 0.03: the model has no routed experts"
    assert said in evaluate("dense", configured=0.03)


@pytest.mark.slow
def test_missing_schedules_are_measured_and_kept_for_the_daemon(
    store: Store, evaluate: Evaluate, tmp_path: Path
) -> None:
    found = json.loads(evaluate("m", "--json", "--kl-budget", "0.2"))
    assert (found["unpruned_reason"], found["kl"] > 0) == (None, True)
    assert stored_schedules(tmp_path / "pruning", store.manifest("m").hash)


@pytest.mark.parametrize("budget", ["-1", "2", "nan", "much"])
def test_an_impossible_budget_is_refused(budget: str, capsys) -> None:
    with pytest.raises(SystemExit):
        main(["eval", "kl", "m", "m", "text", f"--kl-budget={budget}"])
    assert "is not a number from 0 to 1" in capsys.readouterr().err
