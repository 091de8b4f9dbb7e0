"""Announces the swarm's name, such as coeld.local, over mDNS while this device holds it.

Only a device whose API port is open to other machines takes part. It gossips its claim, and
coeld.swarm.perception.name_election chooses the holder.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from zeroconf import (  # type: ignore[attr-defined]  # its __all__ lacks the first two
    AddressResolver,
    DNSAddress,
    DNSQuestionType,
    Error,
    RecordUpdate,
    RecordUpdateListener,
    Zeroconf,
)
from zeroconf.asyncio import AsyncServiceInfo, AsyncZeroconf

from coeld import state_files
from coeld.agent.bus.discovery import opened
from coeld.agent.support.node_watch import NodeWatch
from coeld.agent.support.tasks import aligned_delay_s, run_until
from coeld.diagnosis.advice import has_other_key
from coeld.host.address import network_changes, served_address
from coeld.host.disk_threads import queue_state_write
from coeld.settings.api import ApiSettings
from coeld.swarm.events import Event, NameClaimed
from coeld.swarm.perception.name_election import NameElection
from coeld.wire.records import NO_CLAIM, NameClaim
from coeld.wire.status_network import NetworkStatus, SharedNameStatus

SERVICE: Final = "_http._tcp.local."
TTL_S: Final = 10
"""A client that misses the announcement of a new holder uses the old address at most this long."""
PROBE_MS: Final = 1500
"""A responder may delay a repeated answer by a second."""
DECIDE_S: Final = 0.5
RETRY_S: Final = 60.0
RIVAL_FILE: Final = "name-rival"
"""Holds an established rival, so that a power cut does not give its name to this swarm."""

log = logging.getLogger(__name__)


class SharedName(RecordUpdateListener):
    def __init__(
        self,
        api: ApiSettings,
        state_dir: Path,
        node: NodeWatch,
        deliver: Callable[[Event], None],
    ) -> None:
        self._api, self._node, self._deliver = api, node, deliver
        self._name, self._file = f"{api.mdns_name}.local", state_dir / RIVAL_FILE
        self._can_answer = self._is_locked_out = self._must_defend = self._is_split = False
        self._saved_rival = ""
        with contextlib.suppress(OSError, ValueError):
            name, rival = state_files.read_words(self._file)
            self._saved_rival = rival if name == self._name else ""
        self._election = NameElection(self._name, self._saved_rival, time.monotonic())

    def observe(self, state: str, network: NetworkStatus, is_split: bool) -> None:
        """Take this device's health from its verdict and the `network` section of /status.
        `is_split`: some members have an incompatible version, so the rival may be one of them."""
        self._is_split = is_split
        self._can_answer = state in ("ready", "degraded")
        is_alone = not self._node.view.devices.others
        has_old_key = is_alone and any(map(has_other_key, network.paths))
        self._is_locked_out = has_old_key or bool(network.excluded_by)

    def status(self) -> SharedNameStatus:
        holder = self._election.holder
        return SharedNameStatus(
            name=self._name,
            port=self._api.tcp_port,
            holder=holder.name if holder else None,
            taken_by=None if holder else self._saved_rival or self._namesake(),
        )

    async def run(self) -> None:
        """Run until cancelled, and begin again whenever this device's address changes."""
        while True:
            if address := served_address(self._api.listen):
                await run_until(self._address_leaves(address), self._take_part(address))
            else:
                await self._address_leaves("")

    async def _address_leaves(self, address: str) -> None:
        async with contextlib.aclosing(network_changes()) as changes:
            async for _ in changes:
                if served_address(self._api.listen) != address:
                    return

    async def _take_part(self, address: str) -> None:
        try:
            async with opened() as zeroconf:
                zeroconf.zeroconf.async_add_listener(self, None)
                await self._probe(zeroconf)
                await run_until(self._watch_rival(zeroconf), self._follow(zeroconf, address))
        except (OSError, Error) as exc:
            log.warning("the name %s cannot be announced: %s", self._name, exc)
        finally:
            self._deliver(NameClaimed(NO_CLAIM))
        await asyncio.sleep(RETRY_S)

    async def _probe(self, zeroconf: AsyncZeroconf) -> None:
        """Ask who has the name. A unicast reply could go to another mDNS socket of this machine."""
        resolver = AddressResolver(f"{self._name}.")
        await resolver.async_request(zeroconf.zeroconf, PROBE_MS, DNSQuestionType.QM)

    async def _watch_rival(self, zeroconf: AsyncZeroconf) -> None:
        while True:
            await asyncio.sleep(TTL_S + 1)  # the last answer has left the cache by then
            if self._election.rival:
                await self._probe(zeroconf)

    def async_update_records(self, zc: Zeroconf, now: float, records: list[RecordUpdate]) -> None:
        """zeroconf calls this with the records of each response on the network."""
        for record in (update.new for update in records):
            is_ours = record.key == f"{self._name}." and not record.is_expired(now)
            if is_ours and isinstance(record, DNSAddress) and len(record.address) in (4, 16):
                address, devices = str(ip_address(record.address)), self._node.view.devices
                me, others = devices.me, devices.members.values()
                self._election.heard(address, me, others, time.monotonic())
                self._must_defend |= address != me.name_claim.address

    async def _follow(self, zeroconf: AsyncZeroconf, address: str) -> None:
        """Announce or withdraw the name, as the election decides."""
        info = AsyncServiceInfo(
            SERVICE,
            f"{self._api.mdns_name}-{self._node.view.devices.me.origin}.{SERVICE}",
            port=self._api.tcp_port,
            parsed_addresses=[address],
            server=f"{self._name}.",
            host_ttl=TTL_S,
        )
        holds = False
        while True:
            devices = self._node.view.devices
            me, others = devices.me, devices.members.values()
            held, holds = holds, self._election.decide(me, others, time.monotonic())
            name = "" if self._is_locked_out or self._namesake() else self._name
            if (claim := NameClaim(name, address, self._can_answer, holds)) != me.name_claim:
                self._deliver(NameClaimed(claim))
            self._save_rival()
            must_defend, self._must_defend = self._must_defend, False
            if holds != held:
                log.info("this device %s %s", "answers to" if holds else "gives up", self._name)
            if holds and (must_defend or not held):
                await (await zeroconf.async_update_service(info))
            elif held and not holds:
                await (await zeroconf.async_unregister_service(info))
            await asyncio.sleep(aligned_delay_s(DECIDE_S))

    def _namesake(self) -> str | None:
        """Return the address of a member whose own host name is the swarm's name."""
        present = self._node.view.devices.present
        return next((one.host for one in present if one.name.lower() == self._api.mdns_name), None)

    def _save_rival(self) -> None:
        rival = self._election.rival if self._election.is_established and not self._is_split else ""
        before, self._saved_rival = self._saved_rival, rival
        if rival and not before:
            log.warning("%s belongs to %s: set another api.mdns_name", self._name, rival)
        if bool(rival) != bool(before):
            queue_state_write(lambda: self._write_rival(rival))

    def _write_rival(self, rival: str) -> None:
        with contextlib.suppress(OSError):  # on a read-only disk it is known until a restart
            if rival:
                state_files.write(self._file, f"{self._name} {rival}\n".encode())
            else:
                state_files.remove(self._file)
