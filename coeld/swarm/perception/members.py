"""Tracks which devices are alive, suspect, dead or have left. Pure.

SWIM's states (Das, Gupta, Motivala: "SWIM", 2002) are put in one total order: by incarnation, then
by heartbeat counter, then by severity. Merging keeps the larger, in any order of arrival. Every
verdict thus carries the heartbeat that it rests on, and yields to a later one: a device that is
wrongly suspected or declared dead refutes that with its next heartbeat, and any device that has a
later one relays it. Only a few neighbours watch a device. The others accept their verdicts, and let
a suspicion expire by themselves in case the accuser dies too.

With the default settings, a device that is silent for 3 s, breaks a connection or fails a forward
pass is suspect, and dead 1 s later if others suspect it too.

Most false accusations come from an accuser that was too busy to receive (Dadgar, Phillips, Currey:
"Lifeguard", 2017). So time in which this device ran late does not count as silence of others, and
every timeout is multiplied by its patience. Independent accusers shorten the wait.
"""

from collections.abc import Callable
from dataclasses import dataclass

from coeld.ids import NodeId
from coeld.sizing.facts import NodeConfig
from coeld.wire.messages import Beat
from coeld.wire.records import ALIVE, DEAD, SUSPECT, DeviceRecord, MemberEntry, Status

MEMBERS_MAX = 2048
"""This is twice the largest simulated swarm; it bounds what forged ids can cost."""
PATIENCE_MAX = 8  # as in Lifeguard
LATE_SHARE = 0.25  # of a heartbeat: later than this is late
AHEAD = 1.25
"""Timers are checked so many heartbeats early, a little more than the longest interval."""
CONFIRMATIONS = 2
"""So many further accusers allow the shortest wait (memberlist's default). Each one that is missing
adds that wait once more."""
REKEY_S = 5.0
"""Devices reconnect within this time after a change of the swarm's key."""
RETURN_S = 10.0
"""Devices reconnect to a returning external broker within this time: the longest pause between two
attempts, plus a connection (coeld.agent.bus.link)."""
LOG_AGAIN_S = 60.0
"""Suspicions of one device are logged at most once in this time."""


@dataclass(slots=True)
class Member:
    """Holds what is known of another device. Times are in seconds on this device's clock."""

    node: NodeId
    incarnation: int
    heartbeat: int
    status: Status
    alive_at: float
    """Its heartbeat counter last grew, or watching it began, at this time."""
    changed_at: float
    """Its status last changed at this time."""
    watched: bool = False
    """It is a neighbour, whose silence this device must notice."""
    accusers: frozenset[NodeId] = frozenset()
    """These devices suspect it from their own observation: at most CONFIRMATIONS + 1."""
    suspicions: int = 0
    """It has become suspect so often, as seen from this device."""
    record: DeviceRecord | None = None
    """This is its latest record, which may be of an earlier incarnation."""
    seq: int = 0
    """This is the version of its record in this incarnation; 0 means that none has arrived."""
    wanted: tuple[int, int] = (0, 0)
    """This version of its record was requested, at `wanted_at`."""
    wanted_at: float = float("-inf")
    contradicted_at: float = float("-inf")
    """An outdated entry about it was last corrected at this time."""
    logged_at: float = float("-inf")
    """A suspicion of it was last logged at this time."""

    @property
    def present(self) -> bool:
        """A suspect is present: it keeps its lots until it is dead."""
        return self.status <= SUSPECT

    @property
    def label(self) -> str:
        """Return its name and id, for the log."""
        name = self.record.name if self.record else ""
        return f"{name} ({self.node})" if name else str(self.node)

    def accept_beat(self, beat: Beat, now: float) -> bool:
        """Take a beat that only advances the heartbeat. Return False, and do nothing, for
        others."""
        if (
            beat.heartbeat <= self.heartbeat
            or beat.seq > self.seq
            or beat.incarnation != self.incarnation
            or self.status != ALIVE
        ):
            return False
        self.heartbeat, self.alive_at = beat.heartbeat, now
        return True


class FailureDetector:
    """Tracks all other devices, and calls `on_change(member, before)` at each change of state."""

    def __init__(
        self, me: NodeId, config: NodeConfig, on_change: Callable[[Member, Status | None], None]
    ) -> None:
        self.members: dict[NodeId, Member] = {}
        self.present_count = 0
        self.ignored_full = 0
        """It counts entries about unknown devices that did not fit into the table."""
        self.verdicts: list[NodeId] = []
        """This device has suspected these or declared them dead. The caller clears the list."""
        self.log_lines: list[str] = []
        """They say why this device began to suspect another. The caller clears the list."""
        self.due = float("inf")
        """`tick` has nothing to do before this time."""
        self.patience = 1
        """It multiplies timeouts by 1..8, and rises when this device runs late or is accused."""
        self._beat_s = config.heartbeat_ms / 1000
        self._me = me
        self._silence_s = config.silence_ms / 1000
        self._suspicion_s = config.suspicion_ms / 1000
        self._forget_s = config.forget_ms / 1000
        self._on_change = on_change
        self.on_forgotten: Callable[[NodeId], None] = lambda _node: None
        self._listening = True
        self._excused_until = -float("inf")
        self._timed: dict[NodeId, Member] = {}
        """These members have a timer running."""

    def suspects(self) -> set[NodeId]:
        return {node for node, member in self._timed.items() if member.status == SUSPECT}

    def gone(self) -> list[Member]:
        """Return the members that are dead or have left. They may return unnoticed."""
        return [member for member in self._timed.values() if member.status >= DEAD]

    # ---- merging ---------------------------------------------------------------------------

    def apply(self, entry: MemberEntry, now: float, record: DeviceRecord | None = None) -> bool:
        """Merge an entry, and return whether to relay it. `record` is kept if the device is new."""
        member = self.members.get(entry.node)
        if member is None:
            return self._add(entry, now, record)
        ours, theirs = (member.incarnation, member.heartbeat), (entry.incarnation, entry.heartbeat)
        if theirs < ours or (theirs == ours and entry.status < member.status):
            return False
        if theirs > ours:
            member.alive_at = now
            if theirs[0] > ours[0]:
                member.seq = 0
            member.incarnation, member.heartbeat = theirs
        changed = self._set_status(member, entry.status, now, theirs[0] > ours[0])
        return self._accuse(member, entry.accuser) or changed

    def suspect(self, node: NodeId, now: float, cause: str = "it sends no heartbeats") -> None:
        """Suspect a device on local evidence: a broken link, a failed call or silence."""
        member = self.members.get(node)
        if member is not None and member.present and now >= self._excused_until:
            changed = self._set_status(member, SUSPECT, now)
            if self._accuse(member, self._me) or changed:
                self.verdicts.append(node)
            if changed and now - member.logged_at >= LOG_AGAIN_S:
                member.logged_at = now
                self.log_lines.append(f"{member.label} is suspected: {cause}")

    def watch(self, node: NodeId, watched: bool, now: float) -> None:
        """Start or stop timing a device's silence."""
        member = self.members.get(node)
        if member is not None and member.watched != watched:
            member.watched = watched
            member.alive_at = now
            self._schedule(member)

    # ---- time ------------------------------------------------------------------------------

    def woke(self, late_s: float, now: float) -> None:
        """Account for waking `late_s` too late, during which nothing could be received."""
        if late_s <= self._beat_s * LATE_SHARE:
            if self.patience == 1:
                return
            self.patience -= 1
        else:
            self.patience = min(PATIENCE_MAX, self.patience + 1 + int(late_s / self._beat_s))
            for member in self._timed.values():
                member.alive_at = min(now, member.alive_at + late_s)
                if member.status == SUSPECT:
                    member.changed_at = min(now, member.changed_at + late_s)
        self.due = min(self.due, now)

    def accused(self) -> None:
        """Raise the patience after an accusation, because this device may be the slow one."""
        self.patience = min(PATIENCE_MAX, self.patience + 1)

    def excuse(self, now: float) -> None:
        """Suspect no device while all reconnect. One that stays silent is suspected afterwards."""
        self._excused_until = now + REKEY_S

    def listen(self, possible: bool, now: float) -> None:
        """Pause all timers while no broker is reachable, and resume them with time to reconnect."""
        if possible and not self._listening:
            for member in self._timed.values():
                member.alive_at = now + RETURN_S
                if member.status == SUSPECT:
                    member.changed_at = now + RETURN_S
        self._listening = possible
        self.due = now

    def tick(self, now: float) -> None:
        """Handle expired timers. Running a little early saves a wake-up for each neighbour."""
        if now + AHEAD * self._beat_s < self.due:
            return
        self.due = float("inf")
        if not self._listening:
            return
        for member in list(self._timed.values()):
            if self._expires_at(member) <= now:
                if member.status >= DEAD:
                    del self.members[member.node], self._timed[member.node]
                    self.on_forgotten(member.node)
                    continue
                if member.status == SUSPECT and self._dead_at(member) <= now:
                    self._set_status(member, DEAD, now)
                    if member.watched or self._me in member.accusers:
                        self.verdicts.append(member.node)
                else:
                    self.suspect(member.node, now)
            self.due = min(self.due, self._expires_at(member))

    def _expires_at(self, member: Member) -> float:
        """Return when the member's next timer expires."""
        if member.status >= DEAD:
            return member.changed_at + self._forget_s
        dead_at = self._dead_at(member) if member.status == SUSPECT else float("inf")
        if not member.watched or self._me in member.accusers:
            return dead_at
        silent_at = member.alive_at + self._silence_s * self.patience
        return min(dead_at, max(silent_at, self._excused_until))

    def _dead_at(self, member: Member) -> float:
        """Return when a suspect is declared dead. A tiny swarm waits for no confirmations."""
        enough = self.present_count <= CONFIRMATIONS
        lacking = 0 if enough else CONFIRMATIONS - max(0, len(member.accusers) - 1)
        return member.changed_at + self._suspicion_s * (1 + lacking) * self.patience

    def _schedule(self, member: Member) -> None:
        """Start, move or stop the member's timer."""
        expires_at = self._expires_at(member)
        if expires_at == float("inf"):
            self._timed.pop(member.node, None)
        else:
            self._timed[member.node] = member
            self.due = min(self.due, expires_at)

    # ---- changes ---------------------------------------------------------------------------

    def _add(self, entry: MemberEntry, now: float, record: DeviceRecord | None) -> bool:
        if len(self.members) >= MEMBERS_MAX:
            self.ignored_full += 1
            return False
        member = Member(entry.node, entry.incarnation, entry.heartbeat, entry.status, now, now)
        if record:
            member.record, member.seq = record, record.seq
        self.members[entry.node] = member
        self.present_count += member.present
        self._accuse(member, entry.accuser)
        self._schedule(member)
        self._on_change(member, None)
        return True

    def _set_status(self, member: Member, status: Status, now: float, reborn: bool = False) -> bool:
        before = member.status
        if status == before and not reborn:
            return False
        member.suspicions += status == SUSPECT
        self.present_count += (status <= SUSPECT) - member.present
        member.status = status
        member.changed_at = now
        if status != DEAD:
            member.accusers = frozenset()
        self._schedule(member)
        self._on_change(member, before)
        return True

    def _accuse(self, member: Member, accuser: NodeId | None) -> bool:
        """Add an independent accuser, and return whether that still shortens the wait."""
        if accuser is None or member.status != SUSPECT or accuser in member.accusers:
            return False
        enough = len(member.accusers) > CONFIRMATIONS
        if not enough or accuser == self._me:
            member.accusers |= {accuser}
            self._schedule(member)
        return not enough
