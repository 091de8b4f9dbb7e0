"""A real device with a real model, for programs as people have them."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from coeld.store.store import Store
from lab.daemons.agents import serving
from lab.daemons.driver import free_ports
from tests.conftest import GRANITE, REAL_MODEL
from tests.fakes.agents import Device

COMMAND = (sys.executable, "-m", "coeld", "up", "--config")


def serve(folder: Path, store: Store, model: str, budget_mb: int, context: int) -> Iterator[str]:
    """Run a daemon and yield its address, http://127.0.0.1:PORT."""
    (port,) = free_ports(1)
    one = Device(
        folder / "one",
        store.root,
        api={"tcp_port": port},
        memory={"budget_mb": budget_mb},
        model={"name": model},
        engine={"context_tokens": context},
    )
    try:
        one.start(COMMAND)
        one.wait(serving, 180)
        yield f"http://127.0.0.1:{port}"
    finally:
        one.stop()


@pytest.fixture(scope="session")
def url(tmp_path_factory: pytest.TempPathFactory, real_store: Store) -> Iterator[str]:
    """SmolLM2, with a context that is quick to fill."""
    yield from serve(tmp_path_factory.mktemp("clients"), real_store, REAL_MODEL, 600, 512)


@pytest.fixture(scope="module")
def granite_url(tmp_path_factory: pytest.TempPathFactory, granite_store: Store) -> Iterator[str]:
    yield from serve(tmp_path_factory.mktemp("granite"), granite_store, GRANITE, 2500, 2048)
