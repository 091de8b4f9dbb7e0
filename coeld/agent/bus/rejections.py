"""Counts and logs the messages that the control bus cannot use, for the log and for `/status`."""

import logging
import math
from collections import Counter
from typing import Final

from coeld.agent.bus.repeats import LOOP_COPIES
from coeld.errors import FrameError
from coeld.ids import NodeId
from coeld.wire.foreign import ForeignSender
from coeld.wire.messages import Delta, Message, decode
from coeld.wire.records import VERSION
from coeld.wire.status_network import IncompatibleDevice

WARNING_INTERVAL_S: Final = 60.0
"""Malformed messages, and loops, are each logged at most once in this time."""
SENDERS_MAX: Final = 32
"""At most so many senders are listed for each kind of rejection."""
ERROR_CHARS_MAX: Final = 200

log = logging.getLogger(__name__)


class Rejections:
    def __init__(self) -> None:
        self.malformed: Counter[str] = Counter()
        self.ignored: dict[NodeId, str] = {}
        """Holds the last error of each device whose own record has not been accepted since."""
        self.older: dict[str, IncompatibleDevice] = {}
        self.newer: dict[str, IncompatibleDevice] = {}
        self._quiet_until = -math.inf
        self._loop_logged_at = -math.inf

    def log_nothing_until(self, until: float) -> None:
        """Only count malformed messages until then."""
        self._quiet_until = max(self._quiet_until, until)

    def count_malformed(self, sender: str, name: str, error: FrameError, now: float) -> None:
        has_room = sender in self.malformed or len(self.malformed) < SENDERS_MAX
        self.malformed[sender if has_room else "others"] += 1
        if now >= self._quiet_until:
            self._quiet_until = now + WARNING_INTERVAL_S
            log.warning("ignored a malformed message from %s: %s", name, error)

    def decode(self, sender: NodeId, data: bytes) -> Message:
        """Decode a device's message, and note whether it is ignored. Raises FrameError."""
        try:
            message = decode(data)
        except FrameError as exc:
            if sender in self.ignored or len(self.ignored) < SENDERS_MAX:
                self.ignored[sender] = str(exc)[:ERROR_CHARS_MAX]
            raise
        if isinstance(message, Delta) and any(each.origin == sender for each in message.records):
            self.ignored.pop(sender, None)
        return message

    def note_other_version(self, node: str, host: str, sender: ForeignSender) -> None:
        """List a device whose release cannot work with this one, and log that once."""
        if sender.version <= VERSION:
            listed = self.older
            warning = "%s at %s speaks an older version of coeld: update it"
            self.newer.pop(node, None)
        else:
            listed = self.newer
            warning = "%s at %s speaks a newer version of coeld: update this device"
            self.older.pop(node, None)
        if node in listed:
            known = listed[node]
            known.name, known.protocol = sender.name or known.name, sender.version
            known.coeld_version = sender.coeld_version or known.coeld_version
        elif len(listed) < SENDERS_MAX:
            listed[node] = IncompatibleDevice(
                NodeId(node), sender.name, host, sender.version, sender.coeld_version
            )
            log.warning(warning, sender.name or node, host)

    def note_same_version(self, node: str) -> None:
        self.older.pop(node, None)
        self.newer.pop(node, None)

    def note_duplicate(self, copies: int, now: float) -> None:
        """Warn if a message has arrived so often that bridges between brokers must form a loop."""
        if copies >= LOOP_COPIES and now - self._loop_logged_at >= WARNING_INTERVAL_S:
            self._loop_logged_at = now
            log.warning(
                "a message came back %d times within a moment: do bridges between your brokers form"
                " a loop? Connect any two brokers by exactly one path of bridges",
                copies,
            )
