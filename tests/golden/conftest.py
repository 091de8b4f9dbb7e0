"""Tiny models of each family, which tests only read, and devices that close with their test."""

from contextlib import ExitStack, closing
from functools import cache

import pytest

from coeld.store.store import Store
from lab.engines.span_devices import A, B, C, D, Device, gathered
from lab.models.importing import import_file
from lab.models.tiny_checkpoints import write_folder
from lab.models.tiny_hybrids import HYBRIDS, write_hybrid


@pytest.fixture(scope="session")
def folders(tmp_path_factory):
    @cache
    def folder(name: str):
        write = write_hybrid if name in HYBRIDS else write_folder
        return write(tmp_path_factory.mktemp(name), name)

    return folder


@pytest.fixture(scope="session")
def stores(tmp_path_factory, folders):
    """Each holds its family as "tiny", in the default precision."""

    @cache
    def store(name: str) -> Store:
        import_file(made := Store(tmp_path_factory.mktemp("store")), folders(name), "tiny")
        return made

    return store


@pytest.fixture
def start():
    """Starts a device, by default with all lots."""

    def device(manifest, store: Store, node, lots=None, **options) -> Device:
        lots = manifest.demand().lots() if lots is None else lots
        return stack.enter_context(closing(Device(manifest, store, node, lots, **options)))

    with ExitStack() as stack:
        yield device


@pytest.fixture
def lead(start):
    """Starts a group with one device for each list of lots, and returns the first."""

    def leader(manifest, store: Store, held, works=()) -> Device:
        devices = [start(manifest, store, *each) for each in zip((A, B, C, D), held, strict=False)]
        return gathered(devices, works)[0]

    return leader
