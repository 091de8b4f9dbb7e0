"""Holds a device's place in its swarm: the key, the other members, and how to reach them.

Inviting, removing, tokens and merging all change the key through this one object, which keeps the
file, the TLS credentials and the list of members in step.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec import Struct, structs

from coeld.agent import http_client
from coeld.agent.joining.roster import Roster
from coeld.host.tcp import Address
from coeld.ids import NodeId
from coeld.settings.config import Config
from coeld.settings.network import joined_address
from coeld.trust import swarm_key
from coeld.trust.swarm_key import SwarmKey
from coeld.wire.records import DeviceRecord

if TYPE_CHECKING:  # cryptography takes memory
    from coeld.trust.credentials import Credentials
    from coeld.trust.invitation import Invitation

REQUEST_S: Final = 5.0
"""One request to another member may take this long."""
ANSWER_BYTES_MAX: Final = 1 << 16

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Session:
    """Represents the agent's encrypted network, from its start to its next restart."""

    me: NodeId
    credentials: "Credentials"
    addresses: Callable[[], Sequence[Address]]
    """Returns where others reach this device."""
    renewed: Callable[[], None]
    """Reconnects everything after the credentials have changed."""
    introduce: Callable[[Address], None]
    """Starts to gossip with the member at an address."""
    peer: Callable[[DeviceRecord], http_client.HttpPeer]
    """Returns a member's HTTP server, on the best path and with a check of its certificate."""
    rekeying: Callable[[], None]
    """Announces that connections are about to break, because the members change their key."""
    accept_links: Callable[[], None]
    """Stops reporting the cables that are lost now."""


class SwarmState:
    """Lasts as long as the process, over all restarts of the agent."""

    def __init__(
        self,
        state_dir: Path,
        name: str,
        config: Config,
        restart: Callable[[], None],
        others: Callable[[], list[DeviceRecord]],
    ) -> None:
        """`name` is this device's. Raises StartError."""
        self.state_dir, self.name, self.config = state_dir, name, config
        self.restart, self._others = restart, others
        self.key = swarm_key.read(state_dir)
        self.roster = Roster(state_dir)
        self.invitation: Invitation | None = None
        self.opened: Session | None = None
        self.join_error = ""
        """Says why this device has not joined with its token, and what to do."""

    @property
    def session(self) -> Session | None:
        """Return the open session, or None, also while the agent is about to restart in another
        swarm."""
        current = self.opened and self.key and self.opened.credentials.key.key == self.key.key
        return self.opened if current else None

    def present(self) -> list[DeviceRecord]:
        """Return the other members that are running. This also updates the roster."""
        if self.session is None:
            return []
        others = self._others()
        self.roster.update(others, time.time())
        members = {member.id for member in self.roster.present}
        return [record for record in others if record.origin in members]

    def to_hand_out(self) -> SwarmKey:
        """Return what a new device gets: the key, and how to find the other members."""
        assert self.key is not None
        present = self.present()[: swarm_key.NEIGHBOURS_MAX - 1]  # the new device adds this one
        others = (joined_address(each.host, each.blob_port) for each in present)
        key = structs.replace(self.key, neighbours=()).with_neighbours(others)
        if brokers := self.config.swarm.brokers:
            return structs.replace(
                key, brokers=brokers, brokers_only=self.config.swarm.brokers_only
            )
        return key

    def save(self, key: SwarmKey) -> None:
        """Store a change that needs no new connections. Raises OSError."""
        if key != self.key:
            swarm_key.write(self.state_dir, key)
            self.key = key

    def enter(self, key: SwarmKey) -> None:
        """Restart the agent as a member of that swarm. Raises OSError."""
        self.save(key)
        self.roster.clear()
        self.withdraw_invitation()
        self.join_error = ""
        self.restart()

    def switch(self, key: SwarmKey) -> None:
        """Use another key without a restart. Raises OSError."""
        session = self.session
        self.save(key)
        self.withdraw_invitation()
        if session:
            session.rekeying()
            session.credentials.use(key)
            session.renewed()

    def report(self, join_error: str) -> None:
        """Show it in the status, and log it once."""
        if join_error != self.join_error:
            log.warning("%s", join_error)
            self.join_error = join_error

    def withdraw_invitation(self) -> None:
        if self.invitation:
            self.invitation.withdraw()
        self.invitation = None


async def put(peer: http_client.HttpPeer, path: str, body: Struct) -> bytes:
    """Send a request to another member. Raises OSError, FetchFailed."""
    async with asyncio.timeout(REQUEST_S):
        return await http_client.request(peer, path, ANSWER_BYTES_MAX, msgspec.json.encode(body))
