"""Finds whether embedding models and rerankers fit.

They run whole on one device, in the memory that is free beside the open chat model. The engine
admits them by that memory, so the budget for weights does not limit them.
"""

from collections.abc import Mapping
from typing import Any

from coeld.sizing.facts import ENGINE_BYTES, WORKER_BYTES
from coeld.wire.status import DaemonStatus
from coeld.wire.status_node import MemberStatus, OpenModelStatus


def encoder_fit(memory_bytes: int, free_bytes: int) -> dict[str, Any]:
    """Return the keys that `named_fit` returns for a chat model."""
    missing = max(0, memory_bytes + WORKER_BYTES - free_bytes)
    return {
        "fits": not missing,
        "missing_bytes": missing,
        "offloading": False,
        "requantized": False,
        "tokens_per_s": None,
        "long_prompt_s": None,
        "smaller": None,
    }


def free_here(status: DaemonStatus, memory_bytes: Mapping[str, int]) -> int:
    """`memory_bytes` has the size of each such model. Open ones make room for another."""
    is_open = {model.name for model in status.models if model.state == "open"}
    held = sum(size for name, size in memory_bytes.items() if name in is_open)
    return status.sensors.memory.available_bytes + (held and held + WORKER_BYTES)


def free_in_swarm(status: DaemonStatus, memory_bytes: Mapping[str, int]) -> int:
    """Return the most memory that one device has free."""
    node = status.node
    others = [each for each in node.members if each.status == "alive" and each.node != node.me]
    return max([free_here(status, memory_bytes), *(_free(each, node.model) for each in others)])


def _free(member: MemberStatus, model: OpenModelStatus | None) -> int:
    """Another member tells only how much memory its engine could have, weights included."""
    weights = 0
    if model and member.serving:
        weights = model.trunk_bytes + (member.serving - member.requantized) * model.lot_bytes
        weights += member.requantized * model.requantized_lot_bytes
    return max(0, member.memory_budget_bytes - weights) + member.spare_bytes - ENGINE_BYTES
