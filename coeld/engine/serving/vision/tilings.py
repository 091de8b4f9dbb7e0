"""Defines how each family scales an image, cuts it into tiles, and writes it in a prompt.

The sizes are those of the model's processor in transformers, with its size setting lowered as far
as the pixel limit demands.
"""

from collections.abc import Callable
from math import ceil, floor, isqrt, sqrt
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from coeld.engine.model.worker_messages import Size
from coeld.store.image_sizes import gemma_tokens, pixel_limit
from coeld.store.vision import IMAGE_TOKEN, Family, Tower

Pixels = NDArray[np.uint8]
"""The shape is (height, width, 3)."""

PLACEHOLDER: Final[dict[Family, str]] = IMAGE_TOKEN | {
    "qwen3_5": "<|vision_start|><|image_pad|><|vision_end|>"
}
"""A chat template writes this for an image."""
IDEFICS_TILES_MAX: Final = 6
"""Idefics has tokens for this many rows and columns of tiles."""
FAKE: Final = "<fake_token_around_image>"


class ImageTiling(NamedTuple):
    """Describes how one image is scaled, tiled and written in the prompt."""

    sizes: tuple[Size, ...]
    """The image is scaled to these sizes, one after the other."""
    tile: Size
    """If the last size is larger, tiles of it come first, and then the whole image as one."""
    markup: str
    """This text stands for the image in the prompt."""

    @property
    def tiles(self) -> int:
        columns, rows = (side // part for side, part in zip(self.sizes[-1], self.tile, strict=True))
        count = rows * columns
        return count + 1 if count > 1 else count


def tiling_of(tower: Tower, size: Size, pixels_max: int) -> ImageTiling:
    return FAMILIES[tower.family](tower, *size, min(pixels_max, pixel_limit(tower)))


def _qwen(tower: Tower, width: int, height: int, most: int) -> ImageTiling:
    step, least = tower.step, min(tower.pixels_min, most)
    columns, rows = round(width / step), round(height / step)
    if rows * columns * step**2 > most:
        shrink = sqrt(width * height / most)
        columns, rows = (max(1, floor(side / shrink / step)) for side in (width, height))
    elif rows * columns * step**2 < least:
        grow = sqrt(least / (width * height))
        columns, rows = (ceil(side * grow / step) for side in (width, height))
    size, token = (columns * step, rows * step), IMAGE_TOKEN["qwen3_5"]
    return ImageTiling(
        (size,), size, PLACEHOLDER["qwen3_5"].replace(token, token * (rows * columns))
    )


def _gemma(tower: Tower, width: int, height: int, most: int) -> ImageTiling:
    step, tokens = tower.step, gemma_tokens(tower, most)
    scale = sqrt(tokens * step**2 / (width * height))
    columns, rows = (floor(scale * side / step) for side in (width, height))
    if not rows:
        columns, rows = min(width // height, tokens), 1
    elif not columns:
        columns, rows = 1, min(height // width, tokens)
    size = columns * step, rows * step
    return ImageTiling((size,), size, f"<|image>{IMAGE_TOKEN['gemma4'] * (rows * columns)}<image|>")


def _idefics(tower: Tower, width: int, height: int, most: int) -> ImageTiling:
    side, longer, shorter = isqrt(tower.pixels_min), max(width, height), min(width, height)
    aspect, turn = width / height, 1 if width >= height else -1

    def other(edge: int) -> int:
        return int(edge / aspect if turn == 1 else edge * aspect)

    counts = range(1, min(IDEFICS_TILES_MAX, isqrt(tower.pixels_max) // side) + 1)
    edge = side * max((n for n in counts if (n * side) ** 2 * shorter <= most * longer), default=1)
    first = (edge, max(1, other(edge) + other(edge) % 2))[::turn]
    aspect = first[0] / first[1]
    columns, rows = (edge // side, max(1, ceil(other(edge) / side)))[::turn]
    tile = IMAGE_TOKEN["idefics3"] * (side // tower.step) ** 2
    lines = (
        "".join(f"{FAKE}<row_{row + 1}_col_{column + 1}>{tile}" for column in range(columns)) + "\n"
        for row in range(rows)
    )
    grid = "".join(lines) + "\n" if rows * columns > 1 else ""
    markup = f"{grid}{FAKE}<global-img>{tile}{FAKE}"
    return ImageTiling(((first[0], first[1]), (columns * side, rows * side)), (side, side), markup)


FAMILIES: Final[dict[Family, Callable[[Tower, int, int, int], ImageTiling]]] = {
    "idefics3": _idefics,
    "qwen3_5": _qwen,
    "gemma4": _gemma,
}
