"""Serves one incoming connection, as a stage, a rank, a standby or a relay."""

import contextlib
import select
import time
from collections.abc import Callable, Iterable
from itertools import pairwise
from typing import Final

from coeld.compression.rows import Rows, encode_for
from coeld.engine.model.batch import TOKEN_MASK, Batch, Opening, Stage, Usage
from coeld.engine.model.progress import PROGRESS
from coeld.engine.parallel.group import offer
from coeld.engine.parallel.kv_copies.copy_session import CopyService
from coeld.engine.parallel.mesh import Mesh
from coeld.engine.parallel.micro_batches import can_split
from coeld.engine.parallel.pipeline import local_stage
from coeld.engine.parallel.rank import Local, Rank
from coeld.engine.parallel.transport import frames
from coeld.engine.parallel.transport.channel import MEET_S, Meetings
from coeld.engine.parallel.transport.connection import Connection, relay
from coeld.engine.parallel.transport.frames import PeerReply
from coeld.engine.parallel.transport.sockets import arrives, dial, peer_error
from coeld.engine.parallel.waits import WAITS
from coeld.errors import (
    CacheFull,
    FrameError,
    Interrupted,
    Overflowed,
    PeerBusy,
    PeerError,
    PeerRefused,
    PeerSlow,
)
from coeld.sizing.facts import BATCH_TOKENS_MAX
from coeld.wire.health import AGENT_DEADLINES
from coeld.wire.layout import StageBlocks, covers, ranks

SEQUENCES_MAX: Final = 64
"""At most this many sequences are open at once, which is the largest engine.requests_max."""


class IncomingCalls:
    """Runs in the connection's thread. Everything that arrives is checked before kernels see it."""

    def __init__(
        self,
        local: Local,
        meetings: Meetings,
        connection: Connection,
        encode: Callable[[frames.Encode], PeerReply],
        look_up: Callable[[frames.Lookup], PeerReply] | None,
        copies: CopyService,
    ) -> None:
        self._copies = copies
        self._encode, self._look_up = encode, look_up
        self._local, self._meetings, self._connection = local, meetings, connection
        self._stage: Stage | None = None
        self._rank: Rank | None = None
        """This is `_stage` again, if another device leads the stage."""
        self._mesh: Mesh | None = None
        self._layers = range(0)
        self._lengths: dict[int, int] = {}
        self._optional: set[int] = set()
        """These open sequences are optional; any other keeps this device busy."""
        self._kv_bits = 0
        self._refusal: PeerRefused | None = None
        """Explains why this rank has left its group, until the leader asks."""

    def handle(self, request: frames.Request) -> PeerReply | None:
        """Raises PeerRefused, which ends the stage; any other PeerError ends the connection."""
        match request:
            case frames.Forward() | frames.Draft() if self._rank is not None:
                try:
                    self._compute(request)
                except PeerRefused as exc:
                    self._refusal = exc.with_traceback(None)
            case frames.PeerPing():
                if self._refusal is not None:
                    raise self._refusal
                if self._stage is not None:
                    self._stage.resume()
                return PeerReply()
            case frames.Enquiry(blocks, requantized):
                self._check_stage(blocks)
                return offer(self._local, blocks, requantized)
            case frames.Meet():
                within_s = MEET_S + self._local.peers.deadline_s
                self._meetings.attend(request, self._connection, within_s)
            case frames.Relay(node):
                self._relay(self._local.peers.address(node))
            case frames.Encode():
                self._report_activity(encoding=bool(request.pixels))
                try:
                    return self._encode(request)
                finally:
                    self._report_activity()
            case frames.Lookup() if self._look_up:
                return self._look_up(request)
            case frames.Flush(epoch):
                self._local.kv.advance(epoch)
            case frames.Free(sequences) if self._stage is not None:
                self._stage.free(sequences)
                self._lengths = {n: at for n, at in self._lengths.items() if n not in sequences}
                self._optional.difference_update(sequences)
                self._report_activity()
            case _ if isinstance(request, frames.StageRequest):
                return self._compute(request)
            case _ if isinstance(request, frames.CopyRequest):
                return self._copies.handle(request)
        return None

    def close(self) -> None:
        if self._stage is not None:
            self._stage.close()
        self._stage = self._rank = self._mesh = None
        self._lengths = {}
        self._report_activity()

    def _report_activity(self, encoding: bool = False) -> None:
        self._local.activity.mark(self, encoding or not self._lengths.keys() <= self._optional)

    def _refuse_if_optional(self, sequences: Iterable[int]) -> None:
        if self._local.activity.busy and self._optional.issuperset(sequences):
            raise PeerBusy("it is working for another request")

    def _check_stage(self, blocks: StageBlocks) -> None:
        shape, layers = self._local.runner.shape, blocks[0].layers if blocks else range(0)
        whole = layers and layers.stop <= shape.layers and covers(blocks, layers, shape.experts)
        if self._layers or not whole or self._local.me not in ranks(blocks):
            raise FrameError(f"an invalid stage of layers {layers.start} to {layers.stop}")

    def _compute(self, request: frames.StageRequest) -> PeerReply | None:
        try:
            if isinstance(request, frames.Lead | frames.GroupPlan):
                return self._begin(request)
            if self._stage is None:
                raise Interrupted("this connection has no stage")
            if isinstance(request, frames.AddChannel):
                return self._add_channel()
            if isinstance(request, frames.Open):
                return self._open(self._stage, request.opening)
            if isinstance(request, frames.FetchPages):
                return PeerReply(fetching=tuple(self._stage.fetch(request.order)))
            if isinstance(request, frames.OpenDraftHead):
                return PeerReply(has_draft_head=self._stage.open_draft_head(request.digest))
            if isinstance(request, frames.Draft):
                return self._draft(self._stage, request)
            return self._forward(self._stage, request)
        except PeerError as exc:
            is_rank = self._rank is not None
            self.close()
            if is_rank and exc.node is not None and not isinstance(exc, CacheFull | Overflowed):
                raise Interrupted(str(exc)) from exc  # the leader finds out whose fault it is
            raise

    def _begin(self, request: frames.Lead | frames.GroupPlan) -> PeerReply:
        self._check_stage(request.blocks)
        local, self._layers = self._local, request.blocks[0].layers
        if isinstance(request, frames.Lead):
            self._stage = local_stage(local, request.blocks, request.requantized, guest=True)
            return PeerReply(native=self._stage.native)
        nodes = [info.node for info in request.ranks]
        complete = sorted(nodes) == sorted(ranks(request.blocks))
        if not complete or not 0 < request.rank == nodes.index(local.me):
            raise FrameError("a group whose ranks are not those of its stage")
        mesh = self._mesh = Mesh(local.runner, request)
        self._stage = self._rank = Rank(local, self._layers, mesh, guest=True)
        mesh.connect(local.peers, self._meetings)
        return PeerReply()

    def _add_channel(self) -> PeerReply:
        if self._mesh is None or self._mesh.has_second_channel:
            raise FrameError("a channel outside a group, or a third one")
        self._mesh.connect_second_channel()
        return PeerReply()

    @PROGRESS.step()
    def _open(self, stage: Stage, opening: Opening) -> PeerReply:
        new = [number for number, _keys in opening.sequences]
        numbers = [*(n for n in self._lengths if not opening.limits or n not in new), *new]
        if len(opening.limits) not in (0, len(new)):
            raise FrameError("limits of other sequences")
        if len(opening.tenants) not in (0, len(new)):
            raise FrameError("tenants of other sequences")
        self._kv_bits = self._kv_bits or opening.kv_bits
        if not len(numbers) == len({*numbers}) <= SEQUENCES_MAX:
            raise FrameError("too many sequences, or one twice")
        if opening.kv_bits != self._kv_bits or opening.kv_bits not in self._local.kv.formats:
            raise FrameError(f"a KV cache of {opening.kv_bits} bits")
        self._optional |= {*opening.optional} & {*new}
        self._refuse_if_optional(numbers)
        cached = stage.open(opening)
        self._lengths.update(zip(new, cached, strict=True))
        self._report_activity()
        return PeerReply(cached=tuple(cached), offloads=stage.offloads)

    @PROGRESS.step()
    def _forward(self, stage: Stage, request: frames.Forward) -> PeerReply | None:
        batch = request.batch
        hidden = self._checked(batch, request.hidden)
        self._refuse_if_optional(segment.sequence for segment in batch.segments)
        if self._rank is not None and self._mesh is not None:
            if request.split and not (can_split(batch) and self._mesh.has_second_channel):
                raise FrameError("a batch that cannot be split")
            if request.works:
                if len(request.works) != len(self._mesh.works):
                    raise FrameError("speeds for another number of ranks")
                self._mesh.divide(request.works)
            self._rank.forward_in_group(batch, hidden, request.split)
            return None
        usage, started_s = Usage(), time.monotonic()
        out = stage.forward(batch._replace(logits=False, error=0.0), hidden, usage)
        computed_us = int((time.monotonic() - started_s) * 1e6)
        errors = batch.hop_errors(self._layers, self._layers.stop)
        # The last stage returns few rows, and their errors would go straight into the logits.
        rounds = batch.error and self._layers.stop < self._local.runner.shape.layers
        coded = encode_for(self._connection.link(), out, errors) if rounds else None
        output = frames.pack_rows(out, coded)
        counts = b"" if usage.row_counts is None else usage.row_counts.tobytes()
        return PeerReply(
            output=output,
            computed_us=computed_us,
            gpu=usage.gpu_passes > 0,
            row_counts=counts,
            activation_bytes=usage.activation_bytes,
            copy_bytes=tuple(usage.copy_bytes),
        )

    @PROGRESS.step()
    def _draft(self, stage: Stage, request: frames.Draft) -> PeerReply | None:
        packed, width = request.inputs, self._local.runner.shape.residual_width
        hidden, _logits = stage.draft(request.step, frames.unpack_rows(packed, packed.rows, width))
        return None if self._rank else PeerReply(output=frames.pack_rows(hidden))

    def _checked(self, batch: Batch, packed: frames.Activations | None) -> Rows | None:
        """Return the batch's hidden states. Raises FrameError."""
        runner, tokens = self._local.runner, sum(len(each.keys) for each in batch.segments)
        distinct = len({segment.sequence for segment in batch.segments})
        if (
            tokens > BATCH_TOKENS_MAX
            or distinct < len(batch.segments)
            or (batch.error and distinct > 1)
        ):
            raise FrameError(f"an invalid batch: {tokens} tokens of {distinct} sequences")
        if batch.trial is not None and batch.trial >= len(WAITS):
            raise FrameError(f"an unknown way to wait: {batch.trial}")
        table = runner.manifest.ngram_table
        if len(batch.ngrams) != (tokens * table.token_bytes if table else 0):
            raise FrameError(f"{len(batch.ngrams)} bytes of n-gram rows for {tokens} tokens")
        if len(batch.embedded) not in (0, 4 * tokens * runner.shape.hidden):
            raise FrameError(f"{len(batch.embedded)} bytes of embeddings for {tokens} tokens")
        for number, position, keys, outputs, draft, images, pruning in batch.segments:
            fits = position <= self._lengths.get(number, -1) and outputs <= len(keys) > draft
            fits &= all(one.stop <= other.start for one, other in pairwise(images))
            fits &= pruning is None or pruning.suits(runner.shape.layers)
            known = max(key & TOKEN_MASK for key in keys) < runner.shape.vocab
            if not fits or not known or position + len(keys) > runner.positions:
                raise FrameError(f"an invalid segment at position {position}")
            self._lengths[number] = position + len(keys)
        if packed is None and self._layers.start == 0:
            return None
        width = runner.shape.residual_width if self._layers.start else runner.shape.hidden
        return frames.unpack_rows(packed, tokens, width)

    def _relay(self, address: tuple[str, int]) -> None:
        try:
            onward = Connection(dial(address, self._local.peers.introduction.trust))
        except OSError as exc:
            raise peer_error(exc) from exc
        with contextlib.closing(onward):
            # TLS cannot begin before this, and `relay` would wait for its answer.
            if not arrives(
                onward.sock, AGENT_DEADLINES * self._local.peers.deadline_s, select.POLLOUT
            ):
                raise PeerSlow("no connection before the deadline")
            self._local.peers.introduction.check_listener(onward.sock)
            relay(self._connection, onward)
