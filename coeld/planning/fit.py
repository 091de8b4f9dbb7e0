"""Finds whether a model fits some devices, how fast it decodes, and how many would hold it."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from msgspec import structs

from coeld.errors import ModelError
from coeld.importing.sources.catalogue import CatalogueEntry, catalogue, listed_files, lookup
from coeld.planning.fleet import DEVICES_MAX, Machine
from coeld.planning.forecast import SSD_MB_PER_S, Workload, forecast, lacking
from coeld.planning.shape import ShapeFile, parse_shape
from coeld.planning.toml_file import shipped
from coeld.sizing.facts import ModelDemand
from coeld.sizing.kv_bits import KvBits, chosen_kv_bits
from coeld.store.encoders import Encoders
from coeld.store.store import Store

ONE_USER: Final = Workload()


def catalogue_shape(entry: CatalogueEntry) -> ShapeFile:
    shape = parse_shape(shipped("shapes")[entry.shape], entry.shape)
    return structs.replace(shape, context_max=entry.context_max or shape.context_max)


def published_bytes(entry: CatalogueEntry) -> int:
    """Return the size of the entry's GGUF file without a draft head, or 0 if it is not known."""
    return max(0, entry.download_bytes - entry.draft_head_bytes)


def catalogue_demand(entry: CatalogueEntry, slices: int | None = None) -> ModelDemand:
    """Return the demand of the entry's file, once it is installed. Raises UnsupportedModel."""
    shape = catalogue_shape(entry)
    if not entry.quant:
        return replace(shape.demand(entry.bits, slices=slices), name=entry.name)
    demand = shape.quantized_demand(entry.quant, slices, published_bytes(entry))
    return replace(demand, name=entry.name, draft_head_bytes=entry.draft_head_bytes)


def encoder_memory(store: Store) -> dict[str, int]:
    """Return the bytes of memory for each embedding model and reranker, installed or listed."""
    sizes = {entry.name: entry.memory_bytes for entry in catalogue() if entry.kind != "chat"}
    encoders = Encoders(store)
    for name in encoders.names():
        with suppress(ModelError):
            sizes[name] = encoders.manifest(name).memory_bytes
    return sizes


def smaller_file(
    entry: CatalogueEntry,
    machines: Sequence[Machine],
    usage: Workload = ONE_USER,
    kv_bits: KvBits = "auto",
) -> dict[str, Any] | None:
    """Describe the largest other published file of this model that fits in memory, if any."""
    memory_bytes = sum(machine.budget_bytes for machine in machines)
    for file in listed_files(entry):
        if file.name == entry.name or published_bytes(file) - file.table_bytes > memory_bytes:
            continue
        demand = catalogue_demand(file)
        demand = replace(demand, kv_bits=chosen_kv_bits(kv_bits, demand.kv_bits))
        if lacking(demand, machines, usage.context_tokens):
            continue
        if (found := fit(demand, machines, False, usage))["fits"]:
            about = {"name": file.typed_name, "download_bytes": file.total_download_bytes}
            return about | {"tokens_per_s": found["tokens_per_s"]}
    return None


def named_fit(
    name: str, demand: ModelDemand, machines: Sequence[Machine], requantize: bool
) -> dict[str, Any]:
    """Return `fit`, with the `smaller_file` of a catalogue model that does not fit in memory."""
    found, entry = fit(demand, machines, requantize), lookup(name)
    if found["fits"] or entry is None:
        return found | {"smaller": None}
    return found | {"smaller": smaller_file(entry, machines)}


def fit(
    demand: ModelDemand, machines: Sequence[Machine], requantize: bool, usage: Workload = ONE_USER
) -> dict[str, Any]:
    """Summarize a forecast. With `requantize`, layers may lose bits when memory is short."""
    # An empty store has no file on which to measure its disk.
    assumed = [replace(m, disk_mb_per_s=m.disk_mb_per_s or SSD_MB_PER_S) for m in machines]
    plan = forecast(
        demand if requantize else replace(demand, requantized_lot_bytes=0), assumed, usage
    )
    timed = plan.runs and all(m.measured and (m.disk_mb_per_s or plan.fits) for m in machines)
    wait_us = plan.long_prompt_us
    return {
        "fits": plan.fits,
        "missing_bytes": plan.missing_bytes,
        "offloading": bool(plan.resident),
        "requantized": bool(plan.requantized),
        "tokens_per_s": round(plan.tokens_per_s, 2) if timed else None,
        "long_prompt_s": round(wait_us / 1e6, 1) if timed and wait_us else None,
    }


def devices_needed(demand: ModelDemand, machine: Machine, context_tokens: int) -> int | None:
    """Count the devices for the weights as stored and the KV cache; None exceeds DEVICES_MAX."""
    counts = range(1, DEVICES_MAX + 1)
    return next((n for n in counts if not lacking(demand, [machine] * n, context_tokens)), None)
