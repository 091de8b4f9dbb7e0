"""Calls between engines of an encrypted swarm, and those that are not let in."""

import contextlib
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from random import Random

import numpy as np
import pytest
from msgspec import structs

from coeld.engine.parallel.micro_batches import MICRO_BATCH_TOKENS_MIN
from coeld.engine.parallel.transport import handover
from coeld.engine.parallel.transport.client import Peers
from coeld.engine.parallel.transport.connection import Introduction
from coeld.engine.parallel.transport.server import PeerServer
from coeld.engine.parallel.transport.sockets import arrives
from coeld.engine.parallel.transport.tls import TlsTrust
from coeld.errors import PeerError
from coeld.host.heap import give_memory_back, resident_bytes
from coeld.trust import DATA, RENEW
from coeld.trust.listener import SwarmListener
from coeld.trust.swarm_key import SwarmKey
from coeld.wire.routes import ChosenPath
from lab.engines.span_devices import LOTS, A, following, random_tokens, table
from lab.engines.trusted import engine, member, swarm
from lab.waiting import WAIT_S
from tests.harness.peer_ends import Multiplying, X, call, connect

KEY = swarm()
WIDE = 1024
"""Rows that take many records of TLS, and more than sockets hold."""


@pytest.fixture
def served(tmp_path: Path) -> Iterator[tuple[Introduction, PeerServer, SwarmListener]]:
    with engine(tmp_path, KEY) as found:
        who, server, _ = found
        server.serve(who, WIDE, Multiplying)
        yield found


@contextlib.contextmanager
def caller(folder: Path, key: SwarmKey = KEY) -> Iterator[Peers]:
    identity, credentials = member(folder, key)
    trust = TlsTrust(str(credentials.path))
    pool = Peers(Introduction(key.name, "m", identity.node, trust), WAIT_S)
    try:
        yield pool
    finally:
        pool.close()


def ask(pool: Peers, who: Introduction, door: SwarmListener, x=X):
    with connect(pool, ("127.0.0.1", door.port), who.node) as peer:
        return call(pool, peer, x)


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


def answers(folder: Path, who: Introduction, door: SwarmListener) -> bool:
    with caller(folder) as pool:
        return (ask(pool, who, door, np.ones((1, WIDE), np.float32)) == 4).all()


@pytest.mark.parametrize("what", [DATA, RENEW, b"", b"something else"])
@pytest.mark.parametrize("kind", ["pipe", "unix socket"])
def test_descriptors_that_are_not_tcp_are_closed_and_the_acceptor_survives(
    served, tmp_path: Path, what: bytes, kind: str
) -> None:
    who, _, door = served
    kept, sent = os.pipe() if kind == "pipe" else (end.detach() for end in socket.socketpair())
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender, os.fdopen(kept, "rb") as end:
        sender.connect(f"\0{door.engine}")
        socket.send_fds(sender, [what], [sent] * 3)
        os.close(sent)
        assert answers(tmp_path, who, door)
        assert arrives(end, 10), "a copy of the descriptor is still open"


def test_the_handover_socket_ignores_other_processes() -> None:
    name, (kept, sent) = f"coeld-test-{os.getpid()}", socket.socketpair()
    code = f"""if True:
        import socket
        sender = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        sender.connect("\\0{name}")
        socket.send_fds(sender, [{RENEW!r}], [0])"""
    with handover.listen(name) as listener, kept:
        with sent:
            subprocess.run([sys.executable, "-c", code], stdin=sent, check=True)
        assert handover.receive(listener) == (b"", None)
        assert kept.recv(1, socket.MSG_DONTWAIT) == b""


def test_peers_are_refused_until_a_new_key_can_be_loaded(served, tmp_path: Path) -> None:
    who, _, door = served
    pem = Path(who.trust._path)
    content = pem.read_bytes()
    pem.write_bytes(b"")
    door.renewed()
    with pytest.raises(PeerError):
        answers(tmp_path, who, door)
    pem.write_bytes(content)
    assert answers(tmp_path, who, door)


def test_renewed_credentials_are_freed_and_open_connections_go_on(served, tmp_path: Path) -> None:
    who, _, door = served
    with caller(tmp_path) as pool, connect(pool, ("127.0.0.1", door.port), who.node) as peer:
        give_memory_back()
        before_bytes = resident_bytes()
        for _ in range(400):  # each takes over 15 kB
            who.trust.renew()
        assert resident_bytes() - before_bytes < 2e6
        assert (call(pool, peer, np.ones((1, WIDE), np.float32)) == 4).all()


@pytest.mark.parametrize("ends", [(0, 1), (1, 2)], ids=["to the leader", "between other ranks"])
def test_sealed_sums_also_travel_through_a_relay(device, tiny, tmp_path: Path, ends) -> None:
    prompt = random_tokens(Random(0), 2 * MICRO_BATCH_TOKENS_MIN + 20)
    with contextlib.ExitStack() as opened:
        devices, addresses = [], {}
        for rank in range(3):
            who, server, door = opened.enter_context(engine(tmp_path, KEY))
            one = device(who.node, lots=[lot for lot in LOTS if lot.expert // 3 == rank])
            one.peers.introduction = replace(who, model=tiny.hash)
            server.serve(one.peers.introduction, tiny.shape.hidden, one.model.welcome)
            devices.append(one)
            addresses[who.node] = "127.0.0.1", door.port
        following(devices, structs.replace(table(devices), addresses=addresses))
        nowhere = ChosenPath(("127.0.0.1%no-such-adapter", 1), 1)
        for one, other in ends, ends[::-1]:
            devices[one].peers.paths.update({devices[other].node: nowhere})
        asked = devices[0]
        request = asked.until(asked.submit(prompt=prompt), 1)
        (stage,) = asked.scheduler.pipeline.stages
        assert all(channel.group.seal for channel in stage._mesh.channels)
        asked.finish()
    assert request.listener.tokens == device(A).answer(prompt=prompt)
    assert not asked.failed
