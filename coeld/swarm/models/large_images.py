"""Decides how many pixels of a large image the members have memory for. Pure.

The decision uses their budgets, and neither their free memory nor the layout, so the same request
gets the same text from one minute to the next.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from coeld.wire.demand import Installed
from coeld.wire.records import DeviceRecord

COPIES: Final = 2
"""The swarm holds each lot as a primary and as a standby."""


class LargeImageLimit(NamedTuple):
    """Limits the images that are not small; see coeld.store.image_sizes."""

    pixels_max: int = 0
    """0 means that they get the same limit as small ones."""
    is_reduced: bool = False
    """It would be higher with more memory."""


def large_image_limit(model: Installed, present: Sequence[DeviceRecord]) -> LargeImageLimit:
    """Return the highest limit that two members can encode, so that one may fail, or that the only
    one can. Any member may have to continue an answer, so all must know the limit."""
    copies = [
        (record, copy)
        for record in present
        for copy in record.installed
        if copy.release == model.release and copy.can_see
    ]
    wanted = min((max(copy.large_images, default=(0, 0))[0] for _, copy in copies), default=0)
    if not wanted:
        return LargeImageLimit()
    budgets_bytes = max(1, sum(record.memory_budget_bytes for record in present))
    limits = []
    for record, copy in copies:
        room_bytes = _room_bytes(record, copy, record.memory_budget_bytes / budgets_bytes)
        fitting = (pixels for pixels, needed in copy.large_images if needed <= room_bytes)
        limits.append(max(fitting, default=0))
    pixels_max = min(wanted, *sorted(limits)[-2:])
    return LargeImageLimit(pixels_max, pixels_max < wanted)


def _room_bytes(record: DeviceRecord, model: Installed, share: float) -> float:
    """Return what is left of a budget beside this share of `model` and of the other open ones."""
    hashes = {model.release.model, *(slot.hash for slot in record.models)}
    held = (each for each in record.installed if each.release.model in hashes)
    weights = sum(each.trunk_bytes + min(1, COPIES * share) * each.lots_bytes for each in held)
    return max(0, record.memory_budget_bytes - weights)
