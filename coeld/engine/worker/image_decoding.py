"""Decodes untrusted image files to upright RGB, in at most about 300 MB."""

import io
import mmap
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import product
from typing import Final

import numpy as np
from numpy.typing import NDArray
from PIL import ExifTags, Image, UnidentifiedImageError

from coeld.engine.model.worker_messages import Size
from coeld.errors import BadRequest
from coeld.host.memory import read_memory
from coeld.store.vision import Tower

PIXELS_MAX: Final = {"JPEG": 110_000_000, "PNG": 51_000_000, "GIF": 51_000_000, "WEBP": 17_000_000}
"""The limits follow from what each format's decoder holds per pixel. A progressive JPEG counts as a
PNG."""
WEBP_PIXEL_BYTES: Final = 16
"""This covers two canvases in libwebp, the frame that it returns, and Pillow's image."""
ASPECT_MAX: Final = 200
REDUCING_GAP: Final = 2
"""Cheap scaling stops at this multiple of the wanted size."""
STRIP_ROWS: Final = 64
TRANSPOSES: Final = {
    2: Image.Transpose.FLIP_LEFT_RIGHT,
    3: Image.Transpose.ROTATE_180,
    4: Image.Transpose.FLIP_TOP_BOTTOM,
    5: Image.Transpose.TRANSPOSE,
    6: Image.Transpose.ROTATE_270,
    7: Image.Transpose.TRANSVERSE,
    8: Image.Transpose.ROTATE_90,
}
"""Maps each EXIF orientation to what undoes it. From 5 on, width and height change places."""
DAMAGE: Final = (OSError, ValueError, SyntaxError, EOFError, IndexError)
"""Pillow raises these for a damaged file."""
CONVERT: Final = "Send it as JPEG, PNG, WebP or GIF."

Image.MAX_IMAGE_PIXELS = PIXELS_MAX["JPEG"]


def measure(data: bytes) -> Size:
    """Read the upright size from the header alone. Raises BadRequest."""
    with _opened(data) as image:
        return _turned(image.size, _orientation(image))


def decode(data: bytes, wanted: Size) -> Image.Image:
    """Return the first frame, with transparency as white. One that is much larger than `wanted` is
    reduced on the way. Raises BadRequest."""
    with _opened(data) as image:
        orientation = _orientation(image)
        width, height = (REDUCING_GAP * side for side in _turned(wanted, orientation))
        values = image.width * image.height * len(image.getbands())
        coefficient_bytes = 2 * values if image.info.get("progressive") else 0
        image.draft(None, (width, height))
        pixel_bytes = 1 if image.mode in ("1", "L", "P") else 4
        _require_memory(coefficient_bytes + image.width * image.height * pixel_bytes)
        factor = max(1, min(image.width // width, image.height // height))
        rgb = _reduced(image, factor)
    return rgb.transpose(TRANSPOSES[orientation]) if orientation in TRANSPOSES else rgb


def cut(
    tower: Tower, sizes: Sequence[Size], tile: Size, image: Image.Image
) -> list[NDArray[np.uint8]]:
    """Scale to each size in turn. Return the tiles, in the order of the prompt."""
    resample = Image.Resampling.LANCZOS if tower.family == "idefics3" else Image.Resampling.BICUBIC
    for size in sizes:
        image = image.resize(size, resample)
    pixels, (width, height) = np.asarray(image), tile
    corners = product(range(0, image.height, height), range(0, image.width, width))
    tiles = [pixels[top : top + height, left : left + width] for top, left in corners]
    return [*tiles, np.asarray(image.resize(tile, resample))] if len(tiles) > 1 else tiles


@contextmanager
def _opened(data: bytes) -> Iterator[Image.Image]:
    try:
        if size := _webp_size(data):  # its decoder allocates when the file is opened
            _check_size("WEBP", size)
            _require_memory(size[0] * size[1] * WEBP_PIXEL_BYTES + len(data))
        with Image.open(io.BytesIO(data), formats=[*PIXELS_MAX]) as image:
            _check_size("PNG" if image.info.get("progressive") else image.format, image.size)
            yield image
    except UnidentifiedImageError:
        raise BadRequest(_unreadable(data)) from None
    except (Image.DecompressionBombError, Image.DecompressionBombWarning):
        raise _too_large("more than 110 million", PIXELS_MAX["JPEG"]) from None
    except MemoryError:
        raise BadRequest("there is not enough memory to decode it. Send it smaller.") from None
    except DAMAGE as exc:
        raise BadRequest(f"the file is damaged or incomplete ({exc}). Send it again.") from exc


def _require_memory(size_bytes: int) -> None:
    """Raises MemoryError before a decoder runs out of memory. libjpeg and libwebp would report that
    as damage, and in a control group the kernel would kill the worker."""
    if size_bytes > read_memory().available_bytes:
        raise MemoryError
    try:
        mmap.mmap(-1, size_bytes + 1, mmap.MAP_PRIVATE).close()  # ulimit, strict overcommit
    except OSError as exc:
        raise MemoryError from exc


def _webp_size(data: bytes) -> Size | None:
    """Reads the header (RFC 9649). Returns None for any other file."""

    def bits(byte: int, first: int, count: int) -> int:
        return (int.from_bytes(data[byte : byte + 4], "little") >> first) % (1 << count)

    match data[8:16]:
        case b"WEBPVP8 ":
            return bits(26, 0, 14), bits(28, 0, 14)
        case b"WEBPVP8L":
            return bits(21, 0, 14) + 1, bits(21, 14, 14) + 1
        case b"WEBPVP8X":
            return bits(24, 0, 24) + 1, bits(27, 0, 24) + 1
    return None


def _unreadable(data: bytes) -> str:
    if data[8:12] == b"WAVE":  # Ollama's clients send sound among the images
        return "audio is not supported. Transcribe it first, and send the text."
    if data[4:8] == b"ftyp":
        return f"{'AVIF' if data[8:11] == b'avi' else 'HEIC'} files are not supported. {CONVERT}"
    return f"the data is damaged, or in a format that is not supported. {CONVERT}"


def _check_size(kind: str | None, size: Size) -> None:
    most, shown = PIXELS_MAX.get(kind or "", PIXELS_MAX["JPEG"]), "{} × {}".format(*size)
    if size[0] * size[1] > most:
        raise _too_large(shown, most)
    if max(size) > ASPECT_MAX * min(size):
        raise BadRequest(
            f"at {shown} pixels, one side is over {ASPECT_MAX} times the other. Crop it."
        )


def _too_large(size: str, most: int) -> BadRequest:
    return BadRequest(
        f"it has {size} pixels, and the limit for such a file is {most // 10**6} million. "
        "Scale it down."
    )


def _orientation(image: Image.Image) -> int:
    """Read the EXIF orientation by the base class's method, since PNG's would decode the image."""
    with suppress(*DAMAGE):
        found = Image.Image.getexif(image).get(ExifTags.Base.Orientation)
        return found if type(found) is int and found in TRANSPOSES else 1
    return 1


def _turned(size: Size, orientation: int) -> Size:
    return (size[1], size[0]) if orientation >= 5 else size


def _reduced(image: Image.Image, factor: int) -> Image.Image:
    """Scale down strip by strip, since converting a whole image would take several copies of it."""
    rgb = Image.new("RGB", (-(-image.width // factor), -(-image.height // factor)))
    for top in range(0, rgb.height, STRIP_ROWS):
        bottom = min(image.height, (top + STRIP_ROWS) * factor)
        strip = image.crop((0, top * factor, image.width, bottom))
        rgb.paste(_on_white(strip).reduce(factor), (0, top))
    return rgb


def _on_white(image: Image.Image) -> Image.Image:
    if image.mode.startswith("I"):  # 16 bits of grey, which `convert` would clip
        image = Image.fromarray((np.asarray(image) >> 8).astype(np.uint8))
    if image.has_transparency_data:
        white = Image.new("RGBA", image.size, "white")
        image = Image.alpha_composite(white, image.convert("RGBA"))
    return image.convert("RGB")
