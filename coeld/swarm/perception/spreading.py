"""Decides when changes are relayed, and finds those that were lost on the way. Pure.

**Dissemination.** A change of another device is relayed once, as a version and a state, piggybacked
on the next beat. The beat comes early for it: at once for the first change, batched for a burst
(memberlist's gossip interval), and almost without delay for alarms. A device that lacks a record
asks for it. SWIM repeats each update λ·log n times because its targets are random and its packets
get lost. Here neighbours are fixed, and an update that several of them have already sent is dropped
(counter-based suppression: Ni, Tseng, Chen, Sheu, 1999).

**Anti-entropy.** Every beat carries a fingerprint of all that its sender knows. Each present device
contributes a hash of (id, incarnation, seq of its record, status); the sum does not depend on order
and is updated in constant time. An update in transit explains one differing fingerprint, so only
the second in a row is followed up, and a first contact at once. Checksums over ranges of ids show
where two views differ, and only those ranges are listed. A device that is asked asks back, because
it may be the one that is behind.
"""

import hashlib
from itertools import islice
from random import Random

from coeld.ids import NodeId
from coeld.wire.messages import PARTS_MAX
from coeld.wire.records import SUSPECT, Status

RELAY_S = 0.2
"""In a burst, beats with updates are at least so far apart."""
ALARM_S = 0.02
"""This shorter pause applies while a device is suspected, declared dead or cleared."""
NEWS_MAX = 128
"""One beat lists at most so many devices; the rest wait for the next."""
DUPLICATES_MAX = 3
"""An update is dropped once so many neighbours have sent it."""
PART_DEVICES = 16
"""A part of the view holds about so many devices; fewer parts cost less to compare."""
MISMATCHES_MIN = 2
"""Views are compared after so many consecutive beats with a differing fingerprint."""


class RelayQueue:
    """Queues the devices whose state is to be relayed; alarms come first."""

    def __init__(self) -> None:
        self._alarms: dict[NodeId, None] = {}
        self._news: dict[NodeId, int] = {}
        """It counts how many neighbours have sent the same update meanwhile."""

    @property
    def pause_s(self) -> float:
        """Return how long after a beat the next one is due for the queued updates."""
        if self._alarms:
            return ALARM_S
        return RELAY_S if self._news else float("inf")

    def add(self, node: NodeId, alarm: bool) -> None:
        if alarm:
            self._news.pop(node, None)
            self._alarms[node] = None
        elif node not in self._alarms:
            self._news[node] = 0

    def count_duplicate(self, node: NodeId) -> None:
        """Count a neighbour's update that is no newer than the queued one."""
        times = self._news.get(node, -1) + 1
        if times >= DUPLICATES_MAX:
            del self._news[node]
        elif times > 0:
            self._news[node] = times

    def take(self) -> list[NodeId]:
        """Remove and return the next NEWS_MAX devices."""
        taken = list(islice((*self._alarms, *self._news), NEWS_MAX))
        for node in taken:
            self._alarms.pop(node, None)
            self._news.pop(node, None)
        return taken


class BeatSchedule:
    """Counts this device's beats and decides when the next is due, and what it relays."""

    def __init__(self, interval_s: float, rng: Random) -> None:
        self.interval_s = interval_s
        self.count = 0
        self.due = 0.0
        self.queue = RelayQueue()
        self._sent_at = 0.0
        self._rng = rng

    def hasten(self, pause_s: float, now: float) -> None:
        """Bring the next beat forward to `pause_s` after the last one."""
        self.due = min(self.due, max(now, self._sent_at + pause_s))

    def relay(self, node: NodeId, alarm: bool, now: float) -> None:
        """Put a device's state on an early beat."""
        self.queue.add(node, alarm)
        self.hasten(self.queue.pause_s, now)

    def advance(self, now: float) -> list[NodeId]:
        """Count a beat, schedule the next, and return the devices that this one relays."""
        self.count += 1
        self._sent_at = now
        nodes = self.queue.take()
        jittered_s = self._rng.uniform(0.9, 1.1) * self.interval_s
        self.due = now + min(jittered_s, self.queue.pause_s)
        return nodes


class View:
    """Summarizes what this device knows as checksums, and limits how often they are compared."""

    def __init__(self, heartbeat_s: float) -> None:
        self._heartbeat_s = heartbeat_s
        self._parts: list[dict[NodeId, int]] = [{} for _ in range(PARTS_MAX)]
        """It holds each device's hash, grouped by the first byte of its id."""
        self._sums = [0] * PARTS_MAX
        self._devices = 0
        self._sum = 0
        self._mismatches: dict[NodeId, int] = {}
        """It counts each device's consecutive beats with a differing fingerprint."""
        self._asked: dict[NodeId | None, float] = {}
        """It holds when each device was last asked; the key None stands for any device."""
        self._answered: dict[NodeId, float] = {}

    @property
    def fingerprint(self) -> str:
        return f"{self._sum & 0xFFFFFFFFFFFFFFFF:016x}"

    def note(self, node: NodeId, incarnation: int, seq: int, status: Status) -> None:
        """Update one device's contribution. A device that is gone contributes nothing."""
        index = int(node[:2], 16)
        part = self._parts[index]
        self._devices += (status <= SUSPECT) - (node in part)
        change = -part.pop(node, 0)
        if status <= SUSPECT:
            part[node] = _checksum(node, incarnation, seq, status)
            change += part[node]
        else:
            self._mismatches.pop(node, None)
            self._answered.pop(node, None)
            self._asked.pop(node, None)
        self._sum += change
        self._sums[index] += change

    def sums(self) -> tuple[int, ...]:
        """Return 32 bits for each part. The number of parts grows with the swarm."""
        count = 1
        while count < PARTS_MAX and count * PART_DEVICES < self._devices:
            count *= 2
        return self._added(count)

    def differing(self, sums: tuple[int, ...]) -> list[NodeId]:
        """Return the known devices in the parts whose checksums differ."""
        width = PARTS_MAX // len(sums)
        ours = self._added(len(sums))
        odd = [i for i in range(PARTS_MAX) if ours[i // width] != sums[i // width]]
        return [node for i in odd for node in self._parts[i]]

    def differs(self, sender: NodeId, theirs: str, now: float) -> bool:
        """Count a received fingerprint, and return whether to compare the views now."""
        if theirs == self.fingerprint:
            self._mismatches[sender] = 0
            return False
        if sender not in self._mismatches:
            self._mismatches[sender] = 1
            return self.may_ask(sender, now, self._heartbeat_s / 2)
        self._mismatches[sender] += 1
        return self._mismatches[sender] >= MISMATCHES_MIN and self.may_ask(
            sender, now, self._heartbeat_s
        )

    def may_ask(self, sender: NodeId, now: float, rest_s: float) -> bool:
        """Allow and record a question if the last one is `rest_s` ago. While few devices are known,
        answers are short, and only questions to this sender count."""
        few = self._devices <= PART_DEVICES
        if now - self._asked.get(sender if few else None, float("-inf")) < rest_s:
            return False
        self._asked[sender] = self._asked[None] = now
        self._mismatches[sender] = 0
        return True

    def may_answer(self, sender: NodeId, now: float) -> bool:
        """Allow and record an answer, unless this sender got one a moment ago."""
        if now - self._answered.get(sender, float("-inf")) < self._heartbeat_s / 4:
            return False
        self._answered[sender] = now
        return True

    def _added(self, parts: int) -> tuple[int, ...]:
        width = PARTS_MAX // parts
        return tuple(
            sum(self._sums[at : at + width]) & 0xFFFFFFFF for at in range(0, PARTS_MAX, width)
        )


def _checksum(node: NodeId, incarnation: int, seq: int, status: Status) -> int:
    text = f"{node}/{incarnation}/{seq}/{status:d}"
    return int.from_bytes(hashlib.blake2b(text.encode(), digest_size=8).digest(), "big")
