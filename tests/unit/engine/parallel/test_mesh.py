"""The exchange that ends a pass, and the seal on all exchanges, between real meshes."""

import contextlib
import socket
import struct
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM, ChaCha20Poly1305

from coeld.engine.core.sampler import Sampler, Sampling, top_tokens
from coeld.engine.model.batch import LogitFloor
from coeld.engine.parallel.mesh import Mesh
from coeld.engine.parallel.transport.client import Silence
from coeld.engine.parallel.transport.frames import GroupKey, GroupPlan, RankInfo
from coeld.errors import FrameError
from coeld.wire.layout import Block
from lab.engines.span_devices import EXPERTS, A, B

GROUP, SECRET = 1000, bytes(range(32))
TAG, NUMBER, MAC = 24, 8, 16
"""These are the bytes before a piece, and after it in a sealed one."""
KEYS = [GroupKey((SECRET, SECRET[::-1]), chacha) for chacha in (False, True)]


@pytest.fixture
def mesh(device):
    """Make a rank of a group of two. The test gets the other end of its connection."""
    made = device(A, lots=[])
    ranks = RankInfo(A, 1, ("", 0), b""), RankInfo(B, 1, ("", 0), b"")
    blocks = Block(A, 0, 1, 0, 0), Block(B, 0, 1, 0, EXPERTS)
    with contextlib.ExitStack() as stack:

        def make(rank: int, key: GroupKey | None = None, ends=None):
            ours, theirs = ends or map(stack.enter_context, socket.socketpair())
            one = Mesh(made.model.runner, GroupPlan(GROUP, rank, ranks, blocks, key))
            stack.callback(one.close)
            one.channels[0].use({1 - rank: ours.fileno()}, Silence(made.peers, [], 0.0))
            return one, (theirs, ours)

        yield make


def counts():
    return np.array([[3], [5]], np.uint32)


def part(one: Mesh, logits):
    tokens = one.vocabulary[one.rank]
    return np.ascontiguousarray(logits[:, tokens.start : tokens.stop])


def some_logits(one: Mesh, rows: int, seed: int = 0):
    """Many of them are equal."""
    shape = rows, one.vocabulary[-1].stop
    return np.random.default_rng(seed).integers(-9, 9, shape).astype(np.float32)


def sent_by_rank(mesh, key, passes: int = 1, top: int = 0) -> list[bytes]:
    rank, (end, _own) = mesh(1, key)
    found = []
    for _ in range(passes):
        rank.gather_results(7, False, part(rank, some_logits(rank, 1)), top, counts())
        found.append(end.recv(1 << 16))
    return found


def receive(mesh, key, *pieces: bytes, top: int = 0) -> None:
    leader, (end, _own) = mesh(0, key)
    for piece in pieces:
        end.sendall(piece)
        leader.gather_results(7, False, part(leader, some_logits(leader, 1)), top, counts())


@pytest.mark.parametrize("key", [None, *KEYS])
@pytest.mark.parametrize(
    ("rows", "top"), [(0, 0), (3, 1), (3, 5), (2, 40), (2, 1 << 62), (9000, 0)]
)
def test_the_leader_gets_the_logits_that_the_sampler_can_choose(mesh, key, rows, top) -> None:
    """9,000 rows are more than a buffer holds."""
    leader, ends = mesh(0, key)
    rank, _ = mesh(1, key, ends)
    logits, theirs = some_logits(leader, rows, top % 100), leader.vocabulary[1]
    with ThreadPoolExecutor(1) as pool:
        sent = pool.submit(rank.gather_results, 8, True, part(rank, logits), top, counts())
        summed = counts() * 10
        found = leader.gather_results(7, False, part(leader, logits), top, summed)
    for row in logits[:, theirs.start :] if 0 < 8 * top < len(theirs) else ():
        row[np.setdiff1d(range(len(row)), top_tokens(row, top))] = -np.inf
    assert sent.result() is None
    np.testing.assert_array_equal(found, logits)
    np.testing.assert_array_equal(summed, counts() * 11)
    assert [(each.checksum, each.used_gpu) for each in leader.reports] == [(7, 0), (8, 1)]


@pytest.mark.parametrize("mean", [20, -60])
@pytest.mark.parametrize(
    ("penalties", "spread", "are_few"),
    [
        ({"presence_penalty": 1.5}, 6, True),
        ({"repetition_penalty": 1.05}, 6, True),
        ({"repetition_penalty": 1.02, "presence_penalty": 1}, 6, True),
        ({"presence_penalty": 1.5}, 0.1, False),
        ({"frequency_penalty": 1}, 6, False),
    ],
)
def test_few_logits_give_the_same_tokens_late_in_a_penalized_answer(
    mesh, mean, penalties, spread, are_few
) -> None:
    leader, ends = mesh(0, None)
    rank, _ = mesh(1, None, ends)
    theirs = leader.vocabulary[1]
    few, every = (Sampler(Sampling(2.0, top_k=2, seed=0, **penalties)) for _ in range(2))
    for token in theirs[::2]:
        few.replay(token, theirs.stop), every.replay(token, theirs.stop)
    logits = np.random.default_rng(0).normal(mean, spread, (40, theirs.stop)).astype(np.float32)
    logits[:, : theirs.start], sent = -1000, []
    for rows in np.split(logits, 10):  # as with drafts
        for one in rank, leader:
            found = one.gather_results(7, False, part(one, rows), few.top, counts(), few.floor)
        assert [*map(few.choose, found)] == [*map(every.choose, rows)]
        sent += np.isfinite(found[:, theirs.start :]).sum(1).tolist()
    assert (np.median(sent) < 8) == are_few


@pytest.mark.parametrize("top", [5, 1 << 20])
def test_a_floor_hides_no_nan(mesh, top: int) -> None:
    leader, ends = mesh(0, None)
    logits = np.arange(leader.vocabulary[1].stop, dtype=np.float32)[None]
    logits[0, -9] = np.nan
    for one in mesh(1, None, ends)[0], leader:
        found = one.gather_results(7, False, part(one, logits), top, counts(), LogitFloor(2, 1, 1))
    assert np.isnan(found).any()


@pytest.mark.parametrize("length", [0, 1, 3, 0xFFFFFFFF])
def test_a_row_of_another_length_than_it_says_is_refused(mesh, length: int) -> None:
    (piece,) = sent_by_rank(mesh, None, top=2)
    with pytest.raises(FrameError, match=B):
        receive(mesh, None, piece[:-20] + struct.pack("<I", length) + piece[-16:], top=2)


def test_a_logit_that_is_not_of_that_rank_is_refused(mesh) -> None:
    (piece,) = sent_by_rank(mesh, None, top=1)
    with pytest.raises(FrameError, match=B):
        receive(mesh, None, piece[:-4] + b"\xff" * 4, top=1)


@pytest.mark.parametrize("key", KEYS)
def test_a_seal_is_the_standard_cipher_with_the_rank_and_a_counter_as_nonce(mesh, key) -> None:
    cipher = ChaCha20Poly1305(SECRET) if key.chacha else AESGCM(SECRET[:16])
    both = zip(sent_by_rank(mesh, key, 2), sent_by_rank(mesh, None, 2), strict=True)
    for number, (sealed, plain) in enumerate(both, 1):
        text = sealed[TAG : -NUMBER - MAC] + sealed[-MAC:]
        assert cipher.decrypt(struct.pack("<IQ", 1, number), text, sealed[:TAG]) == plain[TAG:]


@pytest.mark.parametrize("key", KEYS)
def test_a_sealed_piece_that_is_altered_replayed_or_of_another_key_is_refused(mesh, key) -> None:
    first, second = sent_by_rank(mesh, key, 2, top=1)
    receive(mesh, key, first, second, top=1)
    flips = [at for at in range(len(first)) if not 8 <= at < 16]  # other sizes would be waited for
    altered = [[first[:at] + bytes([first[at] ^ 1]) + first[at + 1 :]] for at in flips]
    foreign = [
        sent_by_rank(mesh, other, top=1)
        for other in (None, key._replace(secrets=key.secrets[::-1]))
    ]
    for pieces in *altered, *foreign, [second], [first, first], [first, second[:4] + first[4:]]:
        with pytest.raises(FrameError, match=B):
            receive(mesh, key, *pieces, top=1)
