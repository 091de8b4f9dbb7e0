"""Finds the parts of a request's images that repeat, so that the encoder computes them once. Pure.

A *block* is the square of pixels that becomes one image token. A frame reuses a block that an
earlier frame has computed at the same place if they differ by no more than the camera's noise.
Blocks are compared only with computed ones, so slow change adds up until it counts. Every limit
here can only cause more blocks to be computed.

Patches are fused only between frames, and all tokens are kept. Dropping repeated tokens, as vLLM's
EVS does, costs SmolVLM more than any useful budget. Within one image, a threshold that preserves
text gains nothing on photos.
"""

from collections.abc import Iterable
from itertools import islice
from math import gcd
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from coeld.engine.serving.vision.tilings import Pixels
from coeld.store.vision import Tower

DISTANCE_MAX_BY_CELL: Final = {4: 12, 16: 4}
"""Blocks are compared by the mean colours of square cells: small cells show small objects, and
large ones faint objects. Their distance is the largest difference in any cell and channel. This
maps a cell's side in pixels to the largest distance that can be noise, of 255 levels."""
FULL_CONTRAST: Final = 32
"""In frames whose standard deviation is lower, the limits on noise and drift shrink with it."""
DRIFT_MAX: Final = 4
"""The brightness of a whole frame may drift by so many levels."""
NOISE_MARGIN: Final = 3
"""A block has changed if its distance exceeds the noise by this factor. The noise is the lower
quartile of a frame's distances."""
FRAMES_MAX: Final = 4
"""A reused embedding has attended to an earlier frame, so the loss grows with a clip's length.
This also bounds the encoder's memory."""
CHANGED_SHARE_MAX: Final = 0.5
"""If more of a frame has changed, as at a cut or when the camera moves, it begins a new clip."""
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


def clip_inputs(tower: Tower, clip: Clip) -> dict[str, NDArray[np.generic]]:
    """Return the inputs of coeld.engine.worker.clip_graph, without frames that add no block."""
    merge, patch, area = tower.merge, tower.patch, tower.merge**2
    patches = clip.blocks.reshape(-1, merge, patch, merge, 3 * patch).swapaxes(2, 3)
    corners = merge * np.stack(np.divmod(clip.places, clip.frames.shape[2]), axis=1)
    positions = corners[:, None] + np.indices((merge, merge)).reshape(2, area).T
    borders = area * clip.borders
    frames = np.flatnonzero(np.diff(borders))
    seen = area * clip.frames[frames, ..., None] + np.arange(area)
    return {
        "patches": patches.reshape(-1, 3 * patch**2),
        "positions": positions.reshape(-1, 2),
        "frame_count": np.array(len(frames)),
        "frame_starts": borders[frames, None],
        "frame_stops": borders[frames + 1, None],
        "frame_patches": seen.reshape(len(frames), -1),
    }


def leading_clip(first: Pixels, later: Iterable[Pixels], step: int) -> Clip:
    """Return the clip of the first frame and of as many as continue it. All have the same size."""
    clip = Clip.of(first, step)
    for pixels in islice(later, FRAMES_MAX - 1):
        longer = _continued(clip, Clip.of(pixels, step).blocks)
        if longer is None or longer.blocks.nbytes > BYTES_MAX:
            break
        clip = longer
    return clip


def _continued(clip: Clip, blocks: NDArray[np.uint8]) -> Clip | None:
    """Return the clip with one more frame, or None if too much has changed."""
    reused = np.full(len(blocks), -1)
    for earlier in clip.frames.reshape(len(clip.frames), -1):
        reused = np.where((reused < 0) & _unchanged(clip.blocks[earlier], blocks), earlier, reused)
    changed = reused < 0
    if changed.mean() > CHANGED_SHARE_MAX:
        return None
    reused[changed] = len(clip.blocks) + np.arange(changed.sum())
    frame = reused.reshape(1, *clip.frames.shape[1:])
    return Clip(
        np.concatenate([clip.blocks, blocks[changed]]), np.concatenate([clip.frames, frame])
    )


def _unchanged(before: NDArray[np.uint8], after: NDArray[np.uint8]) -> NDArray[np.bool_]:
    """Return which blocks of two frames differ only by noise and by a drift of the exposure."""
    differences = (after.astype(np.int16) - before).reshape(len(after), -1)
    drift = float(np.median(differences))
    if (differences == drift).mean() >= 0.5:  # no noise, as in screenshots
        return np.asarray(~differences.any(axis=1))
    unchanged = np.ones(len(after), np.bool_)
    for side, distance_max in DISTANCE_MAX_BY_CELL.items():
        old, new = _cells(before, side), _cells(after, side)
        contrast = min(float(cells.std(axis=(0, 1)).max()) for cells in (old, new))
        scale = min(1.0, contrast / FULL_CONTRAST)
        distances = np.abs(new - old - drift).max(axis=(1, 2))
        noise = float(np.quantile(distances, 0.25))
        unchanged &= distances <= min(scale * distance_max, NOISE_MARGIN * noise)
        unchanged &= abs(drift) <= scale * DRIFT_MAX
    return unchanged


def _cells(blocks: NDArray[np.uint8], side_max: int) -> NDArray[np.float32]:
    """Return the mean colours of each block's cells, as (blocks, cells, 3)."""
    side = gcd(blocks.shape[1], side_max)
    lines = np.stack([blocks[:, at::side] for at in range(side)]).mean(0, np.float32)
    means: NDArray[np.float32] = np.stack([lines[:, :, at::side] for at in range(side)]).mean(0)
    return means.reshape(len(blocks), -1, 3)
