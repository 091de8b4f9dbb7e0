"""Measures this device alone, in this process, with the settings of its idle daemon."""

from pathlib import Path
from typing import cast

from coeld.engine.serving.bench import measure
from coeld.engine.serving.bench.threads import choose_threads
from coeld.errors import ModelError
from coeld.host.memory import default_budget_bytes, read_memory
from coeld.sizing.kv_bits import KvBits
from coeld.store.store import Store
from coeld.ui.swarm_report.figures import AloneTiming
from coeld.ui.swarm_report.measuring import Measurement, open_model


def measure_alone(swarm: Measurement, root: Path | None, threads: int | None) -> AloneTiming:
    """`root` and `threads` replace the daemon's store and its number of threads."""
    plan, status, facts = swarm.plan, swarm.status, swarm.this_device
    model, store = open_model(status), Store(root or Path(status.agent.store_dir))
    try:
        manifest = store.version(model.name, model.hash)
        is_whole = all(map(store.has, manifest.blobs()))
    except (ModelError, OSError):
        return AloneTiming(not_measured="this account cannot read the model's files, so use sudo")
    needed_bytes = manifest.weights_bytes * facts.backend.memory_factor
    if needed_bytes > default_budget_bytes(read_memory().available_bytes):
        return AloneTiming(not_measured="the model does not fit its free memory")
    if not is_whole:
        return AloneTiming(not_measured="its store has only a part of the model")
    stats, state_dir = status.engine.stats, Path(status.agent.state_dir)
    speed = measure.bench(
        store,
        manifest.name,
        plan.prompt_tokens,
        plan.gen_tokens,
        choose_threads(state_dir, threads=threads or facts.threads or 1),
        plan.repeats,
        kv_bits=cast(KvBits, stats.kv_bits if stats and stats.kv_bits in (8, 16) else "auto"),
        backend=facts.backend.name,
        prompts=swarm.prompts,
    )
    return AloneTiming(
        prefill_tokens_per_s=speed.prefill_tokens_per_s,
        decode_tokens_per_s=speed.decode_tokens_per_s,
        threads=speed.threads,
        backend=speed.backend,
    )
