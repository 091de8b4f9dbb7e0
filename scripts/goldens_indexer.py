"""Makes the sparse attention of transformers deterministic. Part of scripts/goldens."""

from functools import partial
from types import ModuleType


def break_ties_by_position(modeling: ModuleType) -> None:
    """Makes an indexer prefer earlier blocks among equals. Many score exactly 0, and `torch.topk`
    does not define which of those it takes."""
    if select := getattr(modeling, "select_topk_indices", None):
        modeling.select_topk_indices = partial(select, deterministic=True)
