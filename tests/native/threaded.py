"""Computes a tiny model's logits with a given number of threads and ranks."""

from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from random import Random

from msgspec import structs

from coeld.engine.model import native
from coeld.store.store import Store
from lab.engines import trusted
from lab.engines.span_devices import DEADLINE_S, Device, following, random_tokens, table
from tests.harness.logits import Recording

THREADS, NEW_TOKENS = 6, 6
PROMPT_TOKENS = 270, 7
"""The longer prompt has two partitions of attention, and shares its batches with the shorter."""


def encrypted_group(folder: Path, ranks: int, stack: ExitStack) -> Device:
    """Start the ranks in this process, and return their leader."""
    store, key, devices, addresses = Store(folder / "store"), trusted.swarm(), [], {}
    manifest = store.manifest("m")
    for _ in range(ranks):
        identity, server, listener = stack.enter_context(trusted.engine(folder / "keys", key))
        device = Device(manifest, store, identity.node, manifest.demand().lots(), DEADLINE_S)
        devices.append(stack.enter_context(closing(device)))
        device.peers.introduction = replace(identity, model=manifest.hash)
        server.serve(device.peers.introduction, manifest.shape.residual_width, device.model.welcome)
        addresses[device.node] = "127.0.0.1", listener.port
    return following(devices, structs.replace(table(devices), addresses=addresses))[0]


def logits(folder: Path, threads: int, ranks: int) -> list[list[bytes]]:
    recorders = [Recording() for _ in PROMPT_TOKENS]
    with ExitStack() as stack:
        native.set_threads(threads)
        stack.callback(native.set_threads, 1)
        leader = encrypted_group(folder, ranks, stack)
        for count, recorder in zip(PROMPT_TOKENS, recorders, strict=True):
            leader.submit(NEW_TOKENS, random_tokens(Random(count), count), sampler=recorder)
        leader.finish()
        assert (leader.failed, len(leader.calls())) == ([], ranks - 1)
    assert all(len(recorder.logits) == NEW_TOKENS for recorder in recorders)
    return [[row.tobytes() for row in recorder.logits] for recorder in recorders]
