"""Keeps the best path to every other device of an encrypted swarm, as Syncthing and Tailscale do.

A device announces all its addresses: in its record, by mDNS and in its greetings. Each other device
tries them all through each adapter that may lead there (`candidates.py`), measures those that work
(`probes.py`), and picks one (`choice.py`). Gossip, weights and activations all ask here.
"""

import asyncio
import contextlib
import socket
from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import product
from typing import Final, Protocol

import psutil
from msgspec.structs import replace

from coeld.agent.paths import greetings
from coeld.agent.paths.candidates import PathCandidate, candidates
from coeld.agent.paths.greetings import Greeting
from coeld.agent.paths.peer import IDLE_S, PeerPaths, Surroundings
from coeld.errors import ConfigError
from coeld.host.address import AdapterKind, LocalAddress, parse_ip, source_for
from coeld.host.tcp import Address, begin_connect
from coeld.ids import NodeId
from coeld.settings.network import split_address
from coeld.trust.credentials import Credentials
from coeld.wire.records import DeviceRecord
from coeld.wire.routes import ChosenPath
from coeld.wire.status_network import PathStatus

PEERS_MAX: Final = 256
"""Further devices are reached at the first address that they announce."""
FORGET_S: Final = 600.0
"""After this time a device that never became a member, and cannot be reached, is forgotten."""
LOADED_BYTES_PER_S: Final = 200_000
LOAD_WINDOW_S: Final = 1.0


class KnownDevice(Protocol):
    """Describes a member of the swarm, as it was last seen."""

    @property
    def id(self) -> NodeId: ...
    @property
    def name(self) -> str: ...
    @property
    def addresses(self) -> tuple[str, ...]: ...


class PathFinder:
    """Run `run` in a task. Before that, it knows no device."""

    def __init__(
        self,
        me: NodeId,
        credentials: Credentials,
        members: Callable[[], Iterable[KnownDevice]],
        greeting: Callable[[], Greeting],
        changed: Callable[[NodeId, bool], None],
    ) -> None:
        """`changed` is called when there is news of the path to a device; with True if connections
        to its present address have to be made anew."""
        self._me, self._credentials, self._members = me, credentials, members
        self._greeting, self._changed = greeting, changed
        self._shared: Surroundings | None = None
        self._local: Sequence[LocalAddress] = ()
        self._peers: dict[NodeId, PeerPaths] = {}
        self._gossiped: dict[NodeId, tuple[Address, ...]] = {}
        """Holds the addresses in each record. They outlast a removal, as the record does for a
        while."""
        self._traffic: dict[str, tuple[float, int, bool]] = {}
        """Holds, for each adapter, when its bytes were last counted, their number, and whether it
        is loaded."""

    async def run(self) -> None:
        """Probe until cancelled."""
        clock = asyncio.get_running_loop().time
        async with asyncio.TaskGroup() as tasks:
            self._shared = Surroundings(
                tasks,
                lambda: self._credentials.path_probe,
                self._greeting,
                self._candidates,
                self._is_loaded,
                lambda peer, reconnect: self._changed(peer.node, reconnect),
            )
            try:
                self._recall()
                while True:
                    await asyncio.sleep(IDLE_S)
                    for peer in self._non_members():
                        if not peer.reachable and clock() - peer.mentioned_at > FORGET_S:
                            self._forget(peer.node)
            finally:
                self._shared = None
                for node in [*self._peers]:
                    self._forget(node)

    def address(self, node: NodeId, announced: Address) -> Address | None:
        """Return where to connect to a device; None while its paths are tried for the first time.
        If none has ever worked, that is the address that it has `announced` first."""
        peer = self._peers.get(node)
        if peer is None or (peer.decided and peer.current is None):
            return announced
        return peer.address

    def table(self) -> dict[NodeId, ChosenPath | None]:
        """Return the engine's view: None for a device whose paths are still being tried."""
        return {
            node: ChosenPath(peer.address, peer.epoch) if peer.decided else None
            for node, peer in self._peers.items()
        }

    def observe(self, records: Iterable[DeviceRecord]) -> None:
        """Take the addresses in the records of the other devices that are present."""
        for record in records:
            node, first = record.origin, (record.host, record.blob_port)
            addresses = record.addresses or (first,)
            is_news = self._gossiped.get(node) != addresses
            is_back = node not in self._peers and any(m.id == node for m in self._members())
            if (is_news or is_back) and (peer := self._peer(node)):
                self._gossiped[node], peer.name = addresses, record.name
                peer.announce(addresses)

    def hint(self, node: NodeId, address: Address) -> None:
        if peer := self._peer(node):
            peer.hint(address)

    def retry(self, node: NodeId) -> None:
        """Somebody wants to connect to a device: try again now if it is unreachable."""
        if (peer := self._peers.get(node)) and not peer.reachable:
            peer.retry()

    def doubt(self, node: NodeId, verify: bool = False) -> None:
        """A device is silent on the path in use. See `PeerPaths.doubt`."""
        if peer := self._peers.get(node):
            peer.doubt(verify)

    def moved(self, local: Sequence[LocalAddress]) -> None:
        """This machine's addresses or routes have changed."""
        before, self._local = self._local, local
        _correct_arp_caches({*before} - {*local}, local)
        for peer in self._peers.values():
            peer.refresh(retry=before != local)
            if before != local:
                peer.resend_greeting()

    def key_changed(self) -> None:
        """Stop probing the devices that the new key shuts out."""
        for peer in self._non_members():
            self._peers.pop(peer.node).close()

    def accept_links(self) -> None:
        """Take the present paths as the intended ones: see `PeerPaths.accept`."""
        for peer in self._peers.values():
            peer.accept()

    def protocol(self) -> asyncio.Protocol:
        """Return the protocol for a connection on which another device greets this one."""
        return greetings.greeting_protocol(self._reply)

    def status(self) -> list[PathStatus]:
        """Describe the paths to all devices but those that have left the swarm."""
        left = {p.node for p in self._non_members() if p.node in self._gossiped and not p.reachable}
        shown = (peer for node, peer in sorted(self._peers.items()) if node not in left)
        return [peer.status() for peer in shown if peer.decided]

    def _recall(self) -> None:
        """Start with the members' last addresses: mDNS does not cross a VPN."""
        for member in self._members():
            if peer := self._peer(member.id):
                peer.name = member.name
                with contextlib.suppress(ConfigError):
                    peer.announce([split_address("", text) for text in member.addresses])

    def _peer(self, node: NodeId) -> PeerPaths | None:
        known = node in self._peers or node == self._me
        if not known and self._shared and len(self._peers) < PEERS_MAX:
            self._peers[node] = PeerPaths(node, self._shared)
            self._changed(node, False)
        return self._peers.get(node)

    def _non_members(self) -> Collection[PeerPaths]:
        members = {member.id for member in self._members()}
        return [peer for node, peer in self._peers.items() if node not in members]

    def _forget(self, node: NodeId) -> None:
        self._peers.pop(node).close()
        self._gossiped.pop(node, None)

    def _reply(self, node: NodeId, theirs: Greeting, writer: asyncio.StreamWriter) -> Greeting:
        if peer := self._peer(node):
            peer.receive_greeting(theirs, source=writer.get_extra_info("peername")[0])
        adapter, kind = self._arrival(writer)
        ours = replace(self._greeting(), adapter=adapter, kind=kind)
        return replace(ours, switches=peer.switches, reaches_you=peer.reachable) if peer else ours

    def _arrival(self, writer: asyncio.StreamWriter) -> tuple[str, AdapterKind]:
        """Return the adapter that a connection is bound to, or else the one with its address."""
        sock, ip = writer.get_extra_info("socket"), parse_ip(writer.get_extra_info("sockname")[0])
        bound = sock.getsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, 16).rstrip(b"\0")
        for each in self._local:
            if each.adapter.encode() == bound if bound else each.interface.ip == ip:
                return each.adapter, each.kind
        return "", AdapterKind.CABLE

    def _candidates(self, address: Address) -> list[PathCandidate]:
        return candidates(address, self._local, source_for)

    def _is_loaded(self, adapter: str) -> bool:
        now = asyncio.get_running_loop().time()
        counted_at, before, loaded = self._traffic.get(adapter, (0.0, 0, False))
        if now - counted_at >= LOAD_WINDOW_S:
            counters = psutil.net_io_counters(pernic=True, nowrap=False).get(adapter)
            total = counters.bytes_sent + counters.bytes_recv if counters else 0
            loaded = total - before > LOADED_BYTES_PER_S * (now - counted_at)
            self._traffic[adapter] = now, total, loaded
        return loaded


def _correct_arp_caches(lost: Iterable[LocalAddress], kept: Iterable[LocalAddress]) -> None:
    """Linux answers ARP for all its addresses on every adapter, so for a minute others may send
    Wi-Fi's packets to a cable that is out. Any ARP request from Wi-Fi corrects that, and a
    connection to our own lost address causes one without privileges."""
    discard_port = 9
    for old, other in product(lost, kept):
        ip = old.interface.ip
        if ip.version == 4 and ip in other.interface.network and other.adapter != old.adapter:
            with contextlib.suppress(OSError):
                begin_connect((f"{ip}%{other.adapter}", discard_port)).close()
