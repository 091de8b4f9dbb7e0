"""Devices of `lab/engines/span_devices.py`, which end with the test."""

import threading
from collections import Counter
from collections.abc import Callable
from functools import cache

import numpy as np
import pytest

from coeld.engine.parallel.rank import Rank
from coeld.engine.serving.bench.measure import logits_of
from coeld.engine.serving.text.tokenizer import ModelText
from coeld.ids import NodeId
from coeld.store.store import Store
from lab.engines.clocks import ManualClock
from lab.engines.span_devices import CHAIN, GROUP, A, D, Device
from tests.conftest import GRANITE, REAL_MODEL
from tests.harness.chat_models import FAMILIES, derived


@pytest.fixture(scope="module")
def tiny(tiny_store):
    """Follows the `tiny_store` of a file that has its own."""
    return tiny_store.manifest("tiny")


@pytest.fixture
def device(tiny, tiny_store, cache_clock):
    made: list[Device] = []

    def make(node: NodeId, **options) -> Device:
        made.append(Device(tiny, tiny_store, node, clock=cache_clock, **options))
        return made[-1]

    make.store = tiny_store
    yield make
    for each in made:
        each.close()


@pytest.fixture
def computed(monkeypatch) -> Counter:
    """Tokens by layer, on all devices."""
    counts, run = Counter(), Rank.hidden_states

    def counting(rank, batch, *more):
        counts.update(dict.fromkeys(rank.layers, sum(len(each.keys) for each in batch.segments)))
        return run(rank, batch, *more)

    monkeypatch.setattr(Rank, "hidden_states", counting)
    return counts


@pytest.fixture(scope="module")
def expected(tiny, tiny_store) -> list[int]:
    alone = Device(tiny, tiny_store, A)
    alone.close()
    return alone.answer()


@pytest.fixture(scope="session")
def family(request, tiny_store, tmp_path_factory) -> Callable[[str], ModelText]:
    """Tokenizer and template by name: Granite's and SmolLM2's real ones, or an imitation."""
    real = {"granite": ("granite_store", GRANITE), "smollm2": ("real_store", REAL_MODEL)}

    @cache
    def load(name: str) -> ModelText:
        if name in real:
            store = request.getfixturevalue(real[name][0])
            return ModelText(store.manifest(real[name][1]), store)
        store = Store(tmp_path_factory.mktemp("family"))
        return derived(ModelText(tiny_store.manifest("tiny"), tiny_store), store, *FAMILIES[name])

    return load


@pytest.fixture
def exact(device):
    """Whether a request saw the logits of one fresh pass."""
    alone = device(D).model

    def check(request) -> bool:
        rows = range(len(request.prompt) - 1, len(request.tokens) - 1)
        return np.array_equal(request.sampler.logits, logits_of(alone, request.tokens[:-1], rows))

    return check


@pytest.fixture(params=[GROUP, CHAIN], ids=["group", "pipeline"])
def route(request):
    return request.param


@pytest.fixture
def cache_clock() -> ManualClock:
    """Times the KV caches, fetches and copies of all devices."""
    return ManualClock()


@pytest.fixture
def thaw():
    event = threading.Event()
    yield event
    event.set()
