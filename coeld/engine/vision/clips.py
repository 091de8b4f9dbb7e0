"""Finds the parts of a request's images that repeat, so that the encoder computes them once. Pure.

A *block* is the square of pixels that becomes one image token. A frame reuses a block that an
earlier frame has computed at the same place if they differ by no more than the camera's noise.
Blocks are compared only with computed ones, so slow change adds up until it counts.
"""

from collections.abc import Iterable
from math import gcd
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from coeld.engine.vision.tilings import Pixels

CELL_PIXELS: Final = 4
"""Squares with this side are averaged, which reduces noise. The distance of two blocks is the
largest difference of any square, so a small object counts as much as a large one."""
NOISE_MARGIN: Final = 3
"""A block has changed if its distance exceeds the noise by this factor. The noise is the lower
quartile of a frame's distances, so in screenshots every change counts."""
DISTANCE_MAX: Final = 12
"""A greater distance, of 255 levels, is never noise."""
CHANGED_SHARE_MAX: Final = 0.5
"""If more of a frame has changed, as at a cut or when the camera moves, it begins a new clip."""
BLOCKS_FACTOR_MAX: Final = 3
"""A clip has at most so many times the blocks of one frame, which bounds the encoder's memory."""
BYTES_MAX: Final = 12 << 20
"""Further frames may grow a clip's pixels to this size, which fits into one message to a peer."""


class Clip(NamedTuple):
    """Holds frames of one size, which the encoder computes in one pass. A tile is a clip of one."""

    blocks: NDArray[np.uint8]
    """The shape is (blocks, step, step, 3), in the order of their first use."""
    frames: NDArray[np.int64]
    """The shape is (frames, rows, columns). It has the index of the block at each place."""

    @classmethod
    def of(cls, pixels: Pixels, step: int) -> "Clip":
        """Cut a single frame into blocks of `step` pixels a side."""
        rows, columns = (side // step for side in pixels.shape[:2])
        blocks = pixels.reshape(rows, step, columns, step, 3).swapaxes(1, 2)
        frames = np.arange(rows * columns).reshape(1, rows, columns)
        return cls(blocks.reshape(-1, step, step, 3), frames)

    @property
    def borders(self) -> NDArray[np.int64]:
        """Return where each frame's new blocks begin, followed by the number of all blocks."""
        return np.append(0, np.maximum.accumulate(self.frames.max(axis=(1, 2))) + 1)

    @property
    def places(self) -> NDArray[np.int64]:
        """Return the place of each block in its frame, counted row by row."""
        return np.unique(self.frames, return_index=True)[1] % int(self.frames[0].size)

    @property
    def is_valid(self) -> bool:
        """Return whether all blocks are used, in order, and each in one place only."""
        used, first_uses = np.unique(self.frames, return_index=True)
        if self.frames.ndim != 3 or not np.array_equal(used, np.arange(len(self.blocks))):
            return False
        places = self.places[self.frames].reshape(len(self.frames), -1)
        return bool(
            (np.diff(first_uses) > 0).all() and (places == np.arange(places.shape[1])).all()
        )


def leading_clip(first: Pixels, later: Iterable[Pixels], step: int) -> Clip:
    """Return the clip of the first frame and of as many as continue it. All have the same size."""
    clip = Clip.of(first, step)
    bytes_max = min(BYTES_MAX, BLOCKS_FACTOR_MAX * first.nbytes)
    for pixels in later:
        longer = _continued(clip, Clip.of(pixels, step).blocks)
        if longer is None or longer.blocks.nbytes > bytes_max:
            break
        clip = longer
    return clip


def _continued(clip: Clip, blocks: NDArray[np.uint8]) -> Clip | None:
    """Return the clip with one more frame, or None if too much has changed."""
    distances = np.abs(_cells(clip.blocks) - _cells(blocks)[clip.places]).mean(axis=2).max(axis=1)
    earlier = clip.frames.reshape(len(clip.frames), -1)
    nearest = earlier[distances[earlier].argmin(axis=0), np.arange(len(blocks))]
    noise = float(np.quantile(distances[nearest], 0.25))
    changed = distances[nearest] > min(DISTANCE_MAX, NOISE_MARGIN * noise)
    if changed.mean() > CHANGED_SHARE_MAX:
        return None
    nearest[changed] = len(clip.blocks) + np.arange(changed.sum())
    frame = nearest.reshape(1, *clip.frames.shape[1:])
    return Clip(
        np.concatenate([clip.blocks, blocks[changed]]), np.concatenate([clip.frames, frame])
    )


def _cells(blocks: NDArray[np.uint8]) -> NDArray[np.float32]:
    """Return the mean colours of each block's squares, as (blocks, squares, 3)."""
    side = gcd(blocks.shape[1], CELL_PIXELS)
    lines = np.stack([blocks[:, at::side] for at in range(side)]).mean(0, np.float32)
    means: NDArray[np.float32] = np.stack([lines[:, :, at::side] for at in range(side)]).mean(0)
    return means.reshape(len(blocks), -1, 3)
