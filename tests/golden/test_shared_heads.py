"""Two ranks that hold the same KV head divide its queries by token, and no bit changes."""

import numpy as np
import pytest

from coeld.engine.serving.bench.measure import logits_of
from coeld.importing.importer import Precision
from coeld.sizing.context import cache_share
from coeld.store.store import Store
from coeld.wire.layout import shares
from lab.engines.span_devices import A, B, C, D, drain, gathered
from lab.models.importing import import_file
from lab.models.tiny_hybrids import HYBRIDS, golden_tokens, tensors_of, write_hybrid
from tests.harness.attention_pruning import scored

TOKENS = golden_tokens().tolist()
ATTENTION_LAYER = 1


@pytest.fixture(scope="module")
def store(tmp_path_factory) -> Store:
    """Models with Qwen3.6's two KV heads of 256 values, in fused and in tiled matrices."""
    config = HYBRIDS["qwen3_5_moe"]
    config = config | {"text_config": config["text_config"] | {"head_dim": 256}}
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(HYBRIDS, "qwen3_5_moe", config)
        patch.setattr("lab.models.tiny_hybrids.tensors_of", tensors_of.__wrapped__)
        folder = write_hybrid(tmp_path_factory.mktemp("wide"), "qwen3_5_moe")
    made = Store(tmp_path_factory.mktemp("store"))
    import_file(made, folder, "fused")
    import_file(made, folder, "tiled", precision=Precision(8, 6))
    return made


@pytest.fixture
def devices(store, start):
    return lambda nodes, name="fused": [start(store.manifest(name), store, n) for n in nodes]


@pytest.mark.parametrize(("name", "ranks"), [("fused", 4), ("tiled", 3)])
def test_a_group_gives_the_bits_of_one_device(devices, name, ranks) -> None:
    (alone,), (asked, *_) = devices([A], name), gathered(devices([A, B, C, D][:ranks], name))
    asked.scheduler.chunk_tokens_min = 256
    for count, rows in (71, range(71)), (299, [298]):
        assert np.array_equal(*(logits_of(d.model, TOKENS[:count], rows) for d in (asked, alone)))
    requests = [asked.submit(4, TOKENS[n : 3 * n]) for n in (2, 30, 70)]
    asked.finish()
    assert all(each.listener.tokens == alone.answer(4, each.prompt) for each in requests)
    assert len(asked.calls()) == ranks - 1


@pytest.mark.parametrize(("name", "ranks"), [("fused", 4), ("tiled", 3)])
def test_holders_of_half_a_window_skip_the_pages_of_one_device(devices, name, ranks) -> None:
    (alone,), (asked, *_) = devices([A], name), gathered(devices([A, B, C, D][:ranks], name))
    expected = *_, skipped = scored(alone)
    assert skipped > 0
    assert scored(asked) == expected


@pytest.mark.parametrize("ranks", [2, 4])
def test_each_rank_keeps_one_head_as_planned(devices, ranks) -> None:
    model = gathered(devices([A, B, C, D][:ranks]))[0].model
    demand, fmt = model.manifest.demand(), model.kv.formats[16]
    whole = cache_share(demand, demand.all_lots).per_token
    for lots in shares(model.board.table.layout.primary, demand.experts).values():
        assert fmt.as_array(fmt.carried_by(lots))[ATTENTION_LAYER].sum() == 1
        assert cache_share(demand, lots).per_token == whole // 2


@pytest.mark.parametrize("lost", [1, 2])
def test_an_answer_outlasts_either_holder_of_a_head(devices, lost) -> None:
    (alone,), group = devices([A]), gathered(devices([A, B, C, D]))
    request = group[0].until(group[0].submit(8, TOKENS[:150]), 3)
    drain(*group)
    group[lost].close()
    group[0].finish()
    assert group[lost].node in group[0].failed
    assert request.listener.tokens == alone.answer(8, TOKENS[:150])
