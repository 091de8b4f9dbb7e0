"""A model in the types of 1 to 3 bits runs in every way that others do."""

from unittest.mock import patch

import numpy as np
import pytest

from coeld.engine.model.batch import Pruning, RowCount
from coeld.engine.model.native.sessions import CpuSession
from coeld.importing import importer
from coeld.importing.formats.gguf import GgufFile
from coeld.importing.importer import Precision
from coeld.store import slices
from coeld.store.shape import tensor_bytes
from coeld.store.store import Store
from coeld.store.tile_formats import LOW_BIT_FORMATS
from lab.engines.span_devices import A
from lab.models.importing import import_file
from lab.models.quantized import write_granite
from tests.harness.experts import summed
from tests.harness.logits import assert_like_native, distance, logits
from tests.harness.open_models import manifest_of, on_backend, opened

KINDS = [kind for kind in LOW_BIT_FORMATS if kind != "Q2_0_G128"]
"""No file has both kinds of Q2_0."""


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    return write_granite(tmp_path_factory.mktemp("low") / "m.gguf", KINDS, width=768)


@pytest.fixture(scope="module")
def striped(source) -> Store:
    """Holds experts of 768 neurons in three stripes, as Qwen3-30B-A3B's are stored."""
    with patch.object(slices, "LOTS_MAX", 1):
        import_file(store := Store(source.with_name("striped")), source, "m")
    assert manifest_of(store).shape.stripes == 3
    return store


@pytest.fixture(scope="module")
def alone(striped):
    return opened(striped)


def test_experts_keep_their_size(source, striped) -> None:
    size = sum(each.bytes for name, each in GgufFile(source).tensors.items() if "_exps" in name)
    assert size <= sum(map(tensor_bytes, manifest_of(striped).expert_blobs())) <= 1.05 * size


def test_an_import_reuses_no_part_that_an_earlier_release_widened(source, tmp_path) -> None:
    def stop(done: int, total: int, what: str) -> None:
        if what == "layer 1":
            raise KeyboardInterrupt

    store = Store(tmp_path / "resumed")
    with patch.object(importer, "LOW_BIT_FORMATS", ()), pytest.raises(KeyboardInterrupt):
        import_file(store, source, "m", stop)
    (journal,) = store.partial.glob("*.journal")
    journal.write_text(journal.read_text() + '["layer 0", []]\n')  # unusable, if it were read
    fresh = import_file(Store(tmp_path / "fresh"), source, "m")
    assert import_file(store, source, "m").hash == fresh.hash


def test_slices_and_stripes_give_the_logits_of_the_values_in_float32(source, alone, tmp_path):
    sliced, exact = Store(tmp_path / "sliced"), Store(tmp_path / "exact")
    import_file(sliced, source, "m", precision=Precision(slices=3))
    import_file(exact, source, "m", precision=Precision(32, 32))
    assert np.array_equal(logits(opened(sliced)), logits(alone))
    assert distance(alone, opened(exact)) < 0.03


def test_offloaded_experts_give_the_same_bits(striped, alone) -> None:
    model = opened(striped, 0.4)
    assert all(np.array_equal(logits(model), logits(alone)) for _pass in range(2))
    assert model.offloader.meter.total.misses > 0


def test_onnx_runtime_runs_a_stored_expert_and_the_whole_model(striped, alone) -> None:
    manifest = alone.manifest
    x = np.random.default_rng(0).standard_normal((3, manifest.shape.hidden), np.float32)
    session = CpuSession(striped.blob_path(manifest.experts[1][2]).read_bytes(), gated=True)
    expected = session.run(x, x.shape[1])
    assert np.std(summed(alone.experts, 1, [2], x) - expected) < 0.03 * np.std(expected)
    assert_like_native(on_backend(manifest, striped), striped)


def test_a_pruned_prompt_gives_the_same_tokens_alone_and_in_a_group(striped, start, lead) -> None:
    manifest, answers = manifest_of(striped), []
    for asked in (
        start(manifest, striped, A),
        lead(manifest, striped, [manifest.demand().lots()] * 3),
    ):
        request = asked.ask(4, [20, 21] * 20, pruning=Pruning(2, 36, bytes([1])))
        assert request.stats.rows[RowCount.FUSED] > 0
        answers.append(request.listener.tokens)
    assert answers[0] == answers[1]
