"""A pipeline stage on another device: hidden states go there and come back."""

import contextlib
import time
from collections.abc import Sequence
from typing import Final

from coeld.common.compression.rows import Rows, encode_for, kl_of_hop
from coeld.common.errors import FrameError, PeerError
from coeld.common.ids import NodeId
from coeld.common.routes import Span
from coeld.engine.batch import TOKEN_MASK, Batch, Opening, Usage
from coeld.engine.distributed import frames
from coeld.engine.distributed.rank import Local

LARGE_BYTES: Final = 1 << 14
"""Smaller transfers say nothing about a link's speed."""


class RemoteStage:
    """A coeld.engine.batch.Stage. Embedding and LM head run here, so only activations travel."""

    def __init__(self, local: Local, span: Span[NodeId], resume: bool) -> None:
        self._runner, self._peers, self._span = local.runner, local.peers, span
        with contextlib.ExitStack() as opened:
            self._peer = opened.enter_context(local.peers.connect([span.device])[0])
            self._call(frames.Lead(span.first, span.stop, resume))
            opened.pop_all()

    def open(self, opening: Opening) -> list[int]:
        cached = self._call(frames.Open(opening)).cached
        if len(cached) != len(opening.sequences):
            raise FrameError("a reply for other sequences")
        return [*cached]

    def forward(self, batch: Batch, hidden: Rows | None, usage: Usage) -> Rows:
        shape, segments, started_s = self._runner.shape, batch.segments, time.monotonic()
        if hidden is None:
            hidden = self._runner.embed([k & TOKEN_MASK for each in segments for k in each.keys])
        last = self._span.stop == shape.layers
        rows = sum(segment.outputs for segment in segments) if last else len(hidden)
        coded = encode_for(self._peers.links.get(self._span.device), hidden, batch.error)
        sent = frames.pack_rows(hidden, coded)
        reply = self._call(frames.Forward(batch._replace(logits=False), sent), 8 * hidden.size)
        out, took_s = (
            frames.unpack_rows(reply.output, rows, shape.hidden),
            time.monotonic() - started_s,
        )
        assert reply.output is not None
        self._peers.count_pass(self._peer, took_s, len(sent.data) >= LARGE_BYTES)
        usage.wait_s += (computed_s := min(took_s, reply.computed_us / 1e6))
        usage.wire_s += took_s - computed_s
        usage.sent_bytes += len(sent.data)
        usage.received_bytes += len(reply.output.data)
        usage.values += hidden.size + out.size
        usage.kl_sum += len(hidden) * kl_of_hop(sent.error, reply.output.error)
        gpu_calls = self._runner.gpu.calls
        if last and batch.logits:
            out = self._runner.logits(out)
            usage.trunk_s += time.monotonic() - started_s - took_s
        usage.gpu_passes += reply.gpu or self._runner.gpu.calls > gpu_calls
        return out

    def free(self, sequences: Sequence[int]) -> None:
        self._peer.tell(frames.Free([*sequences]))
        with contextlib.suppress(PeerError):  # the next request will show it
            self._peer.flush()

    def abort(self) -> None:
        self._peer.hang_up()

    def close(self) -> None:
        self._peer.close()

    def _call(self, request: frames.Request, output_bytes: int = 0) -> frames.Reply:
        self._peer.ask(request, output_bytes)
        self._peer.pump()
        return self._peers.replies([self._peer])[0]
