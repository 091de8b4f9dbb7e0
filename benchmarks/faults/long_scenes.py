"""The scenes of scripts/faults that kill a device after a long prompt.

The models have real widths, few layers and random weights. The prompt is answered twice without a
break, the second time from the prefix cache and with the kill. Text and log-probabilities must be
the same.

In the scenes named `spill`, each device has a microSD card, and memory for its own part of the
conversation but for no copies. One device in each role is killed, and started again. No request may
compute more tokens again than with copies in memory: neither the answer, nor the next turns while
the device is away and when it is back.
"""

import math
import tempfile
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from random import Random

from benchmarks.api.serving import prose
from benchmarks.distributed.swarm import PI_SPEED
from benchmarks.faults.fault_bench import (
    ANY,
    PROMPT,
    SHORT_TOKENS,
    Bench,
    Counts,
    Role,
    Row,
    budget_mb,
)
from benchmarks.faults.fault_scenes import GROUP, PIPELINE, generation, swarm
from benchmarks.faults.scratch import own_store
from coeld.importing.formats.gguf import GgufFile
from coeld.sizing.context import PAGE_TOKENS
from coeld.store.manifest import Manifest
from coeld.store.store import Store, default_store
from lab.daemons.group import Chat
from lab.daemons.tight_memory import leave_memory_for
from lab.models import random_gguf, random_hybrids
from lab.models.repeated_layers import import_few
from lab.network import DISKS

PROMPT_TOKENS, ANSWER_TOKENS, KILL_AT_PIECE = 16_000, 60, 45
CACHE_MB_PER_LAYER = 25
"""Four Raspberry Pi 5 with 8 GB each have this much for the KV cache of either model."""
LAYERS = {"qwen3": (3, 48), "qwen3.6": (4, 40)}
"""Gives the layers of each shape here, and in the real model."""
TURNS_TOKENS = 4000
VOCAB = 8192
ANSWER_S_MAX = 3600


def install(shape: str, folder: Path) -> Manifest:
    store, name, (layers, real) = own_store(folder), f"{shape}-faults", LAYERS[shape]
    if name not in store.names():
        with tempfile.TemporaryDirectory() as temporary:
            path = Path(temporary, f"{name}.gguf")
            if shape == "qwen3":
                random_gguf.write(path, layers, VOCAB)
            else:
                random_hybrids.write(path, "qwen35moe", layers, VOCAB)
            import_few(store, GgufFile(path), name, layers / real)
    return store.manifest(name)


def budgets_of(manifest: Manifest, grouped: bool) -> list[int]:
    demand = manifest.demand()
    room = demand.bytes_of(demand.all_lots) * (0.6 if grouped else 0.7)
    return [math.ceil((demand.trunk_bytes + room) / 1e6)] * 4


def long_prompt(folder: Path, _model: str, shape: str, grouped: bool) -> Iterator[Row]:
    """Four devices with the speed of a Raspberry Pi 5: a group on `lan`, or a pipeline on
    `wifi`."""
    manifest = install(shape, folder)
    demand = manifest.demand()
    budgets_mb = budgets_of(manifest, grouped)
    role, layout = (Role.RANK, GROUP) if grouped else (Role.STAGE, PIPELINE)
    cache_mb = math.ceil(CACHE_MB_PER_LAYER * demand.layers) if grouped else None
    engine = {"speculation": "off", "kv_cache_mb": cache_mb}
    with swarm(folder, manifest.name, budgets_mb, PI_SPEED, engine=engine, **layout) as bench:
        bench.cast(role)
        prompt = Random(0).choices(range(256, VOCAB - 256), k=PROMPT_TOKENS)
        bench.use_prompt(prompt, ANSWER_TOKENS, logprobs=1, wait_s=ANSWER_S_MAX)
        fault, tokens = (
            f"kill, {PROMPT_TOKENS:,} tokens",
            PAGE_TOKENS * (1 if shape == "qwen3" else 2),
        )
        yield bench.row(role, fault, bench.kill_victim, at_piece=KILL_AT_PIECE, tokens=tokens)


def spilled(bench: Bench) -> float:
    """Repeat the prompt, wait for its copies, and return the megabytes of them on all disks."""
    bench.chat(bench.entry, 1).finish()
    bench.wait_for_copies()
    return sum(each.wait()["engine"]["stats"]["kv_spilled_bytes"] for each in bench.present) / 1e6


def kills(bench: Bench, roles: Sequence[Role], note: str, tokens: int) -> Iterator[Row]:
    """`tokens` may be computed again."""
    size_mb = spilled(bench)
    for role in roles:
        for device in bench.devices:
            device.take_lines("prefilled")
        fault = f"{note}, {size_mb:.0f} MB spilled"
        row = bench.disaster(
            role, "kill", fault, at_piece=KILL_AT_PIECE, tokens=tokens, disk_mb=ANY
        )
        row.expect(size_mb, "all copies were in memory")
        size_mb = spilled(bench)  # the first turn in which the victim computes again
        turns = [int(line) for device in bench.devices for line in device.take_lines("prefilled")]
        row.expect(max(turns) <= tokens, f"a later turn prefilled {max(turns)} tokens")
        yield row


def spill(folder: Path, _model: str, shape: str, grouped: bool) -> Iterator[Row]:
    manifest = install(shape, folder)
    layout, budgets_mb = GROUP if grouped else PIPELINE, budgets_of(manifest, grouped)
    options = {"engine": {"speculation": "off"}, **layout}
    roles = [Role.RANK if grouped else Role.STAGE, Role.COORDINATOR, Role.ENTRY]
    with swarm(folder, manifest.name, budgets_mb, PI_SPEED, DISKS["sd"], **options) as bench:
        leave_memory_for(bench.devices, manifest, PROMPT_TOKENS + ANSWER_TOKENS)
        prompt = Random(0).choices(range(256, VOCAB - 256), k=PROMPT_TOKENS)
        bench.use_prompt(prompt, ANSWER_TOKENS, logprobs=1, wait_s=ANSWER_S_MAX)
        tokens = PAGE_TOKENS * (1 if shape == "qwen3" else 2)
        yield from kills(bench, roles, f"{PROMPT_TOKENS:,} tokens", tokens)


def spill_turns(folder: Path, model: str) -> Iterator[Row]:
    """Three devices, any two of which hold the model as a group. The lost rank stays away until the
    model has been placed anew."""
    with swarm(folder, model, [budget_mb(0.7, model)] * 3, disk=DISKS["sd"], **GROUP) as bench:
        prompt = f"{prose(TURNS_TOKENS, model)}\n\n{PROMPT}"
        manifest, tokens = Store(default_store()).manifest(model), TURNS_TOKENS * 11 // 10
        leave_memory_for(bench.devices, manifest, tokens)
        bench.use_prompt(prompt, ANSWER_TOKENS, wait_s=ANSWER_S_MAX)
        size_mb, before = spilled(bench), generation(bench)
        fault = f"kill, {TURNS_TOKENS:,} tokens, {size_mb:.0f} MB spilled"
        row = bench.row(Role.RANK, fault, bench.kill_victim, at_piece=KILL_AT_PIECE, disk_mb=ANY)
        row.expect(size_mb, "all copies were in memory")
        yield row

        messages = [{"role": "user", "content": prompt}]
        messages.append({"role": "assistant", "content": bench.text})
        bench.wait(lambda: generation(bench) > before, "the model is placed anew")
        yield next_turn(bench, messages, "next turn on two")
        leave_memory_for(bench.present, manifest, tokens)  # the shares may stay as they are now
        bench.victim.start()
        bench.settle()
        yield next_turn(bench, messages, "next turn after its return")


def next_turn(bench: Bench, messages: list[dict[str, str]], name: str) -> Row:
    """Add a turn to the conversation. Only its own tokens may be computed."""
    bench.rest()
    messages.append({"role": "user", "content": "Go on."})
    bench.begin_counting()
    with bench.lab.dilated(bench.lab.dilation):
        began_s = bench.entry.now()
        chat = Chat(bench.entry, "", SHORT_TOKENS, temperature=0, messages=messages).finish()
    messages.append({"role": "assistant", "content": chat.text})
    again = chat.usage["prompt_tokens"] - chat.usage["prompt_tokens_details"]["cached_tokens"]
    counts, limits = Counts(again, 0, bench.disk_mb(), 0), Counts(2 * PAGE_TOKENS, 0, ANY, 0)
    return Row(None, name, chat.times_s[0] - began_s, counts, limits, [])


LONG_SCENES = {
    f"{name}-{kind}-{shape}": partial(scene, shape=shape, grouped=kind == "group")
    for name, scene in (("long", long_prompt), ("spill", spill))
    for shape in LAYERS
    for kind in ("group", "pipeline")
}
