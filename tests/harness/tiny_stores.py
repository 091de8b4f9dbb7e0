"""Replaces the fixture `tiny_store` in a file whose tests need other kinds of layers."""

from functools import cache
from pathlib import Path

import pytest

from coeld.store.store import Store
from lab.models.importing import import_file
from lab.models.tiny_checkpoints import write_folder
from lab.models.tiny_gguf import write_tiny_llama
from lab.models.tiny_hybrids import write_hybrid

CACHE_FAMILIES = "qwen3_5_moe", "qwen3_moe", "gpt_oss", "lfm2_moe", "qwen4_moe", "gemma4"
"""One family for each kind of KV cache."""


def store_fixture(first: str, *slow: str):
    """Return a fixture that runs each test on these models. Files share the stores."""
    names = [first, *(pytest.param(name, marks=pytest.mark.slow) for name in slow)]

    @pytest.fixture(scope="module", params=names)
    def tiny_store(request, tmp_path_factory) -> Store:
        return _store(tmp_path_factory.getbasetemp() / "tiny-stores", request.param)

    return tiny_store


@cache
def _store(folder: Path, name: str) -> Store:
    (root := folder / name).mkdir(parents=True)
    import_file(store := Store(root / "store"), _write(root, name), "tiny")
    return store


def _write(root: Path, name: str) -> Path:
    match name:
        case "wide":  # its shards take separate OS pages of 16 KB
            return write_tiny_llama(root / "m.gguf", layers=3, hidden=128, kv_heads=4, width=1024)
        case "gpt_oss":  # its window spans several pages; Gemma's is shorter than one
            return write_folder(root / "m", name, max_position_embeddings=4096, sliding_window=100)
        case "qwen3_moe":
            return write_folder(root / "m", name, max_position_embeddings=4096)
    return write_hybrid(root / "m", name)
