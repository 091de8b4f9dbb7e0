"""How many devices of one kind hold a model in memory."""

from coeld.common.facts import ModelDemand
from coeld.planning.fleet import DEVICES_MAX, Machine
from coeld.planning.forecast import lacking


def devices_needed(demand: ModelDemand, machine: Machine, context_tokens: int) -> int | None:
    """For the weights as they are stored, and the KV cache. None: more than DEVICES_MAX."""
    counts = range(1, DEVICES_MAX + 1)
    return next((n for n in counts if not lacking(demand, [machine] * n, context_tokens)), None)
