"""Keeps testing the paths to one other device, and switches between them.

Each path has a task that probes it: rarely while nothing happens, and at once when somebody doubts
the path in use. A switch is announced to the other device in a greeting, because connections that
it has accepted may run over the path that died. The reply to a greeting says whether the other
direction works.
"""

import asyncio
import logging
import math
import socket
import ssl
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final

from msgspec.structs import replace

from coeld.agent.paths import greetings, probes
from coeld.agent.paths.candidates import PathCandidate
from coeld.agent.paths.choice import BURSTS, Path, choose, contenders, patience_s
from coeld.agent.paths.greetings import Greeting
from coeld.agent.support.tasks import wait_at_most
from coeld.host.address import AdapterKind, parse_ip, resolve
from coeld.host.async_tcp import connect
from coeld.host.tcp import Address, tcp_info
from coeld.ids import NodeId
from coeld.settings.network import joined_address
from coeld.wire.records import ADDRESSES_MAX
from coeld.wire.status_network import PathStatus, TriedAddress

PATHS_MAX: Final = 48
FIRST_SAMPLES: Final = 3
"""The first round trip on a path includes finding the hardware address."""
MEASURING_S: Final = 0.3
COMPARING_S: Final = 15.0
"""A path that competes with another is probed this often."""
IDLE_S: Final = 60.0
RETRY_S: Final = 1.0
"""The pause after a failed probe starts at this, and doubles up to IDLE_S."""
TIMER_S: Final = 0.005
"""The event loop may wake a task this much too early."""
ONE_WAY_S: Final = 15.0
"""A device has this long to test its own paths. If its replies say for this long that none works,
it cannot reach this device."""

log = logging.getLogger(__name__)


@dataclass(slots=True)
class Surroundings:
    """Holds what the paths to all devices share."""

    tasks: asyncio.TaskGroup
    tls: Callable[[], ssl.SSLContext]
    greeting: Callable[[], Greeting]
    candidates: Callable[[Address], list[PathCandidate]]
    is_loaded: Callable[[str], bool]
    """Returns whether an adapter is carrying a large transfer."""
    changed: Callable[["PeerPaths", bool], None]
    """This is called when there is news of the path in use; with True if its source address is
    new."""


@dataclass(slots=True)
class _Prober:
    path: Path
    wake: asyncio.Event = field(default_factory=asyncio.Event)
    task: asyncio.Task[None] | None = None


class PeerPaths:
    """Maintains the paths to one device. `close` ends its tasks."""

    def __init__(self, node: NodeId, surroundings: Surroundings) -> None:
        self.node, self.name, self._shared = node, "", surroundings
        self._clock = asyncio.get_running_loop().time
        self.mentioned_at = self._clock()
        self.current: Path | None = None
        """This path is in use. It stays when it fails, until another one works."""
        self.switches = 0
        self.epoch = 0
        """Grows whenever either device has changed its path to the other."""
        self.decided = False
        """A path is in use, or all have failed."""
        self._announced: tuple[Address, ...] = ()
        self._hints: tuple[Address, ...] = ()
        """These addresses come from mDNS, the configuration and name resolution."""
        self._probers: dict[PathCandidate, _Prober] = {}
        self._resolver: asyncio.Task[None] | None = None
        self._greeting_task: asyncio.Task[None] | None = None
        self._doubted_at = -math.inf
        self._remote_version: tuple[int, int] | None = None
        """Holds the incarnation and switches from the device's last greeting."""
        self._inbound_at: float | None = None
        """The device last connected to this one at this time, since it started."""
        self._last_resort: Address | None = None
        """The device's connections come from here; behind a router, it may announce no other
        address."""
        self._is_reached: bool | None = None
        """The device has a path to this one; None if that is not known."""
        self._unreached_at = math.inf
        """Its replies have said since this time that it has none."""
        self._next_greeting: asyncio.TimerHandle | None = None
        self._has_used_cable = False

    @property
    def reachable(self) -> bool:
        return self.current is not None and self.current.works

    @property
    def address(self) -> Address | None:
        return self.current.candidate.address if self.current else None

    @property
    def _in_doubt(self) -> bool:
        return self.current is None or self.current.answered_at < self._doubted_at

    @property
    def _paths(self) -> list[Path]:
        return [prober.path for prober in self._probers.values()]

    def announce(self, addresses: Iterable[Address]) -> None:
        """Take the addresses that the device itself lists."""
        before, self._announced = self._announced, tuple(addresses)
        if before != self._announced:
            withdrawn = {*before} - {*self._announced}
            self._hints = tuple(each for each in self._hints if each not in withdrawn)
            self.refresh()

    def hint(self, address: Address) -> None:
        """Take an address at which the device may be. Only the latest few are kept."""
        address = str(parse_ip(address[0]) or address[0]), address[1]
        if address not in (*self._announced, *self._hints):
            self._hints = (address, *self._hints)[:ADDRESSES_MAX]
            self.refresh()

    def refresh(self, retry: bool = True) -> None:
        """Work out the candidates again, after either device's addresses have changed."""
        addresses = (*self._announced, *self._hints)
        wanted = [*dict.fromkeys(c for each in addresses for c in self._shared.candidates(each))]
        before, self._probers = self._probers, {}
        for candidate in wanted[:PATHS_MAX]:
            known = candidate in before
            self._probers[candidate] = before.pop(candidate) if known else self._start(candidate)
        for prober in before.values():
            self._stop(prober)
        if self.current in [prober.path for prober in before.values()]:
            if self._greeting_task:
                self._greeting_task.cancel()
            self._probe_all()
        if retry:
            self.retry()

    def retry(self) -> None:
        """Probe the paths that have failed now, and resolve host names again."""
        for prober in self._probers.values():
            if not (prober.path.works or prober.path.probing):
                self._wake(prober)
        names = [each for each in (*self._announced, *self._hints) if not parse_ip(each[0])]
        if names and (self._resolver is None or self._resolver.done()):
            self._resolver = self._shared.tasks.create_task(self._resolve(names), name="resolve")

    def doubt(self, verify: bool) -> None:
        """Find out at once whether the path in use works, and with `verify` whether it leads to
        this device."""
        if verify:
            self.resend_greeting()
        if not self._in_doubt:
            self._probe_all()

    def resend_greeting(self) -> None:
        """Send a greeting on the path in use, and check the certificate there. Another follows
        later, because the device may not have noticed yet that it has lost its own path."""
        self._greet()
        self._greet_later()

    def receive_greeting(self, greeting: Greeting, source: str = "") -> None:
        """Take a greeting of the device. `source`: where it came from, if the device connected."""
        before = self._remote_version
        self._remote_version = greeting.incarnation, greeting.switches
        restarted = before is not None and before[0] != greeting.incarnation
        self.name, self.mentioned_at = greeting.name, self._clock()
        if before is None or restarted:
            self._inbound_at = None
        if source and greeting.addresses:
            self._inbound_at, self._last_resort = self._clock(), (source, greeting.addresses[0][1])
        self._note_reached(bool(source) or greeting.reaches_you)
        self.announce(greeting.addresses)
        if before != self._remote_version or (source and not self.reachable):
            self.retry()
        if before is not None and before != self._remote_version:
            self.doubt(verify=bool(source))
            self.epoch += 1
            self._shared.changed(self, False)

    def accept(self) -> None:
        """Stop reporting a cable that is lost now."""
        self._has_used_cable &= self._has_cable()

    def close(self) -> None:
        for prober in self._probers.values():
            self._stop(prober)
        for pending in (self._resolver, self._greeting_task, self._next_greeting):
            if pending:
                pending.cancel()

    def status(self) -> PathStatus:
        path = self.current if self.reachable else None
        return PathStatus(
            node=self.node,
            name=self.name,
            adapter=path.candidate.adapter if path else None,
            kind=path.kind.name.lower() if path else None,
            address=_shown(path.candidate) if path else None,
            rtt_us=round(path.rtt_s * 1e6) if path else None,
            changes=self.switches,
            lost_cable=path is not None and self._has_used_cable and not self._has_cable(),
            reaches_us=self._reaches_us(),
            tried=[
                TriedAddress(_shown(p.candidate), p.candidate.adapter, p.error) for p in self._paths
            ],
        )

    def _has_cable(self) -> bool:
        return any(path.works and path.kind is AdapterKind.CABLE for path in self._paths)

    def _reaches_us(self) -> bool | None:
        """Return whether the device connects to this one; None if that is not known."""
        if not self.reachable:
            lost_at = max(self.current.answered_at, self._doubted_at) if self.current else -math.inf
            return True if self._inbound_at and self._inbound_at > lost_at else None
        return self._is_reached

    def _note_reached(self, is_reached: bool) -> None:
        """A device that has no path is asked again, since its reply may already be outdated."""
        if is_reached:
            self._is_reached, self._unreached_at = True, math.inf
            return
        self._unreached_at = min(self._unreached_at, now := self._clock())
        if now >= self._unreached_at + ONE_WAY_S:
            self._is_reached = False
        self._greet_later()

    def _greet(self) -> None:
        if self._greeting_task:
            self._greeting_task.cancel()
        if self.current and self.current.works:
            self._greeting_task = self._shared.tasks.create_task(
                self._send_greeting(self.current), name="greet"
            )

    def _greet_later(self) -> None:
        if self._next_greeting:
            self._next_greeting.cancel()
        loop = asyncio.get_running_loop()
        self._next_greeting = loop.call_later(ONE_WAY_S + TIMER_S, self._greet)

    def _start(self, candidate: PathCandidate) -> _Prober:
        prober = _Prober(Path(candidate))
        prober.task = self._shared.tasks.create_task(self._keep_probing(prober), name="path")
        return prober

    def _stop(self, prober: _Prober) -> None:
        prober.path.fail("the address or its adapter is gone")
        if prober.task:
            prober.task.cancel()

    def _wake(self, prober: _Prober) -> None:
        prober.path.probing = True
        prober.wake.set()

    def _probe_all(self) -> None:
        self._doubted_at = self._clock()
        for prober in self._probers.values():
            if prober.path.works:
                self._wake(prober)

    async def _resolve(self, names: list[Address]) -> None:
        for name, port in names:
            for host in await resolve(name):
                self.hint((host, port))

    async def _keep_probing(self, prober: _Prober) -> None:
        path, retry_s = prober.path, RETRY_S
        while True:
            prober.wake.clear()
            worked = path.works
            path.probing = True
            try:
                await self._probe(path)
                retry_s = RETRY_S
            except OSError as exc:
                path.fail(greetings.describe(exc))
            path.probing = prober.wake.is_set()
            path.greeting = False
            if path.works != worked:
                self._path_changed(path)
            self._decide()
            if path.works and self._in_doubt:  # a silent path brings no result to decide on
                await wait_at_most(prober.wake, patience_s(self.current) + TIMER_S)
                self._decide()
            await wait_at_most(prober.wake, self._pause_s(path) if path.works else retry_s)
            retry_s = min(IDLE_S, 2 * retry_s)

    async def _probe(self, path: Path) -> None:
        """Raises OSError."""
        for _ in range(0 if path.works else FIRST_SAMPLES - 1):
            (await self._connect(path)).close()
        with await self._connect(path) as sock:
            if not path.works:
                path.greeting = True
                await self._verify(path, sock)
            elif self._competes(path) and path.needs_burst(self.current):
                path.transfers_s = [*path.transfers_s, await probes.transfer_s(sock)][-BURSTS:]

    async def _send_greeting(self, path: Path) -> None:
        """Runs beside the probes, which a stalled process at the other end must not hold up."""
        try:
            with await connect(path.candidate.address) as sock:
                await self._verify(path, sock)
        except TimeoutError:  # whether the path is at fault, its probes find out
            return
        except OSError as exc:
            if prober := self._probers.get(path.candidate):
                path.fail(greetings.describe(exc))
                self._path_changed(path)
                self._wake(prober)

    async def _connect(self, path: Path) -> socket.socket:
        sock = await connect(path.candidate.address)
        loaded = self._shared.is_loaded(path.candidate.adapter)
        path.record(tcp_info(sock).rtt_s, self._clock(), loaded)
        return sock

    async def _verify(self, path: Path, sock: socket.socket) -> None:
        ours = replace(self._shared.greeting(), switches=self.switches)
        theirs = await greetings.exchange_greetings(sock, self._shared.tls(), self.node, ours)
        if not self.reachable:
            self._unreached_at = math.inf  # after an outage, the device needs time too
        path.error, path.answered_at = None, self._clock()
        before, path.remote_adapter = path.remote_adapter, theirs.adapter
        if path is self.current and before and before != path.remote_adapter:
            self._shared.changed(self, True)  # its connections are bound to the other adapter
        path.remote_kind = theirs.kind
        self.receive_greeting(theirs)

    def _competes(self, path: Path) -> bool:
        rivals = contenders(self._paths, self.current)
        return len(rivals) > 1 and path in rivals

    def _pause_s(self, path: Path) -> float:
        if not self._competes(path):
            return IDLE_S
        return COMPARING_S if path.measured else MEASURING_S

    def _path_changed(self, path: Path) -> None:
        """A path has begun to work, or has failed."""
        if path is self.current:
            if path.works:
                self._shared.changed(self, False)
            else:
                self._probe_all()
        elif path.works and not self.reachable:
            self.retry()  # the device is back, perhaps on a better path too
        for prober in self._probers.values():
            if self._competes(prober.path) and not prober.path.measured:
                self._wake(prober)

    def _decide(self) -> None:
        before = self.current
        if self._last_resort and all(path.error for path in self._paths):
            self.hint(self._last_resort)
        self.current = choose(self._paths, before, self._doubted_at, self._clock())
        if self.current is not None and self.current is not before:
            self._switched(before, self.current)
        elif not self.decided and all(path.error for path in self._paths):
            self.decided = True
            self._shared.changed(self, False)

    def _switched(self, before: Path | None, path: Path) -> None:
        self.decided = True
        self.epoch += 1
        self._has_used_cable |= path.kind is AdapterKind.CABLE
        if before is not None:
            self.switches += 1
            self.resend_greeting()
        way = path.candidate
        log.info("%s is reached by %s, at %s", self.name or self.node, way.adapter, _shown(way))
        self._shared.changed(self, before is not None and before.candidate.source != way.source)


def _shown(candidate: PathCandidate) -> str:
    host, port = candidate.address
    return joined_address(host.partition("%")[0], port)
