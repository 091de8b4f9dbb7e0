"""Decides whether this device holds the swarm's mDNS name. Pure.

Resolvers return one address, so the name has one holder: of the devices that are alive and claim
it, one that can answer, and among those the one that holds it already. A *rival* is a machine
outside the swarm that answers to the name. Nobody takes the name from a rival.
"""

from collections.abc import Collection
from typing import Final

from coeld.swarm.perception.devices_view import MemberView
from coeld.wire.records import ALIVE, DeviceRecord

NEW_RIVAL_S: Final = 30.0
"""A rival may be a member whose record has not arrived. It counts as established once it has
answered for this long, and until then is forgotten after as long a silence."""
ESTABLISHED_RIVAL_S: Final = 600.0
"""An established rival keeps the name during a silence this long, such as a reboot."""


class NameElection:
    def __init__(self, name: str, established_rival: str, now: float) -> None:
        self._name = name
        self.rival, self.is_established = established_rival, bool(established_rival)
        """`rival` is its latest address, or "" if there is none."""
        self._first_heard_at = self._heard_at = now
        self.holder: DeviceRecord | None = None

    def heard(
        self, address: str, me: DeviceRecord, others: Collection[MemberView], now: float
    ) -> None:
        """Take note that the name was announced with this address."""
        if address not in _addresses(me, others):
            if not self.rival:
                self._first_heard_at = now
            self.rival, self._heard_at = address, now
            self.is_established |= now - self._first_heard_at >= NEW_RIVAL_S

    def decide(self, me: DeviceRecord, others: Collection[MemberView], now: float) -> bool:
        """Return whether this device is to hold the name now."""
        alive = [me, *(one.record for one in others if one.record and one.status is ALIVE)]
        claims = {one.origin: one.name_claim for one in alive if one.name_claim.name == self._name}
        holders = (one for one in alive if one.origin in claims and one.name_claim.holds)
        self.holder = next(holders, None)
        wait_s = ESTABLISHED_RIVAL_S if self.is_established and not self.holder else NEW_RIVAL_S
        if self.rival and (now - self._heard_at > wait_s or self.rival in _addresses(me, others)):
            self.rival, self.is_established = "", False
        # Of two swarms that took the name at the same moment, the greater address keeps it.
        if self.rival and not (me.name_claim.holds and me.name_claim.address > self.rival):
            return False
        ranks = [(claim.can_answer, claim.holds, node) for node, claim in claims.items()]
        return bool(ranks) and max(ranks)[2] == me.origin


def _addresses(me: DeviceRecord, others: Collection[MemberView]) -> set[str]:
    records = [me, *(one.record for one in others if one.record)]
    claimed = {record.name_claim.address for record in records}
    return claimed | {host for record in records for host, _port in record.addresses}
