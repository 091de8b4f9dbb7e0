"""Sums up for `Done` what an answer has cost in time, transfers and precision."""

from typing import Any

from coeld.engine.core.request import Request
from coeld.engine.model.batch import RowCount, Usage
from coeld.store.shape import Shape


def split_of(usage: Usage) -> dict[str, float]:
    """Break down the time and the bytes of one phase. `experts_s` is part of `trunk_s`."""
    times = {name: round(getattr(usage, name), 6) for name in ("trunk_s", "wire_s", "wait_s")}
    sizes = {name: round(getattr(usage, name)) for name in ("sent_bytes", "received_bytes", "cuts")}
    return times | {"experts_s": 0.0} | sizes


def pruning_of(request: Request) -> dict[str, Any]:
    """Describe how the prompt was pruned, or why it was not. `experts` has the pruned tokens'
    nominal experts per layer. `pages` counts the KV pages in pruned windows, over all layers and
    heads, and `skipped_pages` those not read."""
    pruning = None if request.unpruned_reason else request.pruning
    return {
        "pruned": pruning is not None,
        "reason": request.unpruned_reason or None,
        "tokens": request.stats.pruned_tokens,
        "experts": [*pruning.experts] if pruning else [],
        "pages": request.stats.rows[RowCount.PAGES],
        "skipped_pages": request.stats.rows[RowCount.SKIPPED_PAGES],
    }


def wire_of(request: Request, shape: Shape) -> dict[str, float]:
    """Sum up the size of the transfers, the precision that they lost, and the rows saved.

    `total_bytes` is the traffic between all devices, and the sum of the next two. The other bytes
    are only the activations to and from the coordinator: as sent, unpacked, and estimated for an
    exact request. Token rows are those that groups have all-reduced, two for a token and layer.
    Pairs are the prompt's expert rows: all in an exact request, and those not computed. Fused rows
    were borrowed, and patches are those of images among them."""
    activation_bytes = round(request.stats.activation_bytes)
    patches = request.images.fused_patches if request.images else 0
    limits = request.pruning.experts if request.pruning else b""
    skipped = request.stats.pruned_tokens * limits.count(0) * (shape.top_k // shape.slices)
    fused, dropped = (request.stats.rows[kind] for kind in (RowCount.FUSED, RowCount.DROPPED))
    both = request.stats.prefill_usage, request.stats.decode_usage
    return {
        "kl_budget": request.kl_budget,
        "kl_estimate": round(
            sum(u.kl_sum for u in both) / max(1, request.stats.computed_tokens), 6
        ),
        "total_bytes": activation_bytes + request.stats.kv_copy_bytes,
        "activation_bytes": activation_bytes,
        "kv_copy_bytes": request.stats.kv_copy_bytes,
        "rows_bytes": round(sum(u.sent_bytes + u.received_bytes for u in both)),
        "float32_bytes": round(sum(4 * u.values for u in both)),
        "exact_bytes": request.stats.exact_bytes(shape),
        "token_rows": request.stats.token_rows,
        "exact_token_rows": request.stats.rows[RowCount.GROUP_ROWS],
        "exact_pairs": request.stats.exact_pairs(shape),
        "pruned_pairs": skipped + dropped + fused,
        "fused_rows": fused + patches,
        "fused_patches": patches,
    }
