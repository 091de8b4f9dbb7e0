"""An empty store, a stand-in for the hub, and checkpoints that a test may change."""

import shutil
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path

import pytest
from huggingface_hub import constants

from coeld.store.store import Store
from lab.daemons.hub_server import Hub, running_hub
from lab.models.tiny_checkpoints import write_folder


@pytest.fixture
def store(tmp_path: Path) -> Store:
    return Store(tmp_path / "store")


@pytest.fixture
def hub(tiny_gguf: Path, tmp_path: Path, monkeypatch) -> Iterator[Hub]:
    """Serves org/Tiny-GGUF. Commands ask this hub, and install in `store` by default."""
    with running_hub() as hub:
        hub.repositories["org/Tiny-GGUF"] = tiny_gguf.parent
        monkeypatch.setattr(constants, "ENDPOINT", hub.url)
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
        monkeypatch.setenv("COELD_STORE", str(tmp_path / "store"))
        yield hub


@pytest.fixture(scope="session")
def copy_family(tmp_path_factory) -> Callable[[Path, str], Path]:
    """As `write_folder`, but draws the weights of a family only once."""
    original = cache(lambda name: write_folder(tmp_path_factory.mktemp(name), name))
    return lambda folder, name: shutil.copytree(original(name), folder)
