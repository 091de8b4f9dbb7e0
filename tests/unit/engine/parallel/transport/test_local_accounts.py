"""Without a swarm key, an engine calls only engines of local accounts."""

import contextlib

import pytest

from coeld.engine.parallel.transport import frames
from coeld.engine.parallel.transport.client import Peers
from coeld.engine.parallel.transport.peer import Peer
from coeld.errors import PeerGone
from coeld.trust.accounts import LocalAccounts
from lab.waiting import WAIT_S, until
from tests.harness.accounts import OTHER, first_bytes, listener_of, needs_root
from tests.harness.peer_ends import CALLER, SERVER, X, ask, introduction

GUARDED = introduction(CALLER, accounts=LocalAccounts(""))


def test_an_engine_of_the_same_account_is_called(server) -> None:
    server.accounts = GUARDED.accounts
    with contextlib.closing(Peers(GUARDED, WAIT_S)) as peers:
        assert (ask(peers, server) == 4 * X).all()


@needs_root
def test_another_accounts_listener_gets_no_byte() -> None:
    with listener_of(OTHER.pw_uid) as listener:
        with Peer(SERVER, listener.getsockname(), GUARDED) as peer:
            assert not peer.send_now(frames.pack_message(frames.PeerPing()))
            peer.flush()
            with pytest.raises(PeerGone, match="may use the socket"):
                until(peer.pump)
        assert first_bytes(listener) == b""
