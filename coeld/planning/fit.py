"""Finds whether a model fits some devices, how fast it decodes, and how many would hold it."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from coeld.importing.sources.catalogue import CatalogueEntry
from coeld.planning.fleet import DEVICES_MAX, Machine
from coeld.planning.forecast import SSD_MB_PER_S, Workload, forecast, lacking
from coeld.planning.quants import scaled
from coeld.planning.shape import parse_shape
from coeld.planning.toml_file import shipped
from coeld.sizing.facts import ModelDemand


def catalogue_demand(entry: CatalogueEntry) -> ModelDemand:
    """Scale the entry's shape to its size, since a GGUF file mixes several tensor types."""
    shape = parse_shape(shipped("shapes")[entry.shape], entry.shape)
    demand = shape.demand(entry.bits, entry.trunk_bits)
    if demand.stripes > 1 and entry.source.endswith(":Q4_K_M"):  # stripes and routers follow it
        demand = shape.quantized_demand("Q4_K")
    lots = demand.layers * demand.experts
    scale = (entry.installed_bytes - demand.trunk_bytes) / (lots * demand.lot_bytes)
    return replace(scaled(demand, scale), name=entry.name)


def fit(demand: ModelDemand, machines: Sequence[Machine], requantize: bool) -> dict[str, Any]:
    """Summarize a forecast. With `requantize`, layers may lose bits when memory is short."""
    # An empty store has no file on which to measure its disk.
    assumed = [replace(m, disk_mb_per_s=m.disk_mb_per_s or SSD_MB_PER_S) for m in machines]
    plan = forecast(
        demand if requantize else replace(demand, requantized_lot_bytes=0), assumed, Workload()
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
