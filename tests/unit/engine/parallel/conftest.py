"""Two ends of the data path: a server that multiplies, and a pool that calls it."""

import pytest

from coeld.engine.parallel.transport.client import Peers
from coeld.engine.parallel.transport.server import PeerServer
from lab.waiting import WAIT_S
from tests.harness.peer_ends import CALLER, HIDDEN, SERVER, Multiplying, introduction


@pytest.fixture
def server():
    made = PeerServer("127.0.0.1", 0)
    made.serve(introduction(SERVER), HIDDEN, Multiplying)
    yield made
    made.close()


@pytest.fixture
def pool():
    made = Peers(introduction(CALLER), WAIT_S)
    yield made
    made.close()
