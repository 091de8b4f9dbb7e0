"""Optional work yields to any request on any device that computes it."""

from contextlib import closing

import pytest

from coeld.store.store import Store
from coeld.ui.cli import main
from coeld.wire.routes import RouteTable
from lab.engines.layouts import Span, layout_of
from lab.engines.span_devices import CHAIN, LOTS, A, B, C, D, gathered, routed
from lab.models.importing import import_file, linked
from lab.models.tiny_encoders import write_encoder
from lab.models.tiny_hybrids import write_hybrid
from lab.waiting import until
from tests.harness.chat_models import REWRITING, passage
from tests.harness.engine import NODE, Engine

LONG = [7] * 900
LAYOUTS = {"pipeline": CHAIN, "group": (), "remote group": (Span(A, 0, 1), Span((B, C), 1, 3))}


@pytest.fixture(params=LAYOUTS)
def swarm(request, device):
    devices, route = [device(node) for node in (A, B, C)], LAYOUTS[request.param]
    return routed(devices, route) if route else gathered(devices)


def test_a_busy_member_stops_optional_work_and_is_not_blamed(swarm) -> None:
    asked, _, busy = swarm
    prefetch = asked.submit(1, LONG, optional=True, cache_prompt=True)
    while not prefetch.reached:
        asked.scheduler.turn()
    assert not any(each.model.local.activity.wait_s for each in swarm), "it holds up no other"
    busy.model.local.activity.mark("another model's request", True)
    asked.finish()
    assert (prefetch.cancelled.is_set(), prefetch.generated) == (True, 0)
    assert asked.model.local.activity.wait_s, "it is not tried again at once"
    assert not any(each.failed or each.scheduler.router.avoided for each in swarm)
    assert asked.ask(1, LONG, cache_prompt=True).stats.reused >= prefetch.reached > 0


def test_a_member_is_busy_for_as_long_as_it_has_a_part_in_a_request(swarm) -> None:
    asked, *others = swarm
    asked.until(asked.submit(3), 1)
    assert all(each.model.local.activity.busy for each in others)
    refused = others[0].ask(1, optional=True)
    assert (refused.cancelled.is_set(), refused.reached) == (True, 0)
    asked.finish()
    until(lambda: not any(each.model.local.activity.busy for each in others))


@pytest.fixture
def store(tiny_store, tmp_path) -> Store:
    """Adds an embedding model, and one whose template rewrites finished turns."""
    made, source = linked(tiny_store, tmp_path / "store"), write_hybrid(tmp_path / "m", "lfm2_moe")
    (source / "chat_template.jinja").write_text(REWRITING.replace("SWITCH", "false"))
    import_file(made, source, "rewriting")
    encoder = write_encoder(tmp_path / "encoder")
    assert main(["model", "add", str(encoder), "--store", str(made.root)]) == 0
    return made


def stall_prefetch(engine: Engine, store: Store) -> None:
    """Leave slot 0 with a prefetch that waits for its experts, so that it never ends by itself."""
    for slot, name in enumerate(("rewriting", "tiny")):
        engine.say("open", model=name, hash="", slot=slot)
        engine.hear("opened")
    engine.say("generate", id="waiting", slot=1, ask={"prompt": "the", "max_tokens": 1})
    engine.load(lots := store.manifest("rewriting").demand().lots())
    engine.hear("loaded")
    history = [
        {"role": "user", "content": "Read my note."},
        {"role": "assistant", "content": "", "calls": [{"id": "1", "name": "read"}]},
        {"role": "tool", "content": passage("r"), "call_id": "1"},
    ]
    engine.answer("r", prompt=None, messages=history, effort="none", cache_prompt=True)
    engine.say("drop", lots=lots)
    until(lambda: not engine.stats()["lots"])
    engine.say("load", lots=LOTS, form=2, slot=1)
    assert engine.hear("done", "error")["ev"] == "done"


def test_a_prefetch_yields_to_other_models_and_members_and_returns(store, tiny, device) -> None:
    with closing(Engine(store.root, context=1024, patience_s=600)) as engine:
        address = "127.0.0.1", engine.hear("ready")["data_port"]
        layout = layout_of(tiny.shape, {NODE: LOTS}, [Span(NODE, 0, 3)])
        (member := device(D, lots=())).follow(RouteTable(tiny.hash, layout, {NODE: address}))
        stall_prefetch(engine, store)

        def other_model() -> None:
            engine.say("generate", id="g", slot=1, ask={"prompt": "the", "max_tokens": 1})
            engine.hear("done")

        def embedding() -> None:
            engine.say("encode", id="e", model="encoder", texts=["the"], truncate=True, query="")
            engine.hear("vectors_done")

        def prefetches() -> int:
            return engine.stats()["requests"]

        for request in other_model, embedding, member.ask:
            until(prefetches, f"it has not begun before {request.__name__}")
            until(lambda ask=request: (ask(), not prefetches())[1], request.__name__)
