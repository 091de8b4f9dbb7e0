"""What `coeld bench` gives a model whose experts are on disk."""

import json
import subprocess
import sys

import pytest

from coeld.engine.serving.bench.prompts import OPENINGS, real_prompts
from coeld.engine.serving.text.tokenizer import ModelText
from tests.conftest import GRANITE


@pytest.mark.parametrize("length", [30, 2000])
def test_each_run_and_stream_ends_in_another_text(tiny, tiny_store, length) -> None:
    text = ModelText(tiny, tiny_store)
    prompts = [prompt for run in range(3) for prompt in real_prompts(text, run, 2, length)]
    assert {*map(len, prompts)} == {length}
    assert [text.decode(prompt)[-20:] for prompt in prompts] == [o[-20:] for o in OPENINGS[:6]]


@pytest.mark.slow
@pytest.mark.model
def test_the_hit_rate_of_granite_is_that_of_answers(granite_store) -> None:
    program = (
        "import functools; from coeld.engine.serving.bench import measure;"
        "from coeld.ui.cli import main;"
        "measure._open = functools.partial(measure._open, budget_bytes=420_000_000); main()"
    )
    words = f"bench {GRANITE} --prompt-tokens 32 --gen-tokens 32 --repeats 1 --threads 1 --json"
    command = [sys.executable, "-c", program, *words.split(), "--store", granite_store.root]
    assert 0.25 < json.loads(subprocess.check_output(command))["offload"]["hit_rate"] < 0.6
