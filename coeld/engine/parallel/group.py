"""Runs a tensor-parallel stage that this device leads.

The leader is rank 0. It sends each batch to the other ranks, all compute every layer together, and
each returns its part of the logits with a checksum of its hidden states. When a rank fails, the
leader raises Interrupted with its name, and the coordinator replaces it by its standby.

A rank returns only its top-k logits, unless the sampler needs all. If the checksums differ, all
ranks drop their prefix caches, and one that the majority contradicts is replaced.
"""

import contextlib
import random
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from secrets import token_bytes

import numpy as np

from coeld.compression.rows import TIGHT_BYTES_PER_S_MAX, Rows, kl_of_all_reduces
from coeld.engine.model.batch import (
    PRIVATE,
    Batch,
    DraftOutput,
    DraftStep,
    FetchOrder,
    Opening,
    Usage,
    agreed,
)
from coeld.engine.parallel.mesh import Mesh
from coeld.engine.parallel.micro_batches import can_split
from coeld.engine.parallel.rank import Local, Rank
from coeld.engine.parallel.transport import frames
from coeld.engine.parallel.transport.channel import Meetings
from coeld.engine.parallel.transport.frames import (
    SECRET_BYTES,
    GroupKey,
    GroupPlan,
    PeerReply,
    RankInfo,
)
from coeld.engine.parallel.transport.peer import Peer
from coeld.errors import (
    CacheFull,
    Diverged,
    FrameError,
    Interrupted,
    Overflowed,
    PeerBusy,
    PeerError,
    PeerRefused,
)
from coeld.ids import NodeId
from coeld.sizing.lot_sets import to_bytes
from coeld.trust.ciphers import has_aes
from coeld.wire.health import Condition
from coeld.wire.layout import StageBlocks, ranks, shares


def offer(local: Local, stage: StageBlocks, requantized: tuple[int, ...]) -> PeerReply:
    """Describe this device as a rank of a stage. Raises PeerRefused."""
    held = local.replicated_lots(stage, requantized)
    own = shares(stage, local.runner.shape.experts).get(local.me, 0)
    return PeerReply(
        held=to_bytes(held), aes=has_aes(), offloads=bool(own & ~held), native=local.experts.native
    )


class GroupStage:
    """Implements coeld.engine.model.batch.Stage as the leader of a group."""

    def __init__(
        self, local: Local, stage: StageBlocks, requantized: tuple[int, ...], guest: bool
    ) -> None:
        self._local, self._layers = local, stage[0].layers
        self._nodes = sorted(ranks(stage), key=lambda node: node != local.me)
        self._others: list[Peer] = []
        self._busy_us = [0] * len(self._nodes)
        """Each rank had computed for this long after the last pass."""
        self._request_bytes = 0
        """The messages that started passes since the last `_account` had this size."""
        own = offer(local, stage, requantized)
        with self._blaming(), contextlib.ExitStack() as opened:
            self._others = [*map(opened.enter_context, local.peers.connect(self._nodes[1:]))]
            self._ask(frames.Enquiry(stage, requantized))
            offers = [own, *self._replies()]
            self._others_offload = any(each.offloads for each in offers[1:])
            self.native = all(each.native for each in offers)
            self._mesh = self._form(stage, offers, opened)
            self._rank = Rank(local, self._layers, self._mesh, guest)
            self._opened = opened.pop_all()

    @property
    def offloads(self) -> bool:
        return self._rank.offloads or self._others_offload

    def open(self, opening: Opening) -> list[int]:
        found = agreed(self._open, opening) if self._local.kv.has_state else self._open(opening)
        return [min(by_rank) for by_rank in found]

    def _open(self, opening: Opening) -> list[list[int]]:
        with self._blaming():
            self._ask(frames.Open(opening))
            found = [self._rank.open(opening)]
            for peer, reply in zip(self._others, self._replies(), strict=True):
                if len(reply.cached) != len(opening.sequences):
                    raise FrameError("a reply for other sequences", peer.node)
                found.append([*reply.cached])
        return [[*lengths] for lengths in zip(*found, strict=True)]

    def fetch(self, order: FetchOrder) -> set[int]:
        with self._blaming():
            self._ask(frames.FetchPages(order))
            pending = self._rank.fetch(order)
            return pending.union(*(reply.fetching for reply in self._replies()))

    def forward(self, batch: Batch, hidden: Rows | None, usage: Usage) -> Rows:
        if batch.error:
            mb_per_s = self._local.peers.paths.mb_per_s
            slowest = min(mb_per_s.get(peer.node, 0) for peer in self._others)
            tight = slowest * 1e6 < TIGHT_BYTES_PER_S_MAX
            below = np.nextafter(np.float32(batch.error), np.float32(0))  # never above the budget
            batch = batch._replace(error=float(below), tight=tight)
        rows = sum(len(segment.keys) for segment in batch.segments)
        decodes = rows == sum(segment.outputs for segment in batch.segments)
        if decodes and (trial := self._local.waits.schedule.next_trial(rows)) is not None:
            batch = batch._replace(trial=trial)
        split = can_split(batch) and not self.offloads
        packed, works = None if hidden is None else frames.pack_rows(hidden), self._works()
        request = frames.Forward(batch, packed, split, () if works == self._mesh.works else works)
        if request.works:
            self._mesh.divide(works)
        started_s = time.monotonic()
        with self._blaming():
            if split and not self._mesh.has_second_channel:
                self._ask(frames.AddChannel())
                self._mesh.connect_second_channel()
                self._replies()
            with self._together(request):
                hidden, logits = self._rank.forward_in_group(batch, hidden, split)
            if error := self._disagreement() or self._wrong_logits(batch, hidden, logits):
                self._discard(batch, error)
                raise error
        self._rank.seal()
        if self._rank.has_filled_page:  # the route may change before the next pass
            self._post(frames.Free([]))
        self._account(batch, usage, time.monotonic() - started_s)
        if logits is None:
            return self._rank.outputs(batch, hidden)
        usage.hidden = hidden
        return logits

    def open_draft_head(self, digest: str) -> bool:
        with self._blaming():
            self._ask(frames.OpenDraftHead(digest))
            own = self._rank.open_draft_head(digest)
            return all(reply.has_draft_head for reply in self._replies()) and own

    def draft(self, step: DraftStep, inputs: Rows) -> DraftOutput:
        with self._blaming(), self._together(frames.Draft(step, frames.pack_rows(inputs))):
            out = self._rank.draft(step, inputs)
        self._busy_us = [*map(self._mesh.busy_us, range(len(self._nodes)))]
        return out

    def free(self, sequences: Sequence[int]) -> None:
        self._rank.free(sequences)
        self._post(frames.Free([*sequences]))

    def resume(self) -> None:
        self._rank.resume()
        self._local.peers.confirm(self._others)

    def abort(self) -> None:
        self._rank.abort()
        for peer in self._others:
            peer.hang_up()

    def close(self) -> None:
        self._rank.close()
        self._opened.close()

    def _form(
        self, stage: StageBlocks, offers: Sequence[PeerReply], opened: contextlib.ExitStack
    ) -> Mesh:
        peers, works = self._local.peers, self._works()
        addresses = ("", 0), *(peers.announced(peer.node) for peer in self._others)
        infos = tuple(map(RankInfo, self._nodes, works, addresses, (o.held for o in offers)))
        number, key = random.getrandbits(62), None
        if peers.introduction.trust is not None:
            chacha = not all(offer.aes for offer in offers)
            key = GroupKey((token_bytes(SECRET_BYTES), token_bytes(SECRET_BYTES)), chacha)
        mesh = Mesh(self._local.runner, GroupPlan(number, 0, infos, stage, key))
        for rank, peer in enumerate(self._others, 1):
            peer.ask(GroupPlan(number, rank, infos, stage, key))
        peers.flush(self._others)
        opened.enter_context(contextlib.closing(mesh)).connect(peers, Meetings())
        self._replies()
        return mesh

    def _works(self) -> tuple[int, ...]:
        """Return the ranks' present speeds."""
        known: dict[NodeId, int] = {}
        if (table := self._local.peers.board.table) and table.layout:
            known = {each.device: each.work for each in table.layout.participants} | {**table.works}
        return tuple(known.get(node) or min(known.values(), default=1) for node in self._nodes)

    def _disagreement(self) -> Diverged | None:
        checksums = [report.checksum for report in self._mesh.reports]
        if len({*checksums}) == 1:
            return None
        usual, votes = Counter(checksums).most_common(1)[0]
        if 2 * votes <= len(checksums):
            return Diverged(f"devices {', '.join(self._nodes)} have diverged, with no majority")
        odd = next(node for node, each in zip(self._nodes, checksums, strict=True) if each != usual)
        return Diverged(f"device {odd} has diverged from the majority of its group", odd)

    def _wrong_logits(self, batch: Batch, hidden: Rows, logits: Rows | None) -> Diverged | None:
        """Blame a rank for NaN in its logits only if this device gets none for the same part."""
        if logits is None or not len(logits) or logits.max() < np.inf:
            return None
        scored = hidden[batch.unscored : batch.unscored + len(logits)]
        for node, part in zip(self._nodes[1:], self._mesh.vocabulary[1:], strict=True):
            theirs = logits[:, part.start : part.stop]
            has_nan = not theirs.max(initial=0) < np.inf
            if has_nan and np.isfinite(self._local.runner.logits(scored, part)).all():
                return Diverged(f"device {node} has computed NaN or infinity", node)
        return None

    def _discard(self, batch: Batch, error: Diverged) -> None:
        """Have all ranks drop the keys and values that may be wrong. The test of an excluded
        device has written none that another request could find."""
        local = self._local
        is_excluded = local.me in local.peers.health.having(Condition.WRONG, Condition.CRASHED)
        if not (is_excluded and all(each.keys[0] & PRIVATE for each in batch.segments)):
            local.kv.flush(error.node)
            error.is_flushed = True
            self._post(frames.Flush(local.kv.epoch))
            self._ping()

    def _account(self, batch: Batch, usage: Usage, took_s: float) -> None:
        """Add the last pass to `usage`."""
        before, self._busy_us = self._busy_us, [*map(self._mesh.busy_us, range(len(self._nodes)))]
        busy_s = [
            min(max(now - then, 0) / 1e6, took_s)
            for now, then in zip(self._busy_us, before, strict=True)
        ]
        usage.trunk_s += busy_s[0]
        usage.wait_s += max(busy_s) - busy_s[0]
        usage.wire_s += took_s - max(busy_s)
        usage.cuts += len(self._layers)
        usage.add_row_counts(self._rank.row_counts)
        usage.gpu_passes += any(report.used_gpu for report in self._mesh.reports)
        self._rank.account_copies(usage)
        usage.activation_bytes += self._request_bytes
        self._request_bytes = 0
        for channel in self._mesh.channels:
            group = channel.group
            # A rank sends each of the others about as many sums as it sends the leader.
            unseen_bytes = (len(self._nodes) - 2) * (group.received_bytes - channel.result_bytes)
            usage.activation_bytes += group.sent_bytes + group.received_bytes + unseen_bytes
            usage.sent_bytes += group.sent_bytes
            usage.received_bytes += group.received_bytes
            usage.values += group.values
            group.sent_bytes = group.received_bytes = group.values = channel.result_bytes = 0
        tokens = sum(len(segment.keys) for segment in batch.segments)
        if batch.error:
            usage.kl_sum += kl_of_all_reduces(batch.error, 2 * len(self._layers) * tokens)
        for peer in self._others:
            self._local.peers.count_pass(peer, took_s, large=tokens > 2 * len(batch.segments))

    def _ask(self, request: frames.Request) -> None:
        for peer in self._others:
            peer.ask(request)
        self._local.peers.flush(self._others)

    def _ping(self) -> None:
        """Wait until all ranks have handled what was sent to them. Raises PeerError."""
        self._ask(frames.PeerPing())
        self._replies()

    def _post(self, request: frames.Request) -> None:
        for peer in self._others:
            peer.post(request)
            with contextlib.suppress(PeerError):  # the next request will show it
                peer.flush()

    def _replies(self) -> list[PeerReply]:
        return self._local.peers.replies(self._others)

    @contextlib.contextmanager
    def _together(self, request: frames.Forward | frames.Draft) -> Iterator[None]:
        """Start a pass on the other ranks, which this one then joins."""
        self._request_bytes += self._local.peers.broadcast(self._others, request)
        try:
            yield
        except Overflowed:
            raise
        except Interrupted:  # a rank has left: its refusal, or its silence, says why
            self._mesh.abort()
            self._ping()
            raise

    @contextlib.contextmanager
    def _blaming(self) -> Iterator[None]:
        """Only a rank that has failed is named in the error."""
        try:
            yield
        except (CacheFull, Diverged, Overflowed, PeerBusy):
            raise
        except Interrupted as exc:  # a rank that left may only have noticed another's failure
            raise Interrupted(str(exc)) from exc
        except PeerRefused as exc:
            raise PeerRefused(f"{exc.node or 'this device'}: {exc}") from exc
        except PeerError as exc:
            if exc.node is not None:
                self._local.peers.count_failure(exc.node, exc)
            raise Interrupted(f"{exc.node or 'this device'}: {exc}", exc.node) from exc
