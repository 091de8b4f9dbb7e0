"""A pipeline prefills a short prompt in the chunks of the route table."""

from dataclasses import replace
from random import Random

import pytest
from msgspec import structs

from coeld.engine.parallel.pipeline import Pipeline
from coeld.importing.sources.catalogue import lookup
from coeld.planning.fit import catalogue_demand
from coeld.planning.fleet import read_fleet
from coeld.planning.forecast import Workload, planned_fleet
from coeld.sizing.facts import CHUNK_TOKENS
from coeld.swarm.delivered import SAMPLES_MIN
from coeld.swarm.deployment.chunks import chunk_sizes
from coeld.wire.ipc.node import PassesTimed
from coeld.wire.layout import Block
from coeld.wire.routes import chunk_for
from lab.engines.span_devices import CHAIN, A, B, C, Device, following, random_tokens, table
from lab.simulation.crowds import ProfiledSpec
from lab.simulation.fleets import WIFI, granite, spec, started

PROMPT = random_tokens(Random(0), 100)


@pytest.fixture
def chunks(monkeypatch) -> list[int]:
    """Collect the tokens of all batches."""
    seen, submit = [], Pipeline.submit

    def counted(pipeline, batch, *more):
        seen.append(sum(len(segment.keys) for segment in batch.segments))
        return submit(pipeline, batch, *more)

    monkeypatch.setattr(Pipeline, "submit", counted)
    return seen


@pytest.fixture
def asked(device) -> Device:
    devices = [device(node) for node in (A, B, C)]
    sizes = (32, CHUNK_TOKENS), (128, 16), (256, 64)
    return following(devices, structs.replace(table(devices, CHAIN), chunk_sizes=sizes))[0]


def test_small_chunks_give_the_same_text(asked, device, chunks) -> None:
    tokens = asked.answer(8, PROMPT)
    assert chunks[:7] == [16] * 6 + [4]
    assert asked.scheduler.times.prefill_token_s > 0
    assert tokens == device(A).answer(8, PROMPT)


def test_the_uncached_tokens_of_all_prompts_decide(asked, chunks) -> None:
    long = random_tokens(Random(1), 320)
    asked.ask(1, long, cache_prompt=True)
    asked.ask(1, long + PROMPT[:48], cache_prompt=True)
    assert chunks == [128, 128, 64, 16, 16, 16]
    chunks.clear()
    for seed in 2, 3:
        asked.submit(1, random_tokens(Random(seed), 96))
    asked.finish()
    assert chunks[:2] == [64, 64]


def test_a_kl_budget_or_a_running_answer_keeps_the_usual_chunk(asked, chunks) -> None:
    asked.ask(1, PROMPT, kl_budget=0.05, cache_prompt=False)
    assert chunks == [100]
    asked.until(asked.submit(), 2)
    chunks.clear()
    asked.ask(1, PROMPT)
    assert max(chunks) >= 100


@pytest.mark.parametrize(
    ("model", "tokens", "chunk"),
    [
        ("granite-3.1-1b-a400m", 128, 32),
        ("granite-3.1-1b-a400m", 1024, CHUNK_TOKENS),
        ("granite-3.1-1b-a400m", 4000, CHUNK_TOKENS),
        ("qwen3-30b-a3b", 128, CHUNK_TOKENS),
        ("qwen3-30b-a3b", 400, CHUNK_TOKENS),
    ],
)
def test_the_cost_model_keeps_large_chunks_for_many_experts(model, tokens, chunk) -> None:
    demand = catalogue_demand(lookup(model))
    pis = [replace(each, link="wifi") for each in read_fleet("4xraspberry-pi-5")]
    fleet, size = planned_fleet(demand, pis, Workload()), demand.layers // 4
    route = [
        (Block(node, at * size, (at + 1) * size, 0, size * demand.experts),)
        for at, node in enumerate(fleet.devices)
    ]
    assert chunk_for(chunk_sizes(fleet, route, route[0][0].device), tokens) == chunk


def test_every_agent_of_a_pipeline_tells_its_engine() -> None:
    world = started(0, granite(), [spec(granite(), 0.4)] * 4, WIFI)
    assert all(chunk_for(each.table.chunk_sizes, 128) < CHUNK_TOKENS for each in world.up())


def test_the_chunks_follow_corrected_speeds() -> None:
    pi = ProfiledSpec(spec(granite(), 0.4).budget_bytes, 11_400, 800, row_mb_per_s=90_000)
    world = started(0, granite(), [pi] * 4, WIFI)
    first = world.up()[0]
    layout, before = first.table.layout, chunk_for(first.table.chunk_sizes, 128)
    for _ in range(SAMPLES_MIN):
        world.feed(first, PassesTimed(decode_mb_per_s=1000))
    world.run(5)
    assert first.table.layout == layout
    assert chunk_for(first.table.chunk_sizes, 128) > before
