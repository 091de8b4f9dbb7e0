"""Calls between engines of an encrypted swarm, and those that are not let in."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

from coeld.engine.secure import Trust
from coeld.errors import PeerError
from coeld.peers.client import PeerPool
from coeld.peers.server import Introduction, PeerServer
from coeld.trust.door import Door
from coeld.trust.swarm_key import SwarmKey
from tests.harness.peer_ends import Multiplying, X, begin
from tests.harness.trusted import engine, member, swarm

KEY = swarm()
WIDE = 1024
"""Rows that take many records of TLS, and more than sockets hold."""


@pytest.fixture
def served(tmp_path: Path) -> Iterator[tuple[Introduction, PeerServer, Door]]:
    with engine(tmp_path, KEY) as found:
        who, server, _ = found
        server.serve(who, WIDE, Multiplying)
        yield found


@contextlib.contextmanager
def caller(folder: Path, key: SwarmKey = KEY) -> Iterator[PeerPool]:
    identity, credentials = member(folder, key)
    trust = Trust(str(credentials.path))
    pool = PeerPool(Introduction(key.name, "m", identity.node, trust), 5.0)
    try:
        yield pool
    finally:
        pool.close()


def ask(pool: PeerPool, who: Introduction, door: Door, x=X):
    return pool.result(begin(pool, ("127.0.0.1", door.port), 1, x, who.node))


def test_rows_of_any_number_come_back_whole(served, tmp_path: Path) -> None:
    who, _, door = served
    with caller(tmp_path) as pool:
        for rows in (1, 2, 512, 1, 300):
            x = np.random.default_rng(rows).random((rows, WIDE), np.float32)
            assert (ask(pool, who, door, x) == 4 * x).all()


def test_another_swarm_is_not_let_in(served, tmp_path: Path) -> None:
    who, _, door = served
    with caller(tmp_path, swarm()) as pool, pytest.raises(PeerError, match=r"certificate|unknown"):
        ask(pool, who, door)
