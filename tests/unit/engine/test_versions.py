"""The engine goes from one version to the next: the old one is gone before the new one comes."""

import queue
import threading
import weakref
from collections.abc import Iterator
from typing import Any

import pytest

from coeld.agent.api.openai.request import parse
from coeld.engine import process
from coeld.engine.process import Engine as EngineHere
from coeld.engine.serving import slot
from coeld.engine.serving.open_model import OpenModel
from coeld.ids import NodeId
from coeld.sizing.lot_sets import LotForm
from coeld.store.store import Store
from coeld.wire.ipc import commands, events
from coeld.wire.ipc.node import LoadLots, LotsLoaded
from coeld.wire.ipc.options import EngineOptions
from coeld.wire.requests import TextDelta
from lab.waiting import WAIT_S
from tests.harness.engine import NODE, Engine, calibration, swarm_with_table


@pytest.fixture
def engine(two_versions):
    made = Engine(two_versions.root)
    made.hear("ready")
    yield made
    made.close()


def opens(engine: Engine, manifest) -> None:
    engine.say("open", model=manifest.name, hash=manifest.hash)
    opened = engine.hear("opened", "failed")
    assert opened.get("hash") == manifest.hash, opened
    engine.load(manifest.demand().lots())
    assert len(engine.hear("loaded", "load_failed")["lots"]) == 24


def test_each_version_answers_with_its_own_weights(engine, two_versions) -> None:
    first, second = two_versions.versions("tiny")
    opens(engine, first)
    old, _done = engine.answer("one", max_tokens=24)
    opens(engine, second)
    stats = engine.stats_when(lambda stats: stats["lots"] == 24)
    assert stats["weights_bytes"] == second.weights_bytes
    new, _done = engine.answer("two", max_tokens=24)
    assert new != old
    opens(engine, first)
    assert engine.answer("three", max_tokens=24)[0] == old


def test_opening_a_version_again_keeps_its_lots_and_another_fails_its_requests(
    engine, two_versions
) -> None:
    first, second = two_versions.versions("tiny")
    opens(engine, first)
    engine.say("open", model="tiny", hash=first.hash)
    assert engine.hear("opened")["hash"] == first.hash
    assert engine.stats()["lots"] == 24
    engine.generate("long", max_tokens=200)
    engine.hear("token")
    engine.say("open", model="tiny", hash=second.hash)
    assert engine.hear("done", "error")["type"] == "NoModel"
    assert engine.hear("opened")["hash"] == second.hash


def test_a_damaged_version_is_named_and_does_not_replace_one_that_works(
    engine, two_versions
) -> None:
    first, second = two_versions.versions("tiny")
    path = two_versions.blob_path(second.trunk[1])
    path.chmod(0o644)
    path.write_bytes(bytes(path.stat().st_size))
    with two_versions.lock():  # somebody else changes the store, so it cannot be removed
        engine.say("open", model="tiny", hash=second.hash)
        failed = engine.hear("failed", "opened")
    assert failed["failure"]["type"] == "BadChecksum"
    assert path.name in failed["failure"]["message"]
    opens(engine, first)
    engine.say("open", model="tiny", hash=second.hash)
    assert engine.hear("failed", "opened")["failure"]["type"] == "BadChecksum"
    assert engine.answer("still", max_tokens=4)[1]["ev"] == "done"


def test_peers_of_the_old_version_are_hung_up_on(two_versions) -> None:
    first, second = two_versions.versions("tiny")
    lots, far = first.demand().lots(), "b" * 16
    _table, engines = swarm_with_table(two_versions.root, first, {NODE: lots[:8], far: lots[8:]})
    near, other = engines[NODE], engines[far]
    assert near.answer("both", max_tokens=4)[1]["ev"] == "done"
    opens(other, second)
    _text, message = near.answer("alone", max_tokens=4)
    assert message["type"] == "NotCovered"
    assert other.answer("new", max_tokens=4)[1]["ev"] == "done"
    for each in (near, other):
        each.close()


class Link:
    """Records the engine's events, in place of an agent."""

    def __init__(self) -> None:
        self.kinds: list[type] = []
        self.orders = queue.Queue()
        self.changed = threading.Condition()

    def send(self, event: events.EngineEvent) -> None:
        with self.changed:
            self.kinds.append(type(getattr(event, "payload", event)))
            self.changed.notify_all()

    def commands(self) -> Iterator[commands.EngineCommand]:
        return iter(self.orders.get, None)

    def close(self) -> None:
        pass

    def wait(self, kind: type, times: int = 1) -> None:
        with self.changed:
            assert self.changed.wait_for(lambda: self.kinds.count(kind) >= times, WAIT_S), (
                self.kinds
            )


def test_the_old_model_is_out_of_memory_before_the_new_one_is_made(
    two_versions: Store, monkeypatch
) -> None:
    first, second = two_versions.versions("tiny")
    made: list[weakref.ref[OpenModel]] = []
    alive: list[int] = []

    def make(*args: Any, **options: Any) -> OpenModel:
        alive.append(sum(ref() is not None for ref in made))
        model = OpenModel(*args, **options)
        made.append(weakref.ref(model))
        return model

    monkeypatch.setattr(process, "use_threads", lambda _count: None)  # conftest.py has
    monkeypatch.setattr(slot, "OpenModel", make)
    options = EngineOptions(
        store_dir=str(two_versions.root), node=NodeId(NODE), swarm="s", host="127.0.0.1", port=0,
        threads=1, context_tokens=256, requests_max=2, call_deadline_ms=500, patience_s=0.5,
        kl_budget=0.0, calibration=str(calibration()),
    )  # fmt: skip
    link = Link()
    engine = threading.Thread(target=EngineHere(options, link).run, name="engine", daemon=True)
    engine.start()
    (ask,) = parse("text", b'{"prompt": "the", "max_tokens": 200, "temperature": 0}').asks
    for number, manifest in enumerate((first, second, first), 1):
        link.orders.put(commands.OpenSlot(0, "tiny", manifest.hash))
        link.wait(events.SlotOpened, number)
        link.orders.put(LoadLots(tuple(manifest.demand().lots()), LotForm.RESIDENT))
        link.wait(LotsLoaded, number)
        link.orders.put(commands.Generate(0, str(number), ask))
        link.wait(TextDelta, link.kinds.count(TextDelta) + 1)
    assert alive == [0, 0, 0]
    link.orders.put(commands.CancelRequest("3"))
    link.orders.put(None)
    engine.join(WAIT_S)
