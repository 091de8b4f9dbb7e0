"""Imports of Gemma 4 E2B and E4B."""

import json

import numpy as np
import pytest

from coeld.errors import BadModelFile, UnsupportedModel
from coeld.importing.families import blueprint
from coeld.importing.formats.files import Files
from coeld.importing.formats.hf_folder import HfFolder
from coeld.importing.importer import import_checkpoint
from coeld.store import ngram_table
from coeld.store.manifest import parse_manifest
from coeld.store.store import Store
from lab.models.hybrid_gguf import converted
from lab.models.importing import quiet
from lab.models.tiny_hybrids import write_hybrid
from tests.harness.tiny_stores import store_fixture

NAME = "gemma4_edge"
tiny_store = store_fixture(NAME)


class Shrinking(Files):
    """Loses what is not retained, as a download does."""

    retained = None

    def retain(self, ranges) -> None:
        self.retained = ranges

    def read_into(self, path, offset, buffer) -> int:
        assert self.retained is None or any(a <= offset < a + n for _path, a, n in self.retained)
        return super().read_into(path, offset, buffer)


def test_an_import_resumes_in_the_tail_without_the_freed_tensors(tmp_path, monkeypatch, tiny_store):
    def interrupt(_done: int, _total: int, what: str) -> None:
        if what == "layer 5":
            raise KeyboardInterrupt

    monkeypatch.setattr(ngram_table, "PART_PAGES", 8)
    source, store = HfFolder(write_hybrid(tmp_path / "m", NAME)), Store(tmp_path / "store")
    source._access = Shrinking()
    with pytest.raises(KeyboardInterrupt):
        import_checkpoint(store, source, "tiny", interrupt)
    resumed, whole = import_checkpoint(store, source, "tiny", quiet), tiny_store.manifest("tiny")
    assert len(resumed.ngram_table.parts) > 1
    assert (resumed.trunk, resumed.experts) == (whole.trunk, whole.experts)


def test_the_table_and_the_layers_advance_one_progress_bar(tmp_path) -> None:
    source, reports = HfFolder(write_hybrid(tmp_path / "m", NAME)), []
    import_checkpoint(Store(tmp_path / "store"), source, "tiny", lambda *told: reports.append(told))
    done, totals, parts = zip(*reports, strict=True)
    assert ([*done], {*totals}) == (sorted(done), {source.bytes})
    assert done[parts.index("head")] > 0


def test_a_file_may_keep_the_unused_keys_and_values_of_the_tail() -> None:
    file = converted(NAME)
    shape = blueprint(file).shape
    for name in "attn_k", "attn_v", "attn_k_norm":
        file.tensors[f"blk.6.{name}.weight"] = file.tensors[f"blk.3.{name}.weight"]
    assert blueprint(file).shape == shape


def test_other_widths_and_a_short_table_are_refused() -> None:
    uneven, short = converted(NAME), converted(NAME)
    uneven.config["gemma4.feed_forward_length"][1] *= 2
    with pytest.raises(UnsupportedModel, match="feed_forward_length"):
        blueprint(uneven)
    short.tensors["per_layer_token_embd.weight"] = np.zeros((9, 224), np.float32)
    with pytest.raises(BadModelFile, match="per_layer_token_embd"):
        blueprint(short)


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (lambda m: m["shape"]["mixers"][0].update(shares_kv=True), "shares_kv"),
        (lambda m: m["shape"]["mixers"][5].update(window=9), "shares_kv"),
        (lambda m: m["shape"].update(tail_widening=3), "weight fc1"),
        (lambda m: m["experts"][0].__setitem__(0, m["experts"][6][0]), "weight fc1"),
        (lambda m: m["ngram_table"].update(dim=64), "per-layer embeddings"),
        (lambda m: m.pop("ngram_table"), "ngram_table"),
        (lambda m: m.update(format=8), "format"),
    ],
)
def test_a_manifest_that_contradicts_itself_is_refused(tiny_store, damage, message) -> None:
    damage(value := json.loads(tiny_store.manifest("tiny").to_json()))
    with pytest.raises(BadModelFile, match=message):
        parse_manifest(json.dumps(value))
