"""Builds the previous release, runs every step on it, and writes its recording."""

import json
import tempfile
from pathlib import Path

import pytest

from lab.models.tiny_gguf import write_tiny_llama
from tests.harness.recorded.client import Outcome, from_source, outcome_of
from tests.harness.recorded.recordings import PROMISES, save
from tests.harness.recorded.scene import play, run_name, write_run_files
from tests.harness.releases import BASELINE, source_of


def run_without_daemon(folder: Path, source: Path) -> dict[str, Outcome]:
    """test_words.py runs the same commands."""
    write_run_files(folder, write_tiny_llama(folder / "written.gguf", layers=3))
    outcomes = {}
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setenv("COELD_STORE", str(folder / "store"))
        from_source(source, ["model", "add", "tiny.gguf", "--name", "tiny"], "")
        for promised in json.loads((PROMISES / "runs.json").read_text()):
            words = promised["run"].split()
            outcome = outcome_of(words, *from_source(source, words, ""))
            outcomes[run_name(promised)] = outcome
    return outcomes


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as name:
        folder, source = Path(name), source_of(BASELINE)
        outcomes = play(folder, source) | run_without_daemon(folder, source)
    save(outcomes)
    print(f"Recorded {len(outcomes)} steps of {BASELINE}.")
