"""Describes a model's vision encoder in its manifest.

The encoder is an ONNX graph whose weights are external data, a blob for each layer. It takes the
`patches` of one tile, uint8 (n, patch * patch * 3), and their `positions`, int64 (n, 2) as row and
column, with the `merge` × `merge` patches of each token next to each other. It gives `embeddings`,
float32 (tokens, hidden size of the language model).
"""

from typing import Annotated, Final, Literal

from msgspec import Meta

from coeld.store.shape import BlobRef, Count, Record

Family = Literal["idefics3", "qwen3_5", "gemma4"]
Small = Annotated[int, Meta(ge=1, le=256)]
Section = Annotated[int, Meta(ge=0, le=256)]

IMAGE_TOKEN: Final[dict[Family, str]] = {
    "idefics3": "<image>",
    "qwen3_5": "<|image_pad|>",
    "gemma4": "<|image|>",
}
"""The language model reads an image embedding in place of this token."""


class Tower(Record, frozen=True, kw_only=True):
    """Holds the sizes of an encoder, and how the language model reads its output."""

    family: Family
    layers: Small
    hidden: Count
    width: Count
    """Counts the neurons of the feed-forward block."""
    patch: Small
    """A patch has this many pixels along each side."""
    merge: Small
    pixels_min: Count
    pixels_max: Count
    """The processor scales an image to between these sizes. For Idefics3 they are the squares of a
    tile's side and of an image's longer side."""
    bidirectional: bool = False
    rope_sections: tuple[Section, Section] = (0, 0)
    """ImageSpan in coeld.engine.model.batch explains these."""

    @property
    def step(self) -> int:
        """Returns the pixels along each side of a token."""
        return self.patch * self.merge


class Vision(Record, frozen=True):
    """Names the blobs of an imported encoder."""

    tower: Tower
    graph: BlobRef
    weights: tuple[BlobRef, ...]

    def blobs(self) -> list[BlobRef]:
        return [self.graph, *self.weights]

    @property
    def bytes(self) -> int:
        return sum(ref.bytes for ref in self.blobs())
