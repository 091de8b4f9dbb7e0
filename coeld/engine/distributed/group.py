"""A tensor-parallel stage that this device leads.

The leader is rank 0. It sends each batch to the other ranks, all compute every layer together, and
each returns its part of the logits with a checksum of its hidden states. When a rank fails, the
leader records that and raises Interrupted: the next attempt forms another group.
"""

import contextlib
import random
import time
import zlib
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import reduce
from operator import or_

import numpy as np

from coeld.common.compression.rows import Rows, kl_of_all_reduces, kl_of_thinning
from coeld.common.errors import CacheFull, FrameError, Interrupted, PeerError, Regroup
from coeld.common.routes import Group
from coeld.common.shares import layer_bits
from coeld.engine.batch import Batch, Opening, Usage, agreed
from coeld.engine.distributed import frames
from coeld.engine.distributed.catch_up import send_inputs
from coeld.engine.distributed.client import Peer
from coeld.engine.distributed.frames import Plan, RankInfo, Reply
from coeld.engine.distributed.mesh import Meetings, Mesh, as_bytes
from coeld.engine.distributed.partners import APART_S, Seen
from coeld.engine.distributed.rank import Local, Rank
from coeld.engine.model.graphs import Table

KEPT_FORMINGS, KEPT_S_MAX = 4, 4.0
"""A group works for so many times as long as forming it took, within this limit, before it follows
a change: lots can move more often than groups can be formed."""


class GroupStage:
    """A coeld.engine.batch.Stage."""

    def __init__(self, local: Local, layers: range, group: Group, guest: bool) -> None:
        self._local, self._layers, self._group = local, layers, group
        self._lots, began_s = layer_bits(layers, local.partners.experts), time.monotonic()
        self._others: list[Peer] = []
        with self._blaming(), contextlib.ExitStack() as opened:
            self._others = [*map(opened.enter_context, local.peers.connect(group.devices[1:]))]
            self._mesh = self._form(opened)
            self._rank = Rank(local, layers, self._mesh, guest)
            self._opened = opened.pop_all()
        now_s = time.monotonic()
        self._kept_until_s = now_s + min(KEPT_S_MAX, KEPT_FORMINGS * (now_s - began_s))

    def open(self, opening: Opening) -> list[int]:
        recurrent = self._local.runner.manifest.state_bytes
        return [*map(min, agreed(self._open, opening) if recurrent else self._open(opening))]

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
        if self._outdated(batch):
            raise Regroup("the ranks or their shares have changed")
        self._local.leases.renew(self)
        batch = batch._replace(error=float(np.float32(batch.error)))
        outputs = sum(segment.outputs for segment in batch.segments)
        request = frames.Forward(batch, None if hidden is None else frames.pack_rows(hidden))
        with self._blaming(), self._accounting(batch, usage):
            self._ask(request, 8 * outputs * self._local.runner.shape.vocab)
            hidden = self._hidden_states(batch, hidden)
            out, replies = self._rank.outputs(batch, hidden), self._replies()
            usage.gpu_passes += self._rank.used_gpu or any(reply.gpu for reply in replies)
            self._note_offers(replies)
            self._compare(zlib.crc32(hidden.data), replies)
            if batch.logits and self._layers.stop == self._local.runner.shape.layers:
                return self._gathered(out, replies, usage)
            return out

    def free(self, sequences: Sequence[int]) -> None:
        self._rank.free(sequences)
        self._tell(frames.Free([*sequences]))

    def abort(self) -> None:
        self._rank.abort()
        for peer in self._others:
            peer.hang_up()

    def close(self) -> None:
        self._rank.close()
        self._opened.close()

    def _outdated(self, batch: Batch) -> bool:
        """New shares can cost KV cache, so a prefill goes on while its ranks only gain lots."""
        if time.monotonic() < self._kept_until_s:
            return False
        offered = [self._local.leases.offered & self._lots, *self._offered]
        if any(then & ~now for then, now in zip(self._mesh.held, offered, strict=True)):
            return True
        if not all(segment.outputs for segment in batch.segments):
            return False
        chosen = self._local.partners.group_for(self._layers, offered[0], self._group.devices)
        return chosen != self._group or offered != self._mesh.held

    def _note_offers(self, replies: Sequence[Reply]) -> None:
        self._offered = [int.from_bytes(reply.held, "little") & self._lots for reply in replies]
        for peer, lots in zip(self._others, self._offered, strict=True):
            self._local.partners.reported(peer.node, self._layers, lots)

    def _form(self, opened: contextlib.ExitStack) -> Mesh:
        local, layers, others = self._local, self._layers, self._others
        self._ask(frames.Enquiry(layers.start, layers.stop))
        self._note_offers(self._replies())
        own = local.leases.take(self, self._lots)
        opened.callback(local.leases.release, self)
        held = [*map(as_bytes, (own, *self._offered))]
        addresses = ("", 0), *(local.peers.address(peer.node) for peer in others)
        ranks, number = tuple(map(RankInfo, *self._group, addresses, held)), random.getrandbits(62)
        if reduce(or_, self._offered, own) != self._lots:
            raise Interrupted("some are not where the routes say")
        mesh = Mesh(local.runner, Plan(number, 0, ranks, layers.start, layers.stop))
        for rank, peer in enumerate(others, 1):
            peer.ask(Plan(number, rank, ranks, layers.start, layers.stop))
        local.peers.flush(others)
        opened.enter_context(contextlib.closing(mesh)).connect(local.peers, Meetings())
        self._replies()
        return mesh

    def _hidden_states(self, batch: Batch, hidden: Rows | None) -> Rows:
        try:
            return self._rank.hidden_states(batch, hidden)
        except Interrupted:  # a rank has left: its reply, or its silence, says why
            self._mesh.abort()
            self._replies()
            raise

    def _compare(self, checksum: int, replies: Sequence[Reply]) -> None:
        """Ranks that have diverged may have cached wrong keys and values."""
        checksums = [checksum, *(reply.checksum for reply in replies)]
        if len({*checksums}) == 1:
            return
        self._local.kv.flush()
        self._tell(frames.Flush())
        self._ask(frames.Ping())
        self._replies()
        usual = Counter(checksums).most_common(1)[0][0]
        odd = [n for n, each in zip(self._group.devices, checksums, strict=True) if each != usual]
        for node in odd:
            self._local.partners.avoid(node, APART_S)
        raise Interrupted(f"ranks have diverged: {', '.join(odd)} computed other hidden states")

    def _gathered(self, own: Rows, replies: Sequence[Reply], usage: Usage) -> Rows:
        parts = [own]
        for peer, reply, tokens in zip(
            self._others, replies, self._mesh.vocabulary[1:], strict=True
        ):
            try:
                parts.append(unpack_logits(reply, len(own), len(tokens)))
            except FrameError as exc:
                raise FrameError(str(exc), peer.node) from exc
            size = len(reply.output.data) if reply.output else 0
            usage.received_bytes += size
            usage.values += size // 4
        return np.hstack(parts)

    @contextlib.contextmanager
    def _accounting(self, batch: Batch, usage: Usage) -> Iterator[None]:
        local, group, layers = self._local, self._mesh.group, len(self._layers)
        before, passes, started_s = self._work(), local.runner.passes, time.monotonic()
        group.sent_bytes = group.received_bytes = group.values = 0
        yield
        took_s, work = time.monotonic() - started_s, self._work() - before
        busy_s = (work[1] / 1e6).clip(0, took_s).tolist()
        usage.trunk_s += busy_s[0]
        usage.wait_s += max(busy_s) - busy_s[0]
        usage.wire_s += took_s - max(busy_s)
        usage.cuts += layers
        usage.sent_bytes += group.sent_bytes
        usage.received_bytes += group.received_bytes
        usage.values += group.values
        tokens, told = sum(len(segment.keys) for segment in batch.segments), self._mesh.told
        usage.kl_sum += kl_of_all_reduces(batch.error, 2 * layers * tokens)
        usage.kl_sum += kl_of_thinning(told.pruning.made, told.fusion.made)
        usage.pruned_pairs += told.pruning.count
        usage.fused_rows += told.fusion.count
        for peer in self._others:
            local.peers.count_pass(peer, took_s, large=tokens > 2 * len(batch.segments))
        if tokens == 1:
            lone = local.runner.passes == passes + 1  # else it shared the cores with other stages
            suffices = lone and local.experts.held.whole.issuperset(self._layers)
            local.partners.decoded(self._group, Seen(int(took_s * 1e6), *work.tolist()), suffices)

    def _work(self) -> Table:
        return np.array([(each.weights, each.busy_us) for each in self._mesh.members]).T

    def _ask(self, request: frames.Request, output_bytes: int = 0) -> None:
        for peer in self._others:
            peer.ask(request, output_bytes)
        self._local.peers.flush(self._others)

    def _tell(self, request: frames.Request) -> None:
        for peer in self._others:
            peer.tell(request)
            with contextlib.suppress(PeerError):  # the next request will show it
                peer.flush()

    def _replies(self) -> list[Reply]:
        return self._local.peers.replies(self._others)

    @contextlib.contextmanager
    def _blaming(self) -> Iterator[None]:
        try:
            yield
        except (CacheFull, Interrupted):
            raise
        except PeerError as exc:
            if exc.node is not None:
                self._local.partners.failed(exc.node, exc)
            raise Interrupted(f"{exc.node or 'this device'}: {exc}") from exc


def pack_logits(logits: Rows, top: int) -> tuple[frames.Activations, bytes | None]:
    """All, or in each row the `top` largest and their equals, with their indices."""
    if not logits.size or not 0 < 8 * top < logits.shape[1]:
        return frames.pack_rows(logits), None
    least = logits.max(1) if top == 1 else np.partition(logits, -top, 1)[:, -top]
    indices = np.flatnonzero(logits >= least[:, None])
    return frames.pack_rows(logits.reshape(1, -1)[:, indices]), indices.astype("<i4").tobytes()


def unpack_logits(reply: Reply, rows: int, width: int) -> Rows:
    """Those that were left out are -inf. Raises FrameError."""
    if reply.indices is None:
        return frames.unpack_rows(reply.output, rows, width)
    indices = np.frombuffer(reply.indices, "<u4", len(reply.indices) // 4)
    if indices.max(initial=0) >= rows * width:
        raise FrameError("an index beyond the logits")
    logits = np.full(rows * width, -np.inf, np.float32)
    logits[indices] = frames.unpack_rows(reply.output, 1, len(indices))[0]
    return logits.reshape(rows, width)
