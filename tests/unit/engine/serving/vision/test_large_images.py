"""Each family's large images get its maker's resolution, from a client's body to their tokens."""

import base64
import io
from functools import cache

import pytest
from msgspec.structs import replace
from PIL import Image

from coeld.engine.serving.vision.images import Images
from coeld.store.image_sizes import SMALL_PIXELS, large_image_costs
from coeld.store.store import Store
from coeld.store.vision import IMAGE_TOKEN, Tower
from coeld.wire.requests import Relayed
from lab.models.tiny_vision import write_seeing
from tests.harness.open_models import opened
from tests.harness.protocols import exchange_of
from tests.harness.towers import E2B, QWEN, SMOLVLM
from tests.harness.vision import add

SMALL, LARGEST_SMALL, FULL_HD, ULTRA_HD = (640, 480), (800, 500), (1920, 1080), (3840, 2160)


@pytest.fixture(scope="module")
def images(tmp_path_factory) -> Images:
    folder = tmp_path_factory.mktemp("large")
    add(store := Store(folder / "store"), write_seeing(folder / "source", "idefics3"))
    return opened(store).text.images


@cache
def url_of(size: tuple[int, int]) -> str:
    Image.new("L", size).save(file := io.BytesIO(), "JPEG")
    return f"data:image/jpeg;base64,{base64.b64encode(file.getvalue()).decode()}"


def part(size: tuple[int, int], detail: str | None = None) -> dict:
    return {"type": "image_url", "image_url": {"url": url_of(size), "detail": detail}}


def tokens_of(
    images: Images,
    tower: Tower,
    *parts: dict,
    protocol: str = "chat",
    context_tokens: int = 1 << 17,
    setting: int = 0,
    **fields,
) -> list[int]:
    """Return each image's tokens, as a coordinator finds them for an entry with enough memory."""
    images._vision = replace(images.vision, tower=tower)
    body = {
        "input" if protocol == "responses" else "messages": [{"role": "user", "content": parts}]
    }
    ask = replace(
        exchange_of(protocol, {"model": "tiny", **body}).parsed.asks[0],
        large_image_pixels_max=0 if setting else large_image_costs(images.vision)[0][0],
        relayed=Relayed(context_tokens=context_tokens, image_pixels_max=setting or SMALL_PIXELS),
        **fields,
    )
    files = images.read(ask, context_tokens)[1].values()
    counts = [file.tiling.markup.count(IMAGE_TOKEN[tower.family]) for file in files]
    assert counts == [file.tokens for file in files]
    return counts


@pytest.mark.parametrize(
    ("tower", "small", "large", "low"),
    [(SMOLVLM, 64, 448, 64), (E2B, 130, 264, 120), (QWEN, 300, 2040, 364)],
    ids=["idefics3", "gemma4", "qwen3_5"],
)
def test_only_large_images_without_a_low_detail_grow(images, tower, small, large, low) -> None:
    parts = part(SMALL, "high"), part(FULL_HD), part(FULL_HD, "high"), part(FULL_HD, "low")
    assert tokens_of(images, tower, *parts) == [small, large, large, low]
    assert tokens_of(images, tower, *parts, setting=400_000) == [small, low, low, low]
    assert 0.9 * large < tokens_of(images, tower, part(ULTRA_HD))[0] <= large
    border = part(LARGEST_SMALL)
    assert tokens_of(images, tower, border) == tokens_of(images, tower, border, setting=400_000)


def test_a_low_detail_lowers_a_setting_and_never_raises_it(images) -> None:
    parts = part(FULL_HD), part(FULL_HD, "low")
    assert tokens_of(images, QWEN, *parts, setting=1 << 22) == [2040, 364]
    assert tokens_of(images, QWEN, *parts, setting=100_000) == [91, 91]


def test_the_responses_api_has_the_detail_beside_the_image(images) -> None:
    image = {"type": "input_image", "image_url": url_of(FULL_HD)}
    parts = image | {"detail": "low"}, image | {"detail": "auto"}
    assert tokens_of(images, E2B, *parts, protocol="responses") == [120, 264]


@pytest.mark.parametrize(("context_tokens", "tokens"), [(8160, 2040), (8159, 966), (256, 364)])
def test_large_images_leave_half_of_the_context(images, context_tokens: int, tokens: int) -> None:
    parts = part(FULL_HD), part(FULL_HD)
    assert tokens_of(images, QWEN, *parts, context_tokens=context_tokens) == [tokens] * 2
