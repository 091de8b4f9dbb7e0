"""What a layer of sparse attention keeps, reads and computes."""

from msgspec.structs import replace

from coeld.engine.model.kv_cache.page_format import kv_bytes
from coeld.sizing.context import PAGE_TOKENS
from coeld.store.caches import layer_cache
from coeld.store.qwen4 import Indexer
from coeld.store.shape import Attention

MIXER = Attention(16, 2, 256, 0, gated=True, indexer=Indexer(4, 128, 2048))
SPARSE, DENSE = (layer_cache(each, 2, 2) for each in (MIXER, replace(MIXER, indexer=None)))


def test_each_shard_keeps_an_index_key_for_each_token() -> None:
    assert SPARSE.token_bytes == DENSE.token_bytes + 2 * 128 * 2
    assert kv_bytes(MIXER, 16, 2) == PAGE_TOKENS * SPARSE.token_bytes


def test_a_token_reads_its_budget_and_beyond_that_one_index_key_for_each_block() -> None:
    assert SPARSE.attended(2048) == DENSE.attended(2048)
    size, multiply_adds = DENSE.attended(2048)
    keys = 2 * 16_384 // 4
    assert SPARSE.attended(16_384) == (size + keys * 128 * 2, multiply_adds + keys * 4 * 128)
