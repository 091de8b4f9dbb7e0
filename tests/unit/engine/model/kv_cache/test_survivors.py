"""A device whose memory holds its half of a conversation beside the experts, but not all of it."""

from random import Random

import pytest
from msgspec.structs import replace

from coeld.engine.model.kv_cache.kv_cache import PAGE_TOKENS
from coeld.engine.model.limits import EngineLimits
from coeld.engine.serving import budget
from coeld.host.memory import MemoryReading
from coeld.sizing.facts import buffer_bytes
from coeld.wire.ipc.kernels import Kernels
from coeld.wire.ipc.options import EngineOptions
from lab.engines.span_devices import A, B, D, drain, gathered, random_tokens
from lab.waiting import until
from tests.harness.tiny_stores import store_fixture

PAGES = 7
PROMPT = random_tokens(Random(0), PAGES * PAGE_TOKENS - 40)
FULL = (PAGES - 1) * PAGE_TOKENS
LIMITS = EngineLimits(fetch_pages_min=1)
"""By default, the last three pages that the copier has not yet sent would be computed instead."""
tiny_store = store_fixture("wide")


@pytest.fixture
def two(device, tiny, tmp_path, monkeypatch):
    """Only the first is configured as in a daemon, and measures its memory."""
    monkeypatch.setattr("coeld.engine.model.offload.offloader.MARGIN_BYTES", 0)
    monkeypatch.setattr(budget, "GROWTH_PAGES", 0)
    monkeypatch.setattr(budget, "PAGES_MIN", 1)
    devices = gathered([device(A, limits=LIMITS), device(B)])
    model = devices[0].model
    fmt = model.kv.formats[model.scheduler.kv_bits]
    capacity = model.offloader.bytes + PAGES * fmt.saved * 3 // 4

    def read_memory() -> MemoryReading:
        free = capacity - model.kv.bytes - model.offloader.bytes
        return MemoryReading(1 << 40, free + model.mapped_bytes + buffer_bytes(tiny.shape), 0, True)

    monkeypatch.setattr(budget, "read_memory", read_memory)
    model.offloader.budget_bytes = 1 << 40
    folder = str(tmp_path / "calibration.json")
    options = EngineOptions(store_dir="", node=A, swarm="", host="", port=0, calibration=folder)
    model.configure(replace(options, speculation="off"), lambda: Kernels({}))
    yield devices
    model.kv.copies.spill.close()


def has_all_experts(model) -> bool:
    model.measure_memory()
    model.offloader.settle()
    return not model.experts.held.offloaded


def test_it_offloads_experts_for_the_conversation_until_the_other_is_back(two, device) -> None:
    asked, lost = two
    model, whole = asked.model, asked.model.board.table
    request = asked.until(asked.submit(10, PROMPT, cache_prompt=True), 3)
    drain(lost)
    until(lambda: model.kv.copies.spilled_bytes)
    assert has_all_experts(model), "copies displace none"

    before = request.stats.computed_tokens
    lost.close()
    asked.finish()
    assert request.listener.tokens == device(D).answer(10, PROMPT)
    assert request.stats.computed_tokens - before < PAGE_TOKENS

    asked.follow(replace(whole, absent=frozenset({B}), addresses={A: whole.addresses[A]}))
    assert not has_all_experts(model)
    assert model.offloader.offloading
    second = asked.ask(5, [*request.tokens, 5], cache_prompt=True)
    assert second.stats.reused == len(request.tokens) - 1

    drain(asked)
    gathered([asked, device(B)])
    until(lambda: has_all_experts(model) and not model.kv.kept_bytes)
    third = asked.ask(5, [*second.tokens, 5], cache_prompt=True)
    assert third.stats.reused >= FULL
    assert third.listener.tokens == device(D).answer(5, third.prompt)


def test_a_short_conversation_costs_a_survivor_no_experts_and_no_writes(two) -> None:
    asked, lost = two
    whole = asked.model.board.table
    lost.close()
    asked.follow(replace(whole, absent=frozenset({B})))
    asked.ask(5, PROMPT[:150], cache_prompt=True)
    assert has_all_experts(asked.model)
    assert not asked.model.kv.copies.spilled_bytes
