"""The scenes of scripts/faults that kill a device after a long prompt.

The models have real widths, few layers and random weights. The prompt is answered twice without a
break, the second time from the prefix cache and with the kill. Text and log-probabilities must be
the same.
"""

import json
import math
import tempfile
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from random import Random

from benchmarks.distributed.scaling import PREFILL_HEADROOM
from benchmarks.distributed.swarm import PI_SPEED
from benchmarks.faults.fault_bench import Bench, Row, same_chars
from benchmarks.faults.fault_scenes import GROUP_ONLY, swarm
from coeld.importing.formats.gguf import GgufFile
from coeld.store.manifest import Manifest
from coeld.store.store import Store, default_store
from lab.daemons import driver
from lab.daemons.lab_swarm import LabDevice, Transcript, group_size
from lab.models import random_gguf, random_hybrids
from lab.models.repeated_layers import import_few

PROMPT_TOKENS, ANSWER_TOKENS, KILL_AT_PIECE = 16_000, 60, 45
AIM_PREFILLS = 0.02
"""The pause may take this share of the prompt's prefill."""
CACHE_MB_PER_LAYER = 25
"""Four Raspberry Pi 5 with 8 GB each have this much for the KV cache of either model."""
LAYERS = {"qwen3": (3, 48), "qwen3.6": (4, 40)}
"""Gives the layers of each shape here, and in the real model."""
VOCAB = 8192
ANSWER_S_MAX = 3600


def install(shape: str) -> Manifest:
    store, name, (layers, real) = Store(default_store()), f"{shape}-faults", LAYERS[shape]
    if name not in store.names():
        with tempfile.TemporaryDirectory() as folder:
            path = Path(folder, f"{name}.gguf")
            if shape == "qwen3":
                random_gguf.write(path, layers, VOCAB)
            else:
                random_hybrids.write(path, "qwen35moe", layers, VOCAB)
            import_few(store, GgufFile(path), name, layers / real)
    return store.manifest(name)


def answer(device: LabDevice, then: Callable[[int], None]) -> Transcript:
    """As `transcribe`, but the text includes the log-probabilities."""
    prompt = Random(0).choices(range(256, VOCAB - 256), k=PROMPT_TOKENS)
    body = {"model": device.model, "prompt": prompt, "max_tokens": ANSWER_TOKENS, "stream": True}
    body |= {"temperature": 0, "logprobs": 1, "ignore_eos": True}
    transcript = Transcript(began_s=device.now())
    with closing(driver.UnixConnection(device.socket)) as connection:
        connection.timeout = ANSWER_S_MAX
        connection.request("POST", "/v1/completions", json.dumps(body))
        for line in connection.getresponse():
            if b'"error":' in line:
                raise driver.Failed(line.decode())
            for choice in json.loads(line[6:])["choices"] if line.startswith(b"data: {") else ():
                transcript.reason = choice["finish_reason"] or transcript.reason
                if choice["text"]:
                    transcript.text += f"{choice['text']} {choice['logprobs']}"
                    transcript.at_s.append(device.now())
                    then(len(transcript.at_s))
    transcript.ended_s = device.now()
    return transcript


def victim_of(bench: Bench) -> LabDevice:
    """Return the first other device of the route whose standby is all in memory."""
    stages = bench.asker.status()["node"]["routes"]["stages"]
    others = {device.status()["node"]["me"]: device for device in bench.devices[1:]}
    for node in (node for stage in stages for node in stage["devices"]):
        if node in others and not bench.alone(others[node]):
            return others[node]
    raise driver.Failed(f"no device of {stages} has its standby in memory")


def long_prompt(folder: Path, _model: str, shape: str, grouped: bool) -> Iterator[Row]:
    """Four devices with the speed of a Raspberry Pi 5: a group on `lan`, or a pipeline on
    `wifi`."""
    manifest = install(shape)
    demand = manifest.demand()
    room = demand.bytes_of(demand.all_lots) * (0.6 if grouped else 0.7)
    budgets_mb = [math.ceil((demand.trunk_bytes + room) / 1e6)] * 4
    options = {"swarm": GROUP_ONLY} if grouped else {"profile": "wifi"}
    options["engine"] = 'speculation = "off"'
    if grouped:
        options["engine"] += f"\nkv_cache_mb = {math.ceil(CACHE_MB_PER_LAYER * demand.layers)}"
    with swarm(folder, manifest.name, budgets_mb, PI_SPEED, **options) as devices:
        bench = Bench(devices, tokens=1)
        bench.rest()
        asker, lab, victim = bench.asker, bench.lab, victim_of(bench)
        stages = len(asker.status()["node"]["routes"]["stages"])
        if grouped != bool(ranks := group_size(asker)):
            raise driver.Failed("the devices have chosen the other kind of layout")
        with lab.dilated(PREFILL_HEADROOM * PI_SPEED * (ranks or stages)):
            first = answer(asker, lambda _pieces: None)
        with lab.dilated(lab.dilation):
            second = answer(asker, lambda n: victim.kill() if n == KILL_AT_PIECE else None)
        if victim.up:
            raise driver.Failed("the answer ended before the fault")
        whole_s, prefill_s = bench.settle(), first.at_s[0] - first.began_s
        elsewhere = answer(bench.present[-1], lambda _pieces: None)
        lost = f"a rank of {ranks}" if grouped else f"a stage of {stages}"
        row = Row(
            f"{shape}: {lost} killed after {PROMPT_TOKENS:,} tokens (prefill: {prefill_s:.1f} s)",
            "standby",
            second,
            whole_s,
            same=second.text == first.text,
            same_chars=same_chars(first.text, second.text),
            afterwards=elsewhere.text == first.text,
            fault_s=second.at_s[KILL_AT_PIECE - 1],
            aim_s=AIM_PREFILLS * prefill_s,
            verdict=bench.verdict(),
        )
        print(row, flush=True)
        yield row


LONG_SCENES = {
    f"long-{kind}-{shape}": partial(long_prompt, shape=shape, grouped=kind == "group")
    for shape in LAYERS
    for kind in ("group", "pipeline")
}
