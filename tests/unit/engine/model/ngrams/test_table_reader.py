"""Rows are read from the parts that are here, and never from a damaged page."""

import numpy as np
import pytest

from coeld.engine.model.ngrams.reader import TableReader
from coeld.store.ngram_table import PAGE_BYTES
from coeld.store.store import Store
from tests.harness.ngram_tables import ROWS, Type, gguf_table, import_table, random_rows

ENCODED = random_rows(Type.IQ4_NL)
IDS = np.random.default_rng(1).integers(0, ROWS, 700)


@pytest.fixture
def stored(tmp_path):
    store = Store(tmp_path / "store")
    return store, import_table(store, gguf_table(tmp_path / "t.gguf", Type.IQ4_NL, ENCODED))


def test_rows_come_in_the_order_asked_for_and_parts_may_come_and_go(stored) -> None:
    store, table = stored
    reader, content = TableReader(table, store), store.blob_path(table.parts[2]).read_bytes()
    store.delete([table.parts[2].sha256])
    rows, found = reader.read(IDS)
    assert np.array_equal(found, IDS // table.part_rows != 2)
    assert np.array_equal(rows[found], ENCODED[IDS[found]])
    store.put(content)
    rows, found = reader.read(IDS)
    assert found.all()
    assert np.array_equal(rows, ENCODED[IDS])


def test_rows_are_read_where_the_kernel_has_no_aio(stored) -> None:
    reader = TableReader(stored[1], stored[0])
    reader._queue._context = 0
    rows, found = reader.read(IDS)
    assert found.all()
    assert np.array_equal(rows, ENCODED[IDS])


DAMAGES = {
    "a flipped bit": lambda data: data[:5000] + bytes([data[5000] ^ 1]) + data[5001:],
    "zeros": lambda data: bytes(len(data)),
    "cut short": lambda data: data[: PAGE_BYTES + 100],
    "pages in another order": lambda data: data[PAGE_BYTES:] + data[:PAGE_BYTES],
}


@pytest.mark.parametrize("damage", DAMAGES)
def test_a_damaged_part_gives_no_wrong_row_and_is_deleted(stored, damage: str) -> None:
    store, table = stored
    path = store.blob_path(table.parts[0])
    path.chmod(0o644)
    path.write_bytes(DAMAGES[damage](path.read_bytes()))
    rows, found = TableReader(table, store).read(IDS)
    assert np.array_equal(rows[found], ENCODED[IDS[found]])
    assert found[table.part_rows <= IDS].all()
    assert not found.all()
    assert [store.has(ref) for ref in table.parts[:2]] == [False, True]
    assert not path.exists()


def test_a_disk_that_fails_gives_no_rows_until_it_works_again(stored) -> None:
    store, table = stored
    reader, blobs = TableReader(table, store), store.root / "blobs"
    away = blobs.rename(store.root / "away")
    blobs.touch()
    assert not reader.read(IDS)[1].any()
    blobs.unlink()
    away.rename(blobs)
    assert np.array_equal(reader.read(IDS)[0], ENCODED[IDS])
