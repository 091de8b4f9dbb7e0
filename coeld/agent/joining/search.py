"""Finds a member that will admit this device: by mDNS, or at addresses that it was given.

A member announces the number of its code and the ids of its tokens, which are no secrets. It may
have several addresses, of which some are dead or belong to the searching machine as well, so all
are tried at once.
"""

import asyncio
import contextlib
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from typing import Final, NamedTuple, TypeVar

from zeroconf import Error, ServiceStateChange
from zeroconf.asyncio import AsyncServiceBrowser, AsyncServiceInfo, AsyncZeroconf

from coeld.agent.bus.discovery import addresses_of, announcement, opened
from coeld.errors import BadRequest, ConfigError, Unavailable
from coeld.host.address import local_addresses, parse_ip, resolve, source_for
from coeld.host.async_tcp import open_stream
from coeld.host.tcp import Address
from coeld.settings.network import joined_address, split_address
from coeld.trust.handshake import WrongDevice
from coeld.trust.invitation import accept, number_of, read_code
from coeld.trust.swarm_key import SwarmKey

SERVICE: Final = "_coeld-join._tcp.local."
SEARCH_S: Final = 40.0
"""The inviting device may just have restarted, with its first key."""
OTHERS_S: Final = 3.0
"""After a wrong code, the search goes on this long for another invitation with the same number."""
ROUND_S: Final = 0.25
ADAPTERS_S: Final = 2.0
"""The adapters are checked for changes this often."""
RESOLVE_MS: Final = 500
"""Resolving one announcement may take this long in each round."""
PROBE_S: Final = 2.0
"""One address has this long to answer."""
SURVEY_S: Final = 12.0
"""A whole survey may take this long, which allows for a slow name server."""
GRACE_S: Final = 0.2
"""Once one address has answered, the others have this long."""
SERVICES_MAX: Final = 256
ADDRESSES_MAX: Final = 128
"""One survey tries at most this many."""

Answer = TypeVar("Answer")


class Service(NamedTuple):
    """Holds what one device announces."""

    properties: dict[str, str | None]
    addresses: tuple[Address, ...]


@contextlib.asynccontextmanager
async def announced(
    prefix: str, addresses: Sequence[Address], properties: dict[str, str]
) -> AsyncIterator[None]:
    """Announce this device while the block runs. Without multicast, nothing is announced."""
    async with contextlib.AsyncExitStack() as stack:
        with contextlib.suppress(OSError, ValueError, Error):
            zeroconf = await stack.enter_async_context(opened(addresses[0][0]))
            info = announcement(SERVICE, f"{prefix}-{secrets.token_hex(8)}", addresses, properties)
            # A random name needs no probe for conflicts.
            await zeroconf.async_register_service(info, cooperating_responders=True)
        yield


class Browser:
    """Collects the announcements with one prefix, from the first call of `services` to `aclose`."""

    def __init__(self, prefix: str) -> None:
        self._prefix = f"{prefix}-"
        self._services: dict[str, Service | None] = {}
        """Maps each name to its service, or to None until it is resolved."""
        self._stack = contextlib.AsyncExitStack()
        self._zeroconf: AsyncZeroconf | None = None
        self._adapters: object = None
        self._check_at = 0.0

    async def services(self) -> list[Service]:
        """Return the services that are known by now; without multicast there are none."""
        if (now := time.monotonic()) >= self._check_at:  # the network may come up late
            self._check_at, adapters = now + ADAPTERS_S, local_addresses()
            if adapters != self._adapters:
                await self._open()
                self._adapters = adapters
        async with asyncio.TaskGroup() as group:
            for name in [name for name, service in self._services.items() if service is None]:
                group.create_task(self._resolve(name), name="resolve")
        return [service for service in self._services.values() if service]

    async def aclose(self) -> None:
        self._zeroconf = None
        await self._stack.aclose()
        self._services.clear()

    async def _open(self) -> None:
        await self.aclose()
        with contextlib.suppress(OSError, ValueError, Error):
            zeroconf = await self._stack.enter_async_context(opened())
            browser = AsyncServiceBrowser(zeroconf.zeroconf, SERVICE, handlers=[self._changed])
            await self._stack.enter_async_context(browser)
            self._zeroconf = zeroconf

    def _changed(self, name: str, state_change: ServiceStateChange, **_: object) -> None:
        self._services.pop(name, None)
        wanted = name.startswith(self._prefix) and state_change is not ServiceStateChange.Removed
        if wanted and len(self._services) < SERVICES_MAX:
            self._services[name] = None

    async def _resolve(self, name: str) -> None:
        with contextlib.suppress(Error):  # anybody can announce a malformed name
            info, opened_now = AsyncServiceInfo(SERVICE, name), self._zeroconf
            if opened_now and await info.async_request(opened_now.zeroconf, RESOLVE_MS):
                addresses = tuple(addresses_of(info))
                if addresses and name in self._services:
                    self._services[name] = Service(info.decoded_properties, addresses)


async def survey(
    places: Iterable[Address], probe: Callable[[Address], Awaitable[Answer | None]], own_port: int
) -> list[Answer]:
    """Ask all addresses of all `places` at once, except this machine's with `own_port`. Returns
    the answers that are not None, the fastest first, soon after the first has arrived."""
    answers: list[Answer] = []
    probed: set[Address] = set()

    async def probe_one(address: Address) -> None:
        with contextlib.suppress(OSError, Unavailable, WrongDevice):
            async with asyncio.timeout(PROBE_S):
                answer = await probe(address)
            if answer is not None:
                if not (answers or limit.expired()):
                    limit.reschedule(asyncio.get_running_loop().time() + GRACE_S)
                answers.append(answer)

    async def probe_all(host: str, port: int) -> None:
        for each in [host] if parse_ip(host) else await resolve(host):
            is_own = port == own_port and _is_local(each)
            if not is_own and (each, port) not in probed and len(probed) < ADDRESSES_MAX:
                probed.add((each, port))
                group.create_task(probe_one((each, port)), name="survey")

    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(SURVEY_S) as limit, asyncio.TaskGroup() as group:
            for place in dict.fromkeys(places):
                group.create_task(probe_all(*place), name="survey")
    return answers


def parsed(texts: Iterable[str]) -> list[Address]:
    """Parse each "host:port", and skip the invalid ones."""
    addresses = []
    for text in texts:
        with contextlib.suppress(ConfigError):
            addresses.append(split_address("address", text))
    return addresses


async def join(text: str, at: str, name: str, own_port: int = 0) -> SwarmKey:
    """Join with the code `text`. `at`: the address of the inviting device, if mDNS does not reach
    it. `name`, `own_port`: of this device. Raises BadRequest, ConfigError, Unavailable."""
    code = read_code(text)
    named = [Service({}, (split_address("--at", at),))] if at else []
    attempts = _Attempts(code, name, own_port)
    with contextlib.suppress(TimeoutError):
        async with (
            contextlib.aclosing(Browser(number_of(code))) as browser,
            asyncio.timeout(SEARCH_S) as limit,
        ):
            while True:
                refused_before = attempts.refusal
                for service in named or await browser.services():
                    if key := await attempts.try_device(service.addresses):
                        return key
                if at and (attempts.refusal or attempts.wrong_device):
                    break
                if attempts.refusal and not refused_before:
                    limit.reschedule(asyncio.get_running_loop().time() + OTHERS_S)
                await asyncio.sleep(ROUND_S)
    if refusal := attempts.refusal or (at and attempts.wrong_device):
        raise refusal
    raise Unavailable(_not_found(at))


def _not_found(at: str) -> str:
    """A search by mDNS finds only open invitations with the code's number."""
    if at:
        return (
            f"no device with this invitation was found at {at}. Is it on, in the same network, and "
            "its port open (1884/tcp)?"
        )
    return (
        "the code may be mistyped, used or expired: no device with this invitation was found on "
        "the local network. Compare the code, or get a new one with `coeld invite`. If it is "
        "right, check that the inviting device is on, in the same network, and its ports open "
        "(1884/tcp, 5353/udp). Where multicast does not pass, name its address: --at 192.168.1.20."
    )


class _Attempts:
    """Tries one code once on each device, however many addresses that has."""

    def __init__(self, code: str, name: str, own_port: int) -> None:
        self._code, self._name, self._own_port = code, name, own_port
        self._refused_at: set[Address] = set()
        self._wrong_at: set[Address] = set()
        self.refusal: BadRequest | None = None
        self.wrong_device: WrongDevice | None = None

    async def try_device(self, addresses: Sequence[Address]) -> SwarmKey | None:
        if self._refused_at.intersection(addresses):
            return None
        for address in await survey(addresses, self._listens, self._own_port):
            try:
                key = await accept(*address, self._code, self._name)
                return key.with_neighbours([joined_address(*address)])
            except WrongDevice as exc:
                self.wrong_device = exc
                self._wrong_at.add(address)
            except BadRequest as exc:
                self.refusal = exc
                self._refused_at.add(address)
                break
            except (OSError, Unavailable):  # it may be starting
                continue
        return None

    async def _listens(self, address: Address) -> Address | None:
        if address in self._wrong_at:
            return None
        _, writer = await open_stream(address)
        writer.close()
        return address


def _is_local(host: str) -> bool:
    """Return whether the address is this machine's: the kernel then uses it as the source, too."""
    ip = parse_ip(host)
    return ip is not None and (ip.is_loopback or ip == parse_ip(source_for(host)))
