"""Which blocks of a camera's frames count as changed, and where a clip ends."""

import io

import numpy as np
import pytest
from PIL import Image

from coeld.engine.vision.clips import BLOCKS_FACTOR_MAX, DISTANCE_MAX, Clip, leading_clip
from lab.models.camera import captured, street

STEP = 64
GREY = np.full((256, 256, 3), 100, np.uint8)


def clip_of(frames) -> Clip:
    clip = leading_clip(frames[0], frames[1:], STEP)
    assert clip.is_valid
    return clip


def painted(pixels: np.ndarray, where, value) -> np.ndarray:
    (copy := pixels.copy())[where] = value
    return copy


@pytest.mark.parametrize("seed", range(3))
def test_noise_is_ignored_and_a_small_object_in_one_frame_is_not(seed: int) -> None:
    scene = np.asarray(street(rng := np.random.default_rng(seed)))
    frames = scene, painted(scene, np.s_[290:295, 90:95], 200), scene
    files = [captured(Image.fromarray(each), rng) for each in frames]
    clip = clip_of([np.asarray(Image.open(io.BytesIO(file))) for file in files])
    assert np.argwhere(clip.frames != clip.frames[0]).tolist() == [[1, 4, 1]]


def test_in_a_screenshot_one_pixel_counts() -> None:
    assert clip_of([GREY, painted(GREY, (70, 9, 0), 101)]).places[16:].tolist() == [4]


def test_slow_change_adds_up() -> None:
    assert len(clip_of([GREY + 2 * at for at in range(20)]).frames) == DISTANCE_MAX // 2 + 1


def test_a_cut_ends_a_clip() -> None:
    assert len(clip_of([GREY, GREY, ~GREY, GREY]).frames) == 2


def test_a_clip_is_bounded_and_holds_its_frames() -> None:
    frames = [painted(GREY, np.s_[:STEP], 10 * at) for at in range(20)]
    clip = clip_of(frames)
    assert len(clip.blocks) == BLOCKS_FACTOR_MAX * 16
    for pixels, frame in zip(frames, clip.frames, strict=False):
        assert np.array_equal(clip.blocks[frame.ravel()], Clip.of(pixels, STEP).blocks)
