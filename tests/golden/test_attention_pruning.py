"""Pruned attention in whole models: in every layout, through a failure, and in the prefix cache."""

import pytest

from coeld.engine.model.batch import Pruning, RowCount
from coeld.store.store import Store
from lab.engines.span_devices import CHAIN, A, B, C, D, drain, gathered, routed
from lab.models.importing import import_file
from lab.models.tiny_checkpoints import write_folder
from tests.harness.attention_pruning import PROMPT, PRUNING, scored

LAYOUTS = {"group": gathered, "pipeline": lambda devices: routed(devices, CHAIN)}


@pytest.fixture(scope="module")
def store(tmp_path_factory) -> Store:
    made = Store(tmp_path_factory.mktemp("store"))
    for name in "llama", "qwen3_moe":
        folder = write_folder(tmp_path_factory.mktemp(name), name, max_position_embeddings=2048)
        import_file(made, folder, name)
    return made


@pytest.fixture(params=["llama", "qwen3_moe"])
def devices(store, start, request):
    return [start(store.manifest(request.param), store, node) for node in (D, A, B, C)]


@pytest.mark.parametrize("layout", LAYOUTS)
def test_logits_and_counts_are_those_of_one_device(devices, layout) -> None:
    alone, asked = devices[0], LAYOUTS[layout](devices[1:])[0]
    logits, pages, skipped = expected = scored(alone)
    shape = alone.model.manifest.shape
    assert 0 < skipped < pages == (18 + 20 + 22) * shape.heads * (shape.layers - 1)
    assert logits != scored(alone, None)[0]
    assert scored(asked) == expected
    assert asked.calls()


@pytest.mark.parametrize("layout", LAYOUTS)
def test_an_answer_outlasts_a_device(devices, layout) -> None:
    alone, (asked, lost, _) = devices[0], LAYOUTS[layout](devices[1:])
    request = asked.until(asked.submit(8, PROMPT, pruning=PRUNING), 3)
    drain(*devices[1:])
    lost.close()
    asked.finish()
    assert lost.node in asked.failed
    assert request.tokens == alone.ask(8, PROMPT, pruning=PRUNING).tokens


def test_the_next_turn_is_cached_and_an_exact_request_is_not(devices) -> None:
    def ask(prompt: list[int], pruning: Pruning | None):
        return devices[0].ask(4, prompt, pruning=pruning, cache_prompt=True)

    first = ask(PROMPT, PRUNING)
    turn = first.tokens + PROMPT[:300]
    second = ask(turn, PRUNING._replace(stop=len(turn) - 32))
    assert second.stats.reused == len(first.tokens) - 1
    assert second.stats.rows[RowCount.SKIPPED_PAGES] > 0
    assert ask(turn, None).stats.reused == 0
