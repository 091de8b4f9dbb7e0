"""Devices of encrypted swarms in tests: their credentials, and engines that the outside reaches."""

import asyncio
import contextlib
import secrets
import threading
from collections.abc import Iterator
from pathlib import Path

from starlette.applications import Starlette

from coeld.engine.parallel.transport.connection import Introduction
from coeld.engine.parallel.transport.server import PeerServer
from coeld.engine.parallel.transport.tls import TlsTrust
from coeld.host.state_dir import Identity, next_identity
from coeld.trust.credentials import Credentials
from coeld.trust.listener import SwarmListener
from coeld.trust.swarm_key import SwarmKey, new_key


def swarm(name: str = "home") -> SwarmKey:
    return SwarmKey(name, new_key())


def member(folder: Path, key: SwarmKey) -> tuple[Identity, Credentials]:
    """A device with a state directory of its own."""
    state = folder / secrets.token_hex(4)
    state.mkdir(parents=True)
    identity = next_identity(state, certified=True)
    return identity, Credentials(identity, key)


@contextlib.contextmanager
def running_listener(credentials: Credentials, host: str = "127.0.0.1") -> Iterator[SwarmListener]:
    """Runs a listener in a thread of its own."""
    opened = SwarmListener(host, 0, credentials)
    loop = asyncio.new_event_loop()

    async def nobody(*_: object) -> None:
        """Ignores requests to join."""

    task = loop.create_task(opened.run(Starlette(), asyncio.Protocol, nobody))
    thread = threading.Thread(target=loop.run_forever, name="listener", daemon=True)
    thread.start()
    try:
        yield opened
    finally:

        async def end() -> None:
            task.cancel()
            await asyncio.wait((task,))

        asyncio.run_coroutine_threadsafe(end(), loop).result(10)
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()
        opened.close()


@contextlib.contextmanager
def engine(
    folder: Path, key: SwarmKey, host: str = "127.0.0.1"
) -> Iterator[tuple[Introduction, PeerServer, SwarmListener]]:
    """A device whose engine is called through its one port: who it is, and where."""
    identity, credentials = member(folder, key)
    trust = TlsTrust(str(credentials.path))
    with running_listener(credentials, host) as opened:
        server = PeerServer(f"@{opened.engine}", 0, trust)
        try:
            yield Introduction(key.name, "m", identity.node, trust), server, opened
        finally:
            server.close()
