"""A real device with a real model, for programs as people have them."""

from collections.abc import Iterator

import pytest

from coeld.store.store import Store
from tests.conftest import GRANITE, REAL_MODEL
from tests.harness.served import serve


@pytest.fixture(scope="session")
def url(tmp_path_factory: pytest.TempPathFactory, real_store: Store) -> Iterator[str]:
    """SmolLM2, with a context that is quick to fill."""
    yield from serve(tmp_path_factory.mktemp("clients"), real_store, REAL_MODEL, 600, 512)


@pytest.fixture(scope="module")
def granite_url(tmp_path_factory: pytest.TempPathFactory, granite_store: Store) -> Iterator[str]:
    yield from serve(tmp_path_factory.mktemp("granite"), granite_store, GRANITE, 2500, 2048)
