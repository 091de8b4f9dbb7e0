"""Into how many slices of its neurons a feed-forward block is cut when it is stored. Pure.

Each slice is an expert of its own, so devices can compute one block together. With whole experts a
layer waits for the device that happens to own most of the chosen ones; with as many slices as
devices all have the same to do. But each slice is a lot to bid for and a sum to round.
"""

from typing import Final, Protocol

from coeld.errors import UnsupportedModel
from coeld.lot_sets import LOTS_PER_RECORD_MAX
from coeld.routes import EXPERTS_PER_LAYER_MAX
from coeld.shares import SHARDS_MAX

NEURONS_MIN: Final = 256
"""Of a routed expert's slice: thinner ones slow down a device that computes all."""
LOTS_MAX: Final = 4096
"""That slices may make of a model: each costs every device memory, and time after a loss."""


class Sizes(Protocol):
    """Of a model whose blocks are whole; a dense one has one expert."""

    @property
    def layers(self) -> int: ...
    @property
    def experts(self) -> int: ...
    @property
    def expert_width(self) -> int: ...


def slice_count(model: Sizes, block: int, asked: int | None = None) -> int:
    """As many as were `asked` for, or as pay. Neurons go in blocks. Raises UnsupportedModel."""
    if asked is None:
        return max(count for count in _possible(model, block) if _pays(model, count))
    if asked not in (possible := _possible(model, block)):
        raise UnsupportedModel(
            f"--slices {asked}: this model's experts have {model.expert_width} neurons in blocks "
            f"of {block}. Take one of {', '.join(map(str, possible))}, or leave the option out."
        )
    return asked


def _possible(model: Sizes, block: int) -> list[int]:
    lots = min(EXPERTS_PER_LAYER_MAX, LOTS_PER_RECORD_MAX // model.layers)
    counts = range(2, min(SHARDS_MAX, lots // model.experts) + 1)
    return [1, *(count for count in counts if model.expert_width % (count * block) == 0)]


def _pays(model: Sizes, count: int) -> bool:
    if 1 in (count, model.experts):
        return True
    few = model.layers * model.experts * count <= LOTS_MAX
    return few and model.expert_width >= count * NEURONS_MIN
