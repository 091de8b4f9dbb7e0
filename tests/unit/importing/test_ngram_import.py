"""The n-gram table is streamed into the store without loss, or refused with its cause."""

import json

import gguf
import numpy as np
import pytest

from coeld.engine.model.ngrams.hashing import row_ids
from coeld.errors import BadModelFile
from coeld.importing import ngram_import
from coeld.importing.formats.files import Files
from coeld.importing.formats.gguf import GgufFile
from coeld.importing.formats.hf_folder import HfFolder
from coeld.importing.importer import Precision
from coeld.store.footprint import footprint
from coeld.store.manifest import parse_manifest
from coeld.store.store import Store
from coeld.ui.models import listing
from coeld.units import size_text
from lab.models.tiny_checkpoints import write_shards
from tests.harness.ngram_tables import (
    CONSTANTS,
    DIM,
    NGRAMS,
    STORED_ROWS,
    VOCAB,
    Type,
    all_values,
    gguf_table,
    import_table,
    random_rows,
    tiny_qwen4,
)

VALUES = np.random.default_rng(0).standard_normal((STORED_ROWS, DIM), np.float32)
MODULE = "model.layers.1.ple.ple_embedding"


@pytest.fixture
def store(tmp_path, monkeypatch) -> Store:
    monkeypatch.setattr(ngram_import, "STEP_PAGES", 2)
    return Store(tmp_path / "store")


def folder_table(folder, changes=None, values=VALUES) -> HfFolder:
    """Has 14 shards, whose names sort otherwise than their numbers. A change to None omits one."""
    tensors = {f"ngram_embedding.shard_{n}.weight": v for n, v in enumerate(np.split(values, 14))}
    for name, numbers in CONSTANTS.items():
        tensors[name.replace("head_", "ngram_heads_")] = np.array(numbers)
    stored = {
        f"{MODULE}.{name}": ("I64" if value.dtype == np.int64 else "F32", value)
        for name, value in (tensors | (changes or {})).items()
        if value is not None
    }
    (folder / "config.json").write_text("{}")
    write_shards(folder, stored, shards=3)
    return HfFolder(folder)


@pytest.mark.parametrize(
    "kind", ["IQ4_NL", "Q4_0", "Q4_1", "Q5_0", "Q5_1", "Q8_0", "MXFP4", "F16", "BF16", "F32"]
)
def test_the_rows_of_a_gguf_file_keep_their_values(tmp_path, store, kind: str) -> None:
    rows = random_rows(Type[kind])
    table = import_table(store, gguf_table(tmp_path / "t.gguf", Type[kind], rows))
    found = all_values(table, store)
    assert (table.type, list(table.multipliers)) == (kind, CONSTANTS["layer_multipliers"])
    assert np.array_equal(found, gguf.quants.dequantize(rows, Type[kind])[: len(found)])
    assert store.used_bytes() > table.bytes == sum(ref.bytes for ref in table.parts)


@pytest.mark.parametrize(
    ("source", "bits", "stored"),
    [("BF16", 8, "Q8_0"), ("Q8_0", 4, "Q4_0"), ("IQ4_NL", 8, "IQ4_NL")],
)
def test_a_gguf_file_is_requantized_only_to_fewer_bits(tmp_path, store, source, bits, stored):
    file = gguf_table(tmp_path / "t.gguf", Type[source], random_rows(Type[source]))
    assert import_table(store, file, bits).type == stored


@pytest.mark.parametrize(("bits", "error"), [(32, 0), (None, 0.006), (4, 0.09), (2, 0.09)])
def test_shards_are_joined_in_order_with_the_bits_of_the_experts(tmp_path, store, bits, error):
    table = import_table(store, folder_table(tmp_path), bits)
    found = all_values(table, store)
    assert list(table.multipliers) == CONSTANTS["layer_multipliers"]
    assert error / 2 <= np.std(found - VALUES[: len(found)]) <= error


class Recorded(Files):
    def __init__(self) -> None:
        self.reads: list[int] = []
        self.retained: list[int] = []

    def read_into(self, path, offset, buffer) -> int:
        self.reads.append(len(buffer))
        return super().read_into(path, offset, buffer)

    def retain(self, ranges) -> None:
        self.retained.append(sum(size for _path, _offset, size in ranges))


def test_an_import_reads_in_steps_frees_the_download_and_resumes(tmp_path, store) -> None:
    def interrupt(done: int, total: int, _what: str) -> None:
        if done > total / 2:
            raise KeyboardInterrupt

    path, rows = tmp_path / "t.gguf", random_rows(Type.IQ4_NL)
    whole = import_table(Store(tmp_path / "whole"), gguf_table(path, Type.IQ4_NL, rows))
    files = Recorded()
    with pytest.raises(KeyboardInterrupt):
        import_table(store, GgufFile(path, files), progress=interrupt)
    assert import_table(store, GgufFile(path, files)) == whole
    assert sum(files.reads) == whole.rows * whole.row_bytes
    assert max(files.reads) == 2 * whole.page_rows * whole.row_bytes
    stops = (min(whole.rows, whole.part_rows * (at + 1)) for at in range(len(whole.parts)))
    assert files.retained == [(STORED_ROWS - stop) * whole.row_bytes for stop in stops]


@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        ({"ngram_embedding.shard_5.weight": None}, "shards of its n-gram table are missing"),
        ({"ngram_embedding.shard_13.weight": None}, "has 832 rows, and its hash needs 890"),
        ({"ngram_embedding.shard_2.weight": VALUES[:64, :64].copy()}, "not rows of 128"),
        ({"ngram_embedding.shard_2.weight": VALUES[:64] * np.inf}, "infinities"),
        ({"ngram_embedding.shard_2.weight": VALUES[:64] * np.float32(1e9)}, "infinite scale"),
        ({"layer_multipliers": None}, "64-bit integers layer_multipliers"),
        ({"layer_multipliers": np.ones(3, np.float32)}, "64-bit integers layer_multipliers"),
        ({"layer_multipliers": np.array([1 << 50, 3, 5])}, "overflow"),
        ({"layer_multipliers": np.array([3, 5])}, "contradicts the model"),
        ({"ngram_heads_vocab_sizes": np.array([211, 0, 227, 229])}, "head_rows"),
        ({"ngram_heads_offsets": np.array([0, 211])}, "contradicts the model"),
    ],
)
def test_a_table_that_cannot_be_right_is_refused(tmp_path, store, changes, cause: str) -> None:
    with pytest.raises(BadModelFile, match=cause):
        import_table(store, folder_table(tmp_path, changes))


def test_a_gguf_file_with_an_infinite_scale_or_without_the_table_is_refused(tmp_path, store):
    rows = random_rows(Type.IQ4_NL)
    rows[500, 18:20] = 0x00, 0x7C
    file = gguf_table(tmp_path / "t.gguf", Type.IQ4_NL, rows)
    with pytest.raises(BadModelFile, match="infinite scale"):
        import_table(store, file)
    file.tensors.clear()
    with pytest.raises(BadModelFile, match="its n-gram table is in another file"):
        import_table(store, file)


def test_the_manifest_names_the_table_and_refuses_one_that_contradicts_it(tmp_path) -> None:
    store, manifest = tiny_qwen4(tmp_path)
    table = manifest.ngram_table
    assert store.blob_names() == {ref.sha256 for ref in manifest.blobs()}
    assert not {ref.sha256 for ref in table.parts} & {ref.sha256 for ref in manifest.trunk_blobs()}

    assert footprint(manifest)[-1].bytes == table.bytes
    assert f"an embedding table of {size_text(table.bytes)}" in listing._layers(
        store, manifest.name
    )

    def changed(**fields: object) -> str:
        value = json.loads(manifest.to_json())
        return json.dumps(
            value | {"ngram_table": value["ngram_table"] | fields if fields else None}
        )

    assert parse_manifest(changed(dim=table.dim)) == manifest
    assert parse_manifest(changed(multipliers=[3, 5, 7])).hash != manifest.hash
    for fields in (
        {},
        {"parts": []},
        {"part_pages": 4},
        {"dim": table.dim + 1},
        {"eos_token": table.eos_token + 1},
    ):
        with pytest.raises(BadModelFile, match="gram"):
            parse_manifest(changed(**fields))


def test_calibration_gets_the_same_embeddings_from_the_source_and_from_the_store(tmp_path, store):
    source, tokens = folder_table(tmp_path), [5, 9, 7, 200_000, 5, 9]
    found = ngram_import.stored_embeddings(table := import_table(store, source, 32), store, tokens)
    assert np.array_equal(found, VALUES[row_ids(table, [], tokens)].reshape(len(tokens), -1))
    unread = ngram_import.hashed_import(source, NGRAMS, VOCAB, Precision())
    assert np.array_equal(unread.embeddings(tokens), found)
