"""Runs a tensor-parallel stage that this device leads.

The leader is rank 0. It sends each batch to the other ranks, all compute every layer together, and
each returns its part of the logits with a checksum of its hidden states. When a rank fails, the
leader raises Interrupted with its name, and the coordinator replaces it by its standby.

A rank returns only its top-k logits, unless the sampler needs all. If the checksums differ, all
ranks drop their prefix caches and the odd one is replaced for a minute. So is a straggler: a rank
that decodes STRAGGLER_FACTOR times slower than the fastest, if its standby is in memory.
"""

import contextlib
import random
import secrets
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import reduce
from operator import or_
from typing import Final

import numpy as np

from coeld.compression.rows import Rows, kl_of_all_reduces
from coeld.engine.batch import Batch, Opening, Usage, agreed
from coeld.engine.distributed import frames
from coeld.engine.distributed.catch_up import send_inputs
from coeld.engine.distributed.client import Peer
from coeld.engine.distributed.frames import GroupKey, GroupPlan, PeerReply, RankInfo
from coeld.engine.distributed.mesh import Meetings, Mesh
from coeld.engine.distributed.rank import Local, Rank
from coeld.engine.model.graphs import Table
from coeld.errors import CacheFull, FrameError, Interrupted, PeerError, PeerRefused, Regroup
from coeld.sizing.lot_sets import to_bytes
from coeld.trust.ciphers import has_aes
from coeld.wire.layout import StageBlocks, ranks

JUDGED_US: Final = 2_000_000
"""The ranks' speeds are compared over this much decoding."""
STRAGGLER_FACTOR: Final = 6
"""A rank that is so much slower than the fastest is left out, if the others hold all its lots."""


class GroupStage:
    """Implements coeld.engine.batch.Stage as the leader of a group."""

    def __init__(
        self, local: Local, stage: StageBlocks, requantized: tuple[int, ...], guest: bool
    ) -> None:
        self._local, self._layers = local, stage[0].layers
        self._nodes = sorted(ranks(stage), key=lambda node: node != local.me)
        self._others: list[Peer] = []
        self._decoded_us, self._decoded = 0, np.zeros((2, len(self._nodes)), np.int64)
        """Holds the weights and busy time of each rank in the tokens that have not been judged
        yet."""
        own = local.replicated_lots(stage, requantized)
        with self._blaming(), contextlib.ExitStack() as opened:
            self._others = [*map(opened.enter_context, local.peers.connect(self._nodes[1:]))]
            self._ask(frames.Enquiry(stage, requantized))
            offers = [PeerReply(held=to_bytes(own), aes=has_aes()), *self._replies()]
            self._mesh = self._form(stage, offers, opened)
            self._rank = Rank(local, self._layers, self._mesh, guest)
            self._opened = opened.pop_all()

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
                tables = (self._rank.tables[number] for number, _keys in opening.sequences)
                both = zip(tables, reply.cached, strict=True)
                found.append([send_inputs(self._local.peers, peer, *each) for each in both])
        return [[*lengths] for lengths in zip(*found, strict=True)]

    def forward(self, batch: Batch, hidden: Rows | None, usage: Usage) -> Rows:
        if self._decoded_us >= JUDGED_US:
            self._exclude_straggler()
        if batch.error:
            batch = batch._replace(error=float(np.float32(batch.error)))
        request = frames.Forward(batch, None if hidden is None else frames.pack_rows(hidden))
        group, before, started_s = self._mesh.group, self._work(), time.monotonic()
        group.sent_bytes = group.received_bytes = group.values = 0
        with self._blaming():
            self._local.peers.broadcast(self._others, request)
            try:
                hidden, logits = self._rank.forward_in_group(batch, hidden)
            except Interrupted:  # a rank has left: its refusal, or its silence, says why
                self._mesh.abort()
                self._ping()
                raise
            self._compare_checksums()
        self._account(batch, usage, before, time.monotonic() - started_s)
        if logits is None:
            return self._rank.outputs(batch, hidden)
        usage.hidden = hidden
        return logits

    def free(self, sequences: Sequence[int]) -> None:
        self._rank.free(sequences)
        self._post(frames.Free([*sequences]))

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
        peers, table = self._local.peers, self._local.peers.board.table
        participants = table.layout.participants if table and table.layout else ()
        known = {each.device: each.work for each in participants}
        works = [known.get(node, min(known.values(), default=1)) for node in self._nodes]
        addresses = ("", 0), *(peers.announced(peer.node) for peer in self._others)
        infos = tuple(map(RankInfo, self._nodes, works, addresses, (o.held for o in offers)))
        number, key = random.getrandbits(62), None
        if peers.introduction.trust is not None:
            chacha = not all(offer.aes for offer in offers)
            key = GroupKey(secrets.token_bytes(frames.SECRET_BYTES), chacha)
        mesh = Mesh(self._local.runner, GroupPlan(number, 0, infos, stage, key))
        for rank, peer in enumerate(self._others, 1):
            peer.ask(GroupPlan(number, rank, infos, stage, key))
        peers.flush(self._others)
        opened.enter_context(contextlib.closing(mesh)).connect(peers, Meetings())
        self._replies()
        return mesh

    def _exclude_straggler(self) -> None:
        """Raises Regroup."""
        weights, busy_us = self._decoded
        held = self._mesh.held
        speeds = {
            rank: weights[rank] / max(1, busy_us[rank]) for rank in np.flatnonzero(weights).tolist()
        }
        self._decoded_us, self._decoded = 0, np.zeros_like(self._decoded)
        slowest = min(speeds, key=speeds.__getitem__)
        replaceable = not held[slowest] & ~reduce(or_, held[:slowest] + held[slowest + 1 :])
        if replaceable and STRAGGLER_FACTOR * speeds[slowest] < max(speeds.values()):
            raise Regroup("it is far slower than the other ranks", self._nodes[slowest])

    def _compare_checksums(self) -> None:
        """Ranks that have diverged may have cached wrong keys and values."""
        checksums = [report.checksum for report in self._mesh.reports]
        if len({*checksums}) == 1:
            return
        self._local.kv.flush()
        self._post(frames.Flush())
        self._ping()
        usual = Counter(checksums).most_common(1)[0][0]
        odd = next(node for node, each in zip(self._nodes, checksums, strict=True) if each != usual)
        raise Regroup("ranks have diverged: it computed other hidden states", odd)

    def _account(self, batch: Batch, usage: Usage, before: Table, took_s: float) -> None:
        """Add a pass to `usage`. `before` is the ranks' work when it began."""
        local, group, layers = self._local, self._mesh.group, len(self._layers)
        work = self._work() - before
        busy_s = [min(max(us / 1e6, 0.0), took_s) for us in work[1].tolist()]
        usage.gpu_passes += any(report.used_gpu for report in self._mesh.reports)
        usage.trunk_s += busy_s[0]
        usage.wait_s += max(busy_s) - busy_s[0]
        usage.wire_s += took_s - max(busy_s)
        usage.cuts += layers
        usage.sent_bytes += group.sent_bytes
        usage.received_bytes += group.received_bytes
        usage.values += group.values
        tokens = sum(len(segment.keys) for segment in batch.segments)
        usage.kl_sum += kl_of_all_reduces(batch.error, 2 * layers * tokens)
        for peer in self._others:
            local.peers.count_pass(peer, took_s, large=tokens > 2 * len(batch.segments))
        if tokens == 1:
            self._decoded_us += int(took_s * 1e6)
            self._decoded += work

    def _work(self) -> Table:
        return np.array([(each.weights, each.busy_us) for each in self._mesh.members]).T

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
    def _blaming(self) -> Iterator[None]:
        """Only a rank that has failed is named in the error."""
        try:
            yield
        except (CacheFull, Regroup):
            raise
        except Interrupted as exc:  # a rank that left may only have noticed another's failure
            raise Interrupted(str(exc)) from exc
        except PeerRefused as exc:
            raise PeerRefused(f"{exc.node or 'this device'}: {exc}") from exc
        except PeerError as exc:
            if exc.node is not None:
                self._local.peers.count_failure(exc.node, exc)
            raise Interrupted(f"{exc.node or 'this device'}: {exc}", exc.node) from exc
