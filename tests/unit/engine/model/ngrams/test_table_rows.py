"""Every pass gets the right rows, wherever the parts of the table are and whoever fails."""

import json
import threading
from contextlib import ExitStack, closing
from random import Random

import numpy as np
import pytest
from msgspec.structs import replace

from coeld.agent.engine_link.engine_client import encode_command
from coeld.engine.core import ngram_prefetch as prefetch
from coeld.engine.model.batch import TOKEN_MASK, Batch, Opening, Segment, Usage
from coeld.engine.model.ngrams.hashing import row_ids
from coeld.engine.parallel.ngram_lookup import RowLookup
from coeld.engine.parallel.remote import RemoteStage
from coeld.engine.parallel.transport import frames
from coeld.errors import NotCovered, PeerError
from coeld.wire.ipc.link import parse_command
from coeld.wire.ipc.node import SetRoutes
from coeld.wire.layout import alone
from coeld.wire.records import TABLE_PARTS_MAX
from coeld.wire.routes import RouteTable
from lab.engines.span_devices import CHAIN, A, B, C, Device, following, random_tokens, table
from lab.models.tiny_hybrids import tensors_of
from tests.harness.ngram_tables import tiny_qwen4, with_parts

ALL, EVEN, ODD = range(64), range(0, 64, 2), range(1, 64, 2)
PROMPT = random_tokens(Random(0), 300)
SHARDS = [rows for name, rows in tensors_of("qwen4_moe").items() if ".shard_" in name]


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return tiny_qwen4(tmp_path_factory.mktemp("qwen4"))


@pytest.fixture
def swarm(model, tmp_path):
    """Starts devices A, B, … with these parts. They advertise `claimed` instead, if it is given."""
    store, manifest = model

    def start(*parts, claimed=(), **layout) -> list[Device]:
        devices = []
        for node, own in zip((A, B, C), parts, strict=False):
            disk = with_parts(store, manifest.ngram_table, tmp_path / node, own)
            devices.append(stack.enter_context(closing(Device(manifest, disk, node))))
        held = (sum(1 << at for at in own) for own in claimed or parts)
        routes = table(devices, **layout or {"replicas": tuple(each.node for each in devices)})
        return following(
            devices, replace(routes, table_parts=dict(zip(routes.addresses, held, strict=True)))
        )

    with ExitStack() as stack:
        yield start


@pytest.fixture(scope="module")
def expected(model) -> list[int]:
    with closing(Device(model[1], model[0], A)) as device:
        return device.answer(prompt=PROMPT)


def test_batches_have_the_rows_of_the_checkpoint_and_prompts_are_read_ahead(swarm, monkeypatch):
    """Several prompts share batches, one resumes from the prefix cache, and one has drafts."""
    (device,), checked, readers = swarm(ALL), [], []
    ngrams, source = device.model.manifest.ngram_table, np.concatenate(SHARDS)
    supply, look_up = device.scheduler.ngrams.rows, RowLookup.rows

    def checking(requests, segments) -> bytes:
        ids = [
            row_ids(ngrams, r.tokens[: s.position], [key & TOKEN_MASK for key in s.keys])
            for r, s in zip(requests, segments, strict=True)
        ]
        rows = supply(requests, segments)
        assert rows == source[np.concatenate(ids)].tobytes()
        checked.extend(segments)
        return rows

    def recording(lookup, ids) -> bytes:
        readers.extend([threading.current_thread().name] * (len(ids) // ngrams.heads))
        return look_up(lookup, ids)

    monkeypatch.setattr(device.scheduler.ngrams, "rows", checking)
    monkeypatch.setattr(device.scheduler, "_chunk_tokens", lambda _pipeline: 50)
    monkeypatch.setattr(RowLookup, "rows", recording)
    monkeypatch.setattr(prefetch, "AHEAD_TOKENS", 100)
    device.ask(1, PROMPT, cache_prompt=True)
    assert readers.count(threading.current_thread().name) == 50
    assert len(readers) < len(PROMPT) + prefetch.BLOCK_TOKENS
    for length in 7, 90, 171:
        device.submit(5, random_tokens(Random(length), length))
    assert device.ask(5, [*PROMPT, 9, 9], cache_prompt=True).stats.reused > 0
    monkeypatch.setattr(device.scheduler, "_draft", lambda r, _: [3, 4, 5] if r.generated else [])
    device.ask(8, PROMPT[:45])
    assert any(segment.draft for segment in checked)
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("ngrams")]


@pytest.mark.parametrize(("wait_s", "chunk"), [(0.0, 128), (1e6, 512)])
def test_a_chunk_is_shortened_only_if_its_rows_would_come_late(swarm, monkeypatch, wait_s, chunk):
    (device,) = swarm(ALL)
    monkeypatch.setattr(prefetch, "WAIT_S", wait_s)
    device.scheduler.chunk_tokens_min = 512
    device.ask(1, PROMPT[:40])
    request = device.submit(1, 2 * PROMPT)
    device.scheduler.turn()
    assert request.computed == chunk


@pytest.mark.parametrize("layout", [{}, {"route": CHAIN}, {"works": (1, 1, 1)}])
def test_a_device_without_the_table_answers_from_the_disks_of_others(swarm, expected, layout):
    asked, *_others = swarm((), EVEN, ODD, **layout)
    assert asked.answer(prompt=PROMPT) == expected


@pytest.mark.parametrize("generated", [0, 5])
def test_the_death_of_a_holder_changes_no_token_and_interrupts_no_pass(swarm, expected, generated):
    asked, dying, _other = swarm(EVEN, ALL, ODD)
    request = asked.submit(prompt=PROMPT)
    asked.scheduler.turn()
    asked.until(request, generated)
    dying.server.close()
    asked.finish()
    assert (request.listener.tokens, request.stalls.durations_s) == (expected, [])


def test_a_holder_that_has_lost_its_parts_is_replaced_by_the_next(swarm, expected) -> None:
    asked, *_others = swarm((), range(5), ALL, claimed=[(), ALL, ALL])
    assert asked.answer(prompt=PROMPT) == expected


def test_a_part_that_nobody_has_fails_the_request_with_its_cause(swarm) -> None:
    asked, _other = swarm(EVEN, set(ODD) - {3})
    asked.scheduler.patience_s = 0.0
    with pytest.raises(NotCovered, match="no reachable device has part 3 of the embedding table"):
        asked.answer(prompt=PROMPT)


@pytest.mark.parametrize("ids", [b"123", np.array([-1]).tobytes(), np.array([1 << 40]).tobytes()])
def test_a_lookup_beyond_the_table_is_refused(swarm, ids: bytes) -> None:
    asked, _other = swarm((), ALL)
    with asked.peers.connect([B])[0] as peer:
        peer.ask(frames.Lookup(ids))
        with pytest.raises(PeerError, match="an invalid lookup"):
            asked.peers.replies([peer])


def test_a_batch_without_its_rows_is_refused(swarm) -> None:
    asked, other = swarm(ALL, ALL)
    (blocks,) = alone(B, *other.model.experts.held.shape)
    with closing(RemoteStage(asked.model.local, blocks, ())) as stage:
        stage.open(Opening([(1, [])]))
        with pytest.raises(PeerError, match="0 bytes of n-gram rows for 1 tokens"):
            stage.submit(Batch([Segment(1, 0, [5], 1)]), None, Usage(), inline=True)()


def test_the_holders_of_the_largest_table_reach_the_engine(model) -> None:
    routes = RouteTable(model[1].hash, None, table_parts={A: (1 << TABLE_PARTS_MAX) - 1})
    (line,) = encode_command(command := SetRoutes(routes))
    assert parse_command(json.loads(line)) == command
