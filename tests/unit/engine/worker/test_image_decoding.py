"""Image files as people have them decode like a clean one; others are refused by their cause."""

import io
import os
import struct
import subprocess
import sys
import zlib
from pathlib import Path

import numpy as np
import pytest
from PIL import ExifTags, Image, ImageOps

from coeld.engine.worker import image_decoding
from coeld.engine.worker.image_decoding import decode, measure
from coeld.errors import BadRequest
from coeld.host.memory import MemoryReading

SIZE = 96, 64
y, x = np.indices(SIZE[::-1])
CLEAN = Image.fromarray(np.stack([x * 2, y * 3, 255 - x - y], -1).astype(np.uint8))


def saved(image: Image.Image, kind: str, **options) -> bytes:
    image.save(file := io.BytesIO(), kind, **options)
    return file.getvalue()


def distance(data: bytes, expected: Image.Image = CLEAN) -> float:
    found = decode(data, expected.size).resize(expected.size)
    return float(np.abs(np.asarray(found, float) - np.asarray(expected.convert("RGB"))).mean())


def png_header(width: int, height: int) -> bytes:
    data = saved(CLEAN, "PNG")
    header = b"IHDR" + struct.pack(">II", width, height) + data[24:29]
    return data[:12] + header + struct.pack(">I", zlib.crc32(header)) + data[33:]


@pytest.mark.parametrize(
    "data",
    [
        pytest.param(saved(CLEAN, "JPEG", progressive=True, quality=95), id="progressive"),
        pytest.param(saved(CLEAN.convert("CMYK"), "JPEG", quality=95), id="CMYK"),
        pytest.param(saved(CLEAN.convert("RGBA"), "PNG"), id="alpha"),
        pytest.param(saved(CLEAN.quantize(256), "PNG"), id="palette"),
        pytest.param(saved(CLEAN, "WEBP", quality=95), id="WebP"),
        pytest.param(
            saved(CLEAN, "GIF", save_all=True, append_images=[CLEAN.rotate(180)]), id="GIF"
        ),
    ],
)
def test_every_format_gives_the_clean_image(data: bytes) -> None:
    assert measure(data) == SIZE
    assert distance(data) < 3.5


@pytest.mark.parametrize("kind", ["JPEG", "PNG", "WEBP"])
@pytest.mark.parametrize("orientation", range(1, 10))
def test_a_photo_is_turned_upright(kind: str, orientation: int) -> None:
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = orientation
    data = saved(CLEAN, kind, exif=exif)
    upright = ImageOps.exif_transpose(Image.open(io.BytesIO(data)))
    assert measure(data) == upright.size
    assert distance(data, upright) == 0


def test_grey_of_16_bits_is_scaled_and_transparency_is_white() -> None:
    grey = CLEAN.convert("L")
    assert distance(saved(Image.fromarray(np.asarray(grey).astype("<u2") * 257), "PNG"), grey) == 0
    white = Image.new("RGB", SIZE, "white")
    assert distance(saved(Image.new("RGBA", SIZE), "PNG"), white) == 0
    assert distance(saved(Image.new("P", SIZE), "PNG", transparency=0), white) == 0


@pytest.mark.parametrize(("kind", "size"), [("JPEG", (8400, 5600)), ("PNG", (1500, 1000))])
def test_a_large_image_is_reduced_while_it_is_decoded(kind: str, size: tuple[int, int]) -> None:
    data = saved(CLEAN.resize(size, Image.Resampling.NEAREST), kind, compress_level=1)
    assert 2 * SIZE[0] <= decode(data, SIZE).width < 4 * SIZE[0]
    assert distance(data) < 2


@pytest.mark.parametrize(
    ("data", "why"),
    [
        (b"\0\0\0\x18ftypheic" + bytes(100), "HEIC files are not supported"),
        (b"RIFF\0\0\0\0WAVEfmt " + bytes(100), "audio is not supported"),
        (saved(CLEAN, "TIFF"), "format that is not supported"),
        (b"\xff\xd8\xff" + bytes(50), "damaged"),
        (saved(CLEAN, "JPEG")[:-200], "damaged or incomplete"),
        (saved(CLEAN, "PNG")[:100], "damaged or incomplete"),
        (png_header(9000, 9000), "9000 × 9000 pixels, and the limit"),
        (png_header(60_000, 60_000), "more than 110 million"),
        (png_header(9000, 2), "one side is over 200 times"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_refusal_names_its_cause(data: bytes, why: str) -> None:
    with pytest.raises(BadRequest, match=why):
        decode(data, SIZE)


@pytest.mark.filterwarnings("ignore::UserWarning", "ignore::PIL.Image.DecompressionBombWarning")
@pytest.mark.parametrize("kind", ["JPEG", "PNG", "WEBP", "GIF"])
def test_random_damage_is_decoded_or_refused(kind: str) -> None:
    whole, refused = np.frombuffer(saved(CLEAN, kind, exif=Image.Exif()), np.uint8), 0
    for seed in range(60):
        rng, data = np.random.default_rng(seed), whole.copy()
        data[rng.integers(0, min(200, len(data)), 2)] = rng.integers(0, 256, 2)
        try:
            assert decode(data.tobytes(), SIZE).mode == "RGB", seed
        except BadRequest:
            refused += 1
    assert refused


HUNGRY = {
    "progressive": ("JPEG", {"progressive": True}),
    "lossy": ("WEBP", {"method": 0}),
    "lossless": ("WEBP", {"method": 0, "lossless": True}),
    "extended": ("WEBP", {"method": 0, "xmp": b"<x/>"}),
    "png": ("PNG", {"compress_level": 1}),
}
UNDER_LIMITS = """
import pathlib, resource, sys, psutil
from coeld.errors import BadRequest
from coeld.engine.worker.image_decoding import Image, decode
Image.init()
for path in pathlib.Path(sys.argv[1]).iterdir():
    data = path.read_bytes()
    for spare_mb in range(2, 100, 2):
        limit = psutil.Process().memory_info().vms + spare_mb * 10**6
        resource.setrlimit(resource.RLIMIT_AS, (limit, resource.RLIM_INFINITY))
        try:
            print(path.name, decode(data, (96, 64)).mode)
            break
        except BadRequest as exc:
            print(path.name, exc)
"""


@pytest.fixture(scope="module")
def hungry(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder, image = tmp_path_factory.mktemp("hungry"), Image.new("RGB", (1600, 1200), "teal")
    for name, (kind, options) in HUNGRY.items():
        image.save(folder / name, kind, **options)
    return folder


def test_an_allocation_that_fails_is_reported_as_lack_of_memory(hungry: Path) -> None:
    command = [sys.executable, "-c", UNDER_LIMITS, str(hungry)]
    own_mappings = os.environ | {"MALLOC_MMAP_THRESHOLD_": "65536"}  # no reuse between files
    done = subprocess.run(command, capture_output=True, text=True, check=True, env=own_mappings)
    outcomes = "there is not enough memory to decode it. Send it smaller.", "RGB"
    assert set(done.stdout.splitlines()) == {f"{n} {one}" for n in HUNGRY for one in outcomes}


@pytest.mark.parametrize("name", HUNGRY)
def test_a_file_is_refused_before_it_exceeds_the_available_memory(
    hungry: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setattr(
        image_decoding, "read_memory", lambda: MemoryReading(10**9, 5 * 10**6, 0, True)
    )
    assert decode(saved(CLEAN, HUNGRY[name][0], **HUNGRY[name][1]), SIZE).size == SIZE
    with pytest.raises(BadRequest, match="not enough memory"):
        decode((hungry / name).read_bytes(), SIZE)
