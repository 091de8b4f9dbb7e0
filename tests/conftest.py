"""Shared fixtures: a tiny imported model for every test, the real one where it is installed."""

import fcntl
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from coeld.engine.model.threads import pooled_options
from coeld.store.manifest import Manifest
from coeld.store.store import Store, default_store
from lab.daemons.mosquitto import Mosquitto
from lab.models.importing import import_file, linked
from lab.models.tiny_gguf import write_tiny_llama

REAL_MODEL = "smollm2-135m-instruct"
GRANITE = "granite-3.1-1b-a400m"

# A shell that starts tests in the background has them ignore it, and so all that they start.
signal.signal(signal.SIGINT, signal.default_int_handler)

NETWORKED = "tests/broker/", "tests/faults/", "tests/netlab/", "tests/installed/"
FETCH_LOCK = Path(__file__).parents[1] / ".demo" / "fetch.lock"
"""scripts/test holds this lock while it installs the models beside the first tests."""


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Gives all tests that use mDNS or fixed ports to one of two workers (--dist loadgroup)."""
    for item in items:
        group = "network" if item.nodeid.startswith(NETWORKED) else "api"
        item.add_marker(pytest.mark.xdist_group(group))


@pytest.fixture(scope="session", autouse=True)
def one_thread_pool() -> None:
    """ONNX Runtime wants to know before its first session in this process."""
    pooled_options()


@pytest.fixture(scope="session")
def tiny_gguf(tmp_path_factory) -> Path:
    return write_tiny_llama(tmp_path_factory.mktemp("tiny") / "tiny.gguf", layers=3)


@pytest.fixture(scope="session")
def tiny_store(tmp_path_factory, tiny_gguf) -> Store:
    """Returns a store with the model "tiny": 3 layers of 8 experts."""
    store = Store(tmp_path_factory.mktemp("store"))
    import_file(store, tiny_gguf, "tiny")
    return store


@pytest.fixture(scope="session")
def tiny(tiny_store) -> Manifest:
    return tiny_store.manifest("tiny")


@pytest.fixture(scope="session")
def tiny_next_gguf(tmp_path_factory) -> Path:
    """Writes the tiny model with other weights, as its next version."""
    return write_tiny_llama(tmp_path_factory.mktemp("next") / "tiny.gguf", layers=3, seed=1)


@pytest.fixture
def two_versions(tmp_path, tiny_store, tiny_next_gguf) -> Store:
    """Returns a store of its own with "tiny" in its first and in a second version."""
    store = linked(tiny_store, tmp_path / "two")
    import_file(store, tiny_next_gguf, "tiny", update=True)
    return store


def _store_with(model: str) -> Store:
    """Returns the default store once nothing writes to it; skips the test if it lacks the model."""
    if FETCH_LOCK.exists():
        with FETCH_LOCK.open() as lock:
            fcntl.flock(lock, fcntl.LOCK_SH)
    store = Store(default_store())
    if model not in store.names():
        pytest.skip(f"{model} is not in {default_store()}: coeld model add {model}")
    return store


@pytest.fixture(scope="session")
def real_store() -> Store:
    """Returns the store that holds SmolLM2, which scripts/test installs."""
    return _store_with(REAL_MODEL)


@pytest.fixture(scope="session")
def granite_store() -> Store:
    """Returns the store that holds Granite, a trained MoE model, which scripts/test installs."""
    return _store_with(GRANITE)


@pytest.fixture
def mosquitto(tmp_path: Path) -> Iterator[Mosquitto]:
    broker = Mosquitto(tmp_path)
    broker.start()
    yield broker
    broker.stop()
