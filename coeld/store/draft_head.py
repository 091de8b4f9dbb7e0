"""Describes a model's multi-token prediction (MTP) head in its manifest.

The head is one decoder layer (DeepSeek-V3, arXiv 2412.19437). From the model's normed hidden state
at one position and the embedding of the next token, it predicts the token after that. It shares the
model's embedding and LM head. With several residual streams it reads those before the final norm,
and projects each with the embedding.
"""

import hashlib

from coeld.sizing.lot_sets import LotSet, members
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

    def lots(self, experts: int, last: LotSet) -> LotSet:
        """Returns the head's lots on a device that has `last` of the `experts` lots of the model's
        last layer. That is the same part of both, although they may be sliced differently."""
        count = self.shape.experts
        return sum((last >> at * experts // count & 1) << at for at in range(count))

    def blobs_for(self, experts: int, last: LotSet) -> list[BlobRef]:
        """Returns the blobs that such a device needs."""
        own = members(self.lots(experts, last), self.shape.experts)
        return [self.projection, self.trunk, *(self.experts[lot.expert] for lot in own)]

    @property
    def digest(self) -> str:
        """Identifies its weights, which the model's hash leaves out."""
        return hashlib.sha256("".join(ref.sha256 for ref in self.blobs()).encode()).hexdigest()

    @property
    def bytes(self) -> int:
        """Returns its size in memory."""
        return sum(map(tensor_bytes, self.blobs()))
