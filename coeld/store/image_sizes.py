"""States the sizes to which a vision encoder's images are scaled, and the memory that they take."""

import os
from typing import Final

from coeld.store.vision import Tower, Vision

SMALL_PIXELS: Final = 400_000
"""By default, this is the limit for an image that has no more pixels, or is sent with a low
detail. No default limit is lower."""
FULL_HD_PIXELS: Final = 1920 * 1088
"""No default limit is higher. Its height is rounded up to whole tokens."""
GEMMA_TOKENS: Final = (70, 140, 280, 560, 1120)
"""Gemma 4 is trained for these budgets."""
GEMMA_USUAL_TOKENS: Final = 280
"""Its files name this budget. It is also the largest that fits into one batch, as an image must
if its tokens attend to each other."""


def pixel_limit(tower: Tower) -> int:
    """Return the most pixels to which the model's images are scaled. Gemma 4 E2B and E4B read an
    image causally, so it may span several batches."""
    usual = GEMMA_USUAL_TOKENS * tower.step**2
    if tower.family != "gemma4" or tower.pixels_max < usual:
        return tower.pixels_max
    return usual if tower.bidirectional else GEMMA_TOKENS[-1] * tower.step**2


def gemma_tokens(tower: Tower, pixels_max: int) -> int:
    """Return the largest budget within the limit, or else the smallest."""
    fitting = (tokens for tokens in GEMMA_TOKENS if tokens * tower.step**2 <= pixels_max)
    return max(fitting, default=GEMMA_TOKENS[0])


def halvings(pixels_max: int) -> list[int]:
    """Return this limit, its half, and so on, as long as they exceed SMALL_PIXELS."""
    halved = (pixels_max >> shift for shift in range(pixels_max.bit_length()))
    return [pixels for pixels in halved if pixels > SMALL_PIXELS]


def large_image_costs(vision: Vision) -> tuple[tuple[int, int], ...]:
    """Return `Installed.large_images` for this device."""
    tower, costs = vision.tower, []
    for pixels in halvings(min(tower.pixels_max, pixel_limit(tower), FULL_HD_PIXELS)):
        patches = tile_patches_max(tower, pixels)
        needed = vision.bytes + encoding_bytes(tower, patches)
        costs.append((pixels, needed if is_large_tile(tower, patches) else 0))
    return tuple(costs)


def tile_patches_max(tower: Tower, pixels_max: int) -> int:
    """Return the most patches of one tile under this limit. Idefics makes more tiles instead."""
    pixels = min(pixels_max, pixel_limit(tower))
    if tower.family == "gemma4":
        return gemma_tokens(tower, pixels) * tower.merge**2
    return (tower.pixels_min if tower.family == "idefics3" else pixels) // tower.patch**2


def is_large_tile(tower: Tower, patches: int) -> bool:
    """Return whether a tile needs more memory than any of a small image."""
    return patches > tile_patches_max(tower, SMALL_PIXELS)


def encoding_bytes(tower: Tower, patches: int) -> int:
    """Estimate the most memory that encoding one tile takes, besides the weights."""
    scores = 0 if _tiles_attention() else tower.hidden // 64 * patches
    return (64 << 20) + 4 * patches * (8 * tower.hidden + 4 * tower.width + scores)


def _tiles_attention() -> bool:
    """Return whether ONNX Runtime tiles attention, for which it must know the L2 cache's size."""
    try:
        return os.sysconf(191) > 0  # _SC_LEVEL2_CACHE_SIZE
    except (OSError, ValueError):
        return False
