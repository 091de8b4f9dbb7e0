"""Counts and logs the messages that the control bus cannot use, for the log and for `/status`."""

import logging
import math
from collections import Counter
from typing import Any, Final

from coeld.agent.bus.repeats import LOOP_COPIES
from coeld.errors import FrameError
from coeld.wire.foreign import ForeignSender
from coeld.wire.records import VERSION

WARNING_INTERVAL_S: Final = 60.0
"""Malformed messages, and loops, are each logged at most once in this time."""
SENDERS_MAX: Final = 32
"""At most so many senders are listed for each kind of rejection."""

log = logging.getLogger(__name__)


class Rejections:
    def __init__(self) -> None:
        self._malformed: Counter[str] = Counter()
        self._older: dict[str, dict[str, str]] = {}
        self._newer: dict[str, dict[str, str]] = {}
        self._quiet_until = -math.inf
        self._loop_logged_at = -math.inf

    def status(self) -> dict[str, Any]:
        return {
            "malformed": dict(self._malformed),
            "older": list(self._older.values()),
            "newer": list(self._newer.values()),
        }

    def log_nothing_until(self, until: float) -> None:
        """Only count malformed messages until then."""
        self._quiet_until = max(self._quiet_until, until)

    def count_malformed(self, sender: str, name: str, error: FrameError, now: float) -> None:
        has_room = sender in self._malformed or len(self._malformed) < SENDERS_MAX
        self._malformed[sender if has_room else "others"] += 1
        if now >= self._quiet_until:
            self._quiet_until = now + WARNING_INTERVAL_S
            log.warning("ignored a malformed message from %s: %s", name, error)

    def note_other_version(self, node: str, host: str, sender: ForeignSender) -> None:
        """List a device that speaks another version of the protocol, and log that once."""
        if sender.version < VERSION:
            listed = self._older
            warning = "%s at %s speaks an older version of coeld: update it"
            self._newer.pop(node, None)
        else:
            listed = self._newer
            warning = "%s at %s speaks a newer version of coeld: update this device"
            self._older.pop(node, None)
        if node in listed:
            listed[node]["name"] = sender.name or listed[node]["name"]
        elif len(listed) < SENDERS_MAX:
            listed[node] = {"node": node, "name": sender.name, "host": host}
            log.warning(warning, sender.name or node, host)

    def note_same_version(self, node: str) -> None:
        self._older.pop(node, None)
        self._newer.pop(node, None)

    def note_duplicate(self, copies: int, now: float) -> None:
        """Warn if a message has arrived so often that bridges between brokers must form a loop."""
        if copies >= LOOP_COPIES and now - self._loop_logged_at >= WARNING_INTERVAL_S:
            self._loop_logged_at = now
            log.warning(
                "a message came back %d times within a moment: do bridges between your brokers form"
                " a loop? Connect any two brokers by exactly one path of bridges",
                copies,
            )
