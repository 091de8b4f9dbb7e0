"""Keeps members whose release is below LEVEL_MIN out of this device's gossip.

They speak the present version of the protocol, so only their records tell them apart. The node gets
neither those records, nor such a member's further messages, nor what others report of it.
"""

from typing import Final

from msgspec.structs import replace

from coeld.ids import NodeId
from coeld.wire.foreign import ForeignSender
from coeld.wire.messages import Beat, Delta, Message
from coeld.wire.records import LEVEL_MIN, VERSION

MEMBERS_MAX: Final = 2048


class OutdatedMembers:
    """An upgrade restarts a device, so its next incarnation is judged anew."""

    def __init__(self) -> None:
        self._known: dict[NodeId, tuple[int, ForeignSender]] = {}
        """It maps each member to its last outdated incarnation, and its description."""

    def sift(self, message: Message) -> Message | ForeignSender:
        """Return the part of a message that the node may get, or else describe its sender."""
        if isinstance(message, Delta):
            message = self._without_records(message)
        if self._is_outdated(message.sender, message.incarnation):
            return self._known[message.sender][1]
        if self._known and isinstance(message, Beat):
            news = (one for one in message.news if not self._is_outdated(one.node, one.incarnation))
            return replace(message, news=tuple(news))
        return message

    def _without_records(self, delta: Delta) -> Delta:
        for record in delta.records:
            node, incarnation = record.origin, record.incarnation
            has_room = node in self._known or len(self._known) < MEMBERS_MAX
            if record.level < LEVEL_MIN and has_room and not self._is_outdated(node, incarnation):
                sender = ForeignSender(VERSION, record.name, record.coeld_version)
                self._known[node] = incarnation, sender
        return replace(delta, records=tuple(r for r in delta.records if r.level >= LEVEL_MIN))

    def _is_outdated(self, node: NodeId, incarnation: int) -> bool:
        return node in self._known and incarnation <= self._known[node][0]
