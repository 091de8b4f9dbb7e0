"""Calls a pipeline stage on another device: hidden states go there and come back."""

import contextlib
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final

import numpy as np

from coeld.compression.rows import Rows, encode_for, kl_of_hop
from coeld.engine.model.batch import (
    TOKEN_MASK,
    Batch,
    DraftOutput,
    DraftStep,
    FetchOrder,
    Opening,
    Usage,
)
from coeld.engine.model.progress import PROGRESS
from coeld.engine.parallel.rank import Local
from coeld.engine.parallel.transport import frames
from coeld.engine.parallel.transport.link_timer import Waits
from coeld.errors import FrameError, NotFinite, Overflowed, PeerError
from coeld.wire.layout import StageBlocks, leader

LARGE_BYTES: Final = 1 << 14
"""Smaller transfers say nothing about a link's speed."""


class RemoteStage:
    """Works like a coeld.engine.model.batch.Stage, but the next batch is sent before the last has
    come back, so the device does not idle for a round trip. Embedding and LM head run here."""

    def __init__(self, local: Local, stage: StageBlocks, requantized: tuple[int, ...]) -> None:
        self._runner, self._peers, self._layers = local.runner, local.peers, stage[0].layers
        self._draft_head, self._replied_s = local.draft_head, 0.0
        self.offloads = False
        self._draft_bytes = 0
        """Drafts have moved this much since the last batch, and count for the next."""
        with contextlib.ExitStack() as opened:
            self._peer = opened.enter_context(local.peers.connect([leader(stage, local.me)])[0])
            self._receiver = opened.enter_context(ThreadPoolExecutor(1, "stage", PROGRESS.helper()))
            self.native = self._call(frames.Lead(stage, requantized)).native
            self._opened = opened.pop_all()

    def open(self, opening: Opening) -> list[int]:
        reply = self._call(frames.Open(opening))
        if len(reply.cached) != len(opening.sequences):
            raise FrameError("a reply for other sequences")
        self.offloads = reply.offloads
        return [*reply.cached]

    def fetch(self, order: FetchOrder) -> set[int]:
        return {*self._call(frames.FetchPages(order)).fetching}

    def submit(
        self, batch: Batch, hidden: Rows | None, usage: Usage, inline: bool
    ) -> Callable[[], Rows]:
        """Send a batch. With `inline`, nothing else is sent until the caller has waited for its
        outputs."""
        started_s, segments = time.monotonic(), batch.segments
        if hidden is None:
            hidden = self._runner.embed([k & TOKEN_MASK for each in segments for k in each.keys])
        if not np.isfinite(hidden).all():
            raise Overflowed("this device has computed NaN or infinity")
        errors = batch.hop_errors(self._layers, self._layers.start)
        coded = encode_for(self._peers.links.get(self._peer.node), hidden, errors)
        sent = frames.pack_rows(hidden, coded)
        output_bytes = 8 * len(hidden) * self._runner.shape.residual_width
        request_bytes = self._send(frames.Forward(batch._replace(logits=False), sent), output_bytes)
        usage.activation_bytes += request_bytes + self._draft_bytes
        self._draft_bytes = 0
        outputs = partial(self._outputs, batch, sent, usage, started_s)
        return outputs if inline else self._receiver.submit(outputs).result

    def open_draft_head(self, digest: str) -> bool:
        return self._call(frames.OpenDraftHead(digest)).has_draft_head

    def draft(self, step: DraftStep, inputs: Rows) -> DraftOutput:
        layer, width = self._draft_head.layer, inputs.shape[1]
        assert layer is not None
        request = frames.Draft(DraftStep(step.position), frames.pack_rows(inputs))
        self._draft_bytes += self._send(request, 8 * width) + 4 * width
        try:
            hidden = frames.unpack_rows(self._reply().output, 1, width)
        except NotFinite as exc:
            raise Overflowed(str(exc), self._peer.node) from exc
        return DraftOutput(hidden, layer.runner.logits(hidden, range(step.vocabulary)))

    def free(self, sequences: Sequence[int]) -> None:
        self._peer.post(frames.Free([*sequences]))
        with contextlib.suppress(PeerError):  # the next request will show it
            self._peer.flush()

    def resume(self) -> None:
        self._peers.confirm([self._peer])

    def abort(self) -> None:
        self._peer.hang_up()

    def close(self) -> None:
        self._opened.close()

    def _outputs(
        self, batch: Batch, sent: frames.Activations, usage: Usage, started_s: float
    ) -> Rows:
        shape, reply = self._runner.shape, self._reply()
        last = self._layers.stop == shape.layers
        rows = sum(segment.outputs for segment in batch.segments) if last else sent.rows
        try:
            out = frames.unpack_rows(reply.output, rows, shape.residual_width)
        except NotFinite as exc:
            raise Overflowed(str(exc), self._peer.node) from exc
        if started_s >= self._replied_s:  # it has not waited behind another batch
            self._time_link(sent, reply, started_s)
        started_s = max(started_s, self._replied_s)
        self._replied_s = time.monotonic()
        self._account(sent, reply, usage, self._replied_s - started_s, batch.error)
        usage.add_row_counts(frames.unpack_counts(reply.row_counts, len(batch.segments)))
        gpu_calls = self._runner.gpu.calls
        if last and batch.logits:
            usage.hidden = out
            out = self._runner.logits(out[batch.unscored :])
            usage.trunk_s += time.monotonic() - self._replied_s
        usage.gpu_passes += reply.gpu or self._runner.gpu.calls > gpu_calls
        return out

    def _time_link(
        self, sent: frames.Activations, reply: frames.PeerReply, started_s: float
    ) -> None:
        assert reply.output is not None
        wait_us = round((time.monotonic() - started_s) * 1e6) - reply.computed_us
        waits = Waits(1, wait_us, len(sent.data) + len(reply.output.data))
        self._peers.link_timer.add(self._peer.node, sent.rows, waits, is_all_reduce=False)

    def _account(
        self,
        sent: frames.Activations,
        reply: frames.PeerReply,
        usage: Usage,
        took_s: float,
        error: float,
    ) -> None:
        assert reply.output is not None
        self._peers.count_pass(self._peer, took_s, len(sent.data) >= LARGE_BYTES)
        computed_s = min(took_s, reply.computed_us / 1e6)
        usage.wait_s += computed_s
        usage.wire_s += took_s - computed_s
        usage.sent_bytes += len(sent.data)
        usage.received_bytes += len(reply.output.data)
        usage.activation_bytes += len(reply.output.data) + reply.activation_bytes
        usage.copy_bytes += reply.copy_bytes
        usage.values += (sent.rows + reply.output.rows) * self._runner.shape.residual_width
        # Any larger error is that of pruned tokens, whose loss their schedule includes.
        usage.kl_sum += sent.rows * kl_of_hop(
            min(sent.error, error), min(reply.output.error, error)
        )

    def _call(self, request: frames.Request) -> frames.PeerReply:
        self._send(request)
        return self._receiver.submit(self._reply).result()

    def _send(self, request: frames.Request, output_bytes: int = 0) -> int:
        """Return the frame's size. The receiver sends what the socket does not take at once."""
        size_bytes = self._peer.ask(request, output_bytes)
        self._peer.flush()
        return size_bytes

    def _reply(self) -> frames.PeerReply:
        return self._peers.replies([self._peer])[0]
