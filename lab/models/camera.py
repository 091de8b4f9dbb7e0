"""Draws the frames of a still camera facing a house, with sensor noise and JPEG artifacts."""

import io
from base64 import b64encode

import numpy as np
from PIL import Image, ImageDraw, ImageFilter

SIZE = 512, 384
NOISE_LEVELS = 3
"""This is the standard deviation of the sensor's noise, of 255 levels."""


def street(rng: np.random.Generator) -> Image.Image:
    """Return the empty scene. Its colours, positions and texture are random."""
    image = Image.new("RGB", SIZE, "skyblue")
    draw, house, tree = (
        ImageDraw.Draw(image),
        int(rng.integers(30, 140)),
        int(rng.integers(360, 450)),
    )
    draw.rectangle((0, 200, 512, 384), "olivedrab")
    draw.rectangle((0, 270, 512, 350), "dimgray")
    draw.rectangle((house, 120, house + 170, 240), str(rng.choice(["wheat", "white", "tan"])))
    draw.polygon((house - 15, 120, house + 85, 55, house + 185, 120), "saddlebrown")
    draw.rectangle((house + 70, 175, house + 100, 240), "sienna")
    for left in house + 18, house + 120:
        draw.rectangle((left, 145, left + 32, 180), "lightsteelblue", "black", 2)
    draw.rectangle((tree - 8, 150, tree + 8, 245), "saddlebrown")
    draw.ellipse((tree - 50, 70, tree + 50, 180), "darkgreen")
    grain = Image.fromarray(rng.integers(0, 256, SIZE[::-1], np.uint8)).convert("RGB")
    return Image.blend(image, grain.filter(ImageFilter.GaussianBlur(1.5)), 0.15)


def with_car(scene: Image.Image, left: int, colour: str) -> Image.Image:
    draw = ImageDraw.Draw(image := scene.copy())
    draw.rounded_rectangle((left + 20, 275, left + 78, 305), 9, "lightblue", colour, 4)
    draw.rounded_rectangle((left, 296, left + 100, 320), 7, colour)
    for wheel in left + 12, left + 68:
        draw.ellipse((wheel, 309, wheel + 20, 329), "silver", "black", 5)
    return image


def captured(image: Image.Image, rng: np.random.Generator) -> bytes:
    """Return the JPEG file that the camera sends."""
    noisy = rng.normal(np.asarray(image), NOISE_LEVELS).clip(0, 255).astype(np.uint8)
    Image.fromarray(noisy).save(file := io.BytesIO(), "JPEG", quality=80)
    return file.getvalue()


def passing_car(seed: int, frames: int = 8) -> list[bytes]:
    rng = np.random.default_rng(seed)
    scene, colour = street(rng), str(rng.choice(["red", "blue", "yellow"]))
    lefts = np.linspace(5, 405, frames, dtype=int).tolist()
    return [captured(with_car(scene, left, colour), rng) for left in lefts]


def content_part(jpeg: bytes) -> dict[str, object]:
    """Return a frame as Chat Completions takes it."""
    url = f"data:image/jpeg;base64,{b64encode(jpeg).decode()}"
    return {"type": "image_url", "image_url": {"url": url}}
