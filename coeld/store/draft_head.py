"""Describes a model's multi-token prediction (MTP) head in its manifest.

The head is one decoder layer (DeepSeek-V3, arXiv 2412.19437). From the model's normed hidden state
at one position and the embedding of the next token, it predicts the token after that. It shares the
model's embedding and LM head. With several residual streams it reads those before the final norm,
and projects each with the embedding.
"""

from coeld.store.shape import BlobRef, Record, Shape, tensor_bytes


class DraftHead(Record, frozen=True):
    """Names the blobs of an imported head."""

    shape: Shape
    """Describes a model that has only this layer."""
    trunk: BlobRef
    experts: tuple[BlobRef, ...]
    projection: BlobRef
    """Holds the matrix `input` (H, 2 H), which makes the layer's input of the embedding and the
    hidden state; their `embedding_norm` and `hidden_norm`; and `norm`, of the layer's output. With
    streams it also has `output_down` and `output_up`, as a model's head has."""

    def blobs(self) -> list[BlobRef]:
        return [self.projection, self.trunk, *self.experts]

    @property
    def bytes(self) -> int:
        """Returns its size in memory."""
        return sum(map(tensor_bytes, self.blobs()))
