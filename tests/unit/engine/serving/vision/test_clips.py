"""Which blocks of a camera's frames count as changed, and where a clip ends."""

import io

import numpy as np
import pytest
from PIL import Image

from coeld.engine.serving.vision.clips import FRAMES_MAX, Clip, leading_clip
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


def filmed(scene: np.ndarray, rng) -> np.ndarray:
    image = Image.fromarray(scene.round().clip(0, 255).astype(np.uint8))
    return np.asarray(Image.open(io.BytesIO(captured(image, rng))))


def computed(before: np.ndarray, after: np.ndarray) -> np.ndarray:
    """Return for each pixel of the second frame whether the encoder sees it."""
    frames = clip_of([before, after]).frames
    new = frames[1] != frames[0] if len(frames) == 2 else frames[0] >= 0
    return new.repeat(STEP, 0).repeat(STEP, 1)


@pytest.mark.parametrize("seed", range(3))
def test_noise_is_ignored_and_a_small_object_in_one_frame_is_not(seed: int) -> None:
    scene = np.asarray(street(rng := np.random.default_rng(seed)))
    frames = scene, painted(scene, np.s_[290:295, 90:95], 200), scene
    clip = clip_of([filmed(each, rng) for each in frames])
    changed = np.argwhere(clip.frames != clip.frames[0]).tolist()
    assert [1, 4, 1] in changed
    assert [2, 4, 1] not in changed
    assert len(changed) <= 5  # of 96: JPEG is noisiest at coloured edges, which count in doubt


def test_in_a_screenshot_one_pixel_counts() -> None:
    assert clip_of([GREY, painted(GREY, (70, 9, 0), 101)]).places[16:].tolist() == [4]


@pytest.mark.parametrize("seed", range(24))
def test_a_faint_object_is_computed_in_any_light_and_under_drift(seed: int) -> None:
    rng = np.random.default_rng(seed)
    light = rng.choice([1, 1, 0.5, 0.2, 0.05])
    scene = np.asarray(street(rng)) * light
    drifted = scene + rng.uniform(-4, 4) if seed % 2 else scene * rng.uniform(0.97, 1.03)
    (top, left), (height, width) = 32 * rng.integers(0, 6, 2), 32 * rng.integers(1, 14, 2)
    where = np.s_[top : top + height, left : left + width]
    same_luma = 1, -0.51, 0
    colour = rng.choice([(1, 1, 1), (-1, -1, -1), (1, 0, 0), (0, 0, 1), same_luma])
    drifted[where] += colour * light * rng.uniform(14, 30)
    assert computed(filmed(scene, rng), filmed(drifted, rng))[where].all(), f"{seed=}"


@pytest.mark.parametrize("drift", [-3, 3])
def test_drift_alone_is_ignored(drift: int) -> None:
    scene = np.asarray(street(rng := np.random.default_rng(0)), float)
    assert computed(filmed(scene, rng), filmed(scene + drift, rng)).mean() < 0.1


@pytest.mark.parametrize("seed", range(3))
def test_unrelated_dark_pictures_are_not_fused(seed: int) -> None:
    rng = np.random.default_rng(seed)
    pictures = [np.asarray(street(rng).rotate(angle)) * 0.04 for angle in (0, 180)]
    assert computed(*(filmed(each, rng) for each in pictures)).all(), f"{seed=}"


@pytest.mark.parametrize("seed", range(12))
def test_screenshots_are_compared_exactly(seed: int) -> None:
    rng = np.random.default_rng(seed)
    lines, width = 4 * rng.integers(0, 64, rng.choice([1, 2, 12])), rng.integers(1, 257)
    colour = 100 + rng.choice([1, 10, 150])
    before, after = (painted(GREY, np.s_[lines + down, :width], colour) for down in (0, 2))
    assert computed(before, after)[(before != after).any(axis=2)].all(), f"{seed=}"


def test_slow_change_adds_up() -> None:
    scene = np.asarray(street(rng := np.random.default_rng(0)), float)
    assert len(clip_of([filmed(scene + 3 * at, rng) for at in range(4)]).frames) == 2


def test_a_cut_ends_a_clip() -> None:
    assert len(clip_of([GREY, GREY, ~GREY, GREY]).frames) == 2


def test_a_clip_is_bounded_and_holds_its_frames() -> None:
    frames = [painted(GREY, np.s_[:STEP], 10 * at) for at in range(20)]
    clip = clip_of(frames)
    assert len(clip.frames) == FRAMES_MAX
    for pixels, frame in zip(frames, clip.frames, strict=False):
        assert np.array_equal(clip.blocks[frame.ravel()], Clip.of(pixels, STEP).blocks)
