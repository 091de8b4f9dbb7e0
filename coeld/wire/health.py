"""The health table decides which devices may compute as ranks, and which may coordinate. Pure.

A device's agent, node and engine each hold a replica, and send each other every change. They share
a monotonic clock, and the later change wins. Findings that every member must act on are gossiped.
"""

import math
from collections.abc import Callable, Collection, Hashable, Mapping
from enum import StrEnum
from typing import Annotated, Final, NamedTuple

from msgspec import Meta, Struct

from coeld.ids import NodeId
from coeld.wire.deaths import Deaths, FailedSubmissions

PING_S: Final = 0.1
"""Pings begin after this much waiting, and are this far apart."""
STEP_S_MAX: Final = 0.05
"""A longer gap between two checks counts as this much, so a stalled device blames nobody."""
LATE_SHARE: Final = 0.4
"""A peer is late when a ping has had no answer for this share of the deadline."""
AGENT_DEADLINES: Final = 3
"""An agent gets this many deadlines as long as its engine answers pings."""
WAIT_S_MAX: Final = 300.0
"""One step of work that takes this long is stuck, not slow."""
DISK_STALL_S: Final = 60.0
"""A disk that completes nothing for this long has failed. Anything shorter is waited out."""
PAUSE_S_MAX: Final = 600.0
"""A library call that cannot count its progress may take this long, on the slowest devices."""
KEEP_S: Final = 60.0
"""Idle connections between members are kept for this long."""


class Condition(StrEnum):
    LATE = "late"
    SILENT = "silent"
    FAILED = "failed"
    UNREACHABLE = "unreachable"
    WRONG = "wrong"
    HUNG = "hung"
    PAUSED = "paused"
    CRASHED = "crashed"


class StepProgress(NamedTuple):
    """Describes a running step of an engine; see coeld.engine.model.progress."""

    id: int
    finished: int
    wait_limit_s: float
    """The step has declared a wait of at most this length; 0 means that it waits for nothing."""


class Exclusion(NamedTuple):
    """States for how long a condition keeps a device out of each role, unless it ends earlier."""

    rank_s: float
    coordinator_s: float


EXCLUSIONS: Final = {
    Condition.LATE: Exclusion(0, 0),
    Condition.SILENT: Exclusion(5, 30),  # by then gossip has declared it dead, or a relay works
    Condition.FAILED: Exclusion(5, 5),
    Condition.UNREACHABLE: Exclusion(0, 30),
    Condition.WRONG: Exclusion(60, 60),  # normally the device takes it over long before
    Condition.HUNG: Exclusion(math.inf, math.inf),
    Condition.PAUSED: Exclusion(0, 0),
    Condition.CRASHED: Exclusion(0, math.inf),  # the route table says whether it computes
}
GOSSIPED: Final = {
    Condition.WRONG: "it has computed wrong results",
    Condition.HUNG: "its engine makes no progress",
    Condition.PAUSED: "its engine has announced a pause",
    Condition.CRASHED: "its engine has failed, and has not passed a test since",
}
FAULTS: Final = Condition.WRONG, Condition.HUNG, Condition.CRASHED


class RelapseCause(StrEnum):
    WRONG = "wrong"
    DIED = "died"
    HUNG = "hung"


BACKOFF_STEPS: Final = 4
RELAPSES_MAX: Final = 7
"""A backoff stops growing at 16 minutes, or after wrong results at 17 hours."""
GOOD_SERVICE_S: Final = 3600.0


def backoff_s(count: int, count_max: int = BACKOFF_STEPS) -> float:
    """Return the wait after a fault has occurred `count` times: 0, 1, 4, 16 minutes and so on."""
    return 60.0 * 4.0 ** (min(count, count_max) - 2) if count > 1 else 0.0


class RelapseRecord(Struct, frozen=True, array_like=True):
    """Holds what a device gossips about its own faults; see coeld.swarm.health.relapses."""

    count: Annotated[int, Meta(ge=0, le=RELAPSES_MAX)] = 0
    cause: Annotated[str, Meta(pattern=r"^[a-z]{0,16}\Z")] = ""
    """This is the RelapseCause of the latest."""
    untested: bool = False
    """It gets no work that others can do, until it passes a test."""
    unplaced: bool = False
    """Placement takes it only if it cannot do without."""
    deaths: Deaths = ()
    """These are crashes."""
    keeps_slowing: bool = False
    """It is slow again, and no other program is the cause. That is no relapse, only displayed."""
    kills: Deaths = ()
    keeps_dying: bool = False
    """Different requests have failed because only this device died in their forward passes."""
    failed_submissions: FailedSubmissions = ()
    """It was the entry of these; see coeld.swarm.health.quarantine."""

    @property
    def all_deaths(self) -> Deaths:
        return self.deaths + self.kills

    @property
    def is_wrong(self) -> bool:
        return self.untested and self.cause == RelapseCause.WRONG


NO_RELAPSES: Final = RelapseRecord()


class Finding(Struct, frozen=True):
    node: NodeId
    condition: Condition
    at_s: float
    why: str
    """This is empty once the condition has ended."""
    is_own: bool = True
    """This device has observed it. Otherwise it lasts as long as another member gossips it."""


class HealthTable:
    """Any thread may use it: each change is one operation on a dict, and loops run on copies."""

    def __init__(self, me: NodeId, deadline_s: float, clock: Callable[[], float]) -> None:
        self.me, self.deadline_s, self.clock = me, deadline_s, clock
        self.ping_s = min(PING_S, deadline_s / 4)
        self.late_s = self.ping_s + LATE_SHARE * deadline_s
        self.on_change: Callable[[Finding], None] = lambda _finding: None
        self._rows: dict[tuple[NodeId, Condition, bool], Finding] = {}
        self._silences: dict[Hashable, tuple[float, float]] = {}
        """Maps each link to the length of its silence, and the time of the last check."""

    # Findings

    def note(self, node: NodeId, condition: Condition, why: str, is_own: bool = True) -> None:
        self.merge(finding := Finding(node, condition, self.clock(), why, is_own))
        self.on_change(finding)

    def failed(self, node: NodeId, why: str) -> None:
        """Note a failed call to an engine, unless another finding explains it."""
        if node not in self.excluded_ranks():
            self.note(node, Condition.FAILED, why)

    def clear(self, node: NodeId, *conditions: Condition) -> None:
        for condition in conditions:
            if (row := self._rows.get((node, condition, True))) and row.why:
                self.note(node, condition, "")

    def merge(self, finding: Finding) -> None:
        """Take a change from the other replica."""
        key = finding.node, finding.condition, finding.is_own
        if finding.at_s >= self._rows.get(key, finding).at_s:
            self._rows[key] = finding

    def findings(self, lasts_s: Callable[[Exclusion], float] = max) -> list[Finding]:
        """Return those that keep a device out of some role now."""
        now_s = self.clock()
        return [
            row
            for row in [*self._rows.values()]
            if row.why
            and (length_s := lasts_s(EXCLUSIONS[row.condition]))
            and (not row.is_own or self._is_self_imposed(row) or now_s < row.at_s + length_s)
        ]

    def _is_self_imposed(self, row: Finding) -> bool:
        """Such a finding lasts until this device has passed a test."""
        return row.node == self.me and row.condition is Condition.WRONG

    def is_return(self, change: Finding) -> bool:
        """Return whether a device has stopped calling itself wrong with this change."""
        has_ended = change.condition is Condition.WRONG and not change.why
        return has_ended and change.is_own == (change.node == self.me)

    @property
    def is_accused(self) -> bool:
        """Return whether another member gossips that this device has computed a wrong result."""
        row = self._rows.get((self.me, Condition.WRONG, False))
        return bool(row and row.why)

    def having(self, *conditions: Condition) -> dict[NodeId, str]:
        return {row.node: row.why for row in self.current() if row.condition in conditions}

    def current(self) -> list[Finding]:
        """Return `findings`, and the conditions that exclude nobody."""
        if not (rows := [row for row in [*self._rows.values()] if row.why]):
            return []
        return self.findings() + [row for row in rows if not max(EXCLUSIONS[row.condition])]

    def excluded_ranks(self) -> dict[NodeId, str]:
        return {row.node: row.why for row in self.findings(lambda each: each.rank_s)}

    def excluded_coordinators(self) -> dict[NodeId, str]:
        return {row.node: row.why for row in self.findings(lambda each: each.coordinator_s)}

    def just_silent(self) -> list[NodeId]:
        """Return the devices that were given up within the last deadline."""
        rows = self.findings(lambda _exclusion: self.deadline_s)
        return [row.node for row in rows if row.condition is Condition.SILENT]

    def late(self) -> set[NodeId]:
        return self.having(Condition.LATE).keys() - self.having(Condition.PAUSED).keys()

    # Deadlines

    def silence_s(self, link: Hashable, waited_s: float) -> float:
        """Return for how long a link has been silent. Call it repeatedly while waiting."""
        now_s = self.clock()
        silence_s, checked_s = self._silences.get(link, (0.0, -math.inf))
        gap_s = now_s - checked_s
        if silence_s and gap_s <= self.deadline_s + PING_S:
            silence_s += min(gap_s, STEP_S_MAX)
        else:  # this is the first check since it was heard, or since anybody waited
            silence_s = min(gap_s, waited_s, self.deadline_s / 2)
        self._silences[link] = silence_s, now_s
        return silence_s

    def ping_missed(self, node: NodeId, via: NodeId | None = None) -> float:
        """Call it repeatedly while a ping has no answer. Return the length of the silence."""
        silence_s = self.silence_s((node, via), self.ping_s)
        if silence_s >= self.late_s and node not in self.having(Condition.LATE):
            self.note(node, Condition.LATE, "it answers no pings")
        return silence_s

    def ping_answered(self, node: NodeId, via: NodeId | None = None) -> None:
        self._silences[node, via] = 0.0, self.clock()
        self.clear(node, Condition.LATE)
        if via is None:
            self.clear(node, Condition.SILENT)

    def agent_answered(self, node: NodeId) -> None:
        self._silences[node] = 0.0, self.clock()
        self.clear(node, Condition.UNREACHABLE)

    def judge_rank(self, node: NodeId, via: NodeId | None, waited_s: float, limit_s: float) -> str:
        """Return why to stop waiting for an engine's data after `waited_s`, or "" to go on."""
        silence_s = min(waited_s, self.silence_s((node, via), waited_s))
        if node in self.having(Condition.PAUSED):  # its pong may take a while after the pause
            self._silences[node, via], silence_s = (0.0, self.clock()), 0.0
        if silence_s >= limit_s:
            return self._give_up(node, limit_s)
        if silence_s >= self.late_s and (why := self.having(Condition.SILENT).get(node)):
            return why
        return self.having(Condition.HUNG).get(node, "") if waited_s >= limit_s else ""

    def judge_coordinator(self, node: NodeId, waited_s: float, grace_s: float) -> str:
        """Do the same for an agent's data. Only pings can cost the device its rank."""
        silence_s = min(waited_s, self.silence_s(node, waited_s))
        if silence_s >= self.deadline_s + grace_s and node in self.late():
            return self._give_up(node, self.deadline_s + grace_s)
        if silence_s >= (limit_s := AGENT_DEADLINES * self.deadline_s + grace_s):
            self.note(node, Condition.UNREACHABLE, f"its agent was silent for {limit_s:g} s")
        lost = self.having(Condition.SILENT, Condition.UNREACHABLE)
        return lost.get(node, "") if silence_s >= self.late_s else ""

    def _give_up(self, node: NodeId, limit_s: float) -> str:
        """Devices that are late now were lost together with it, as in a partition."""
        for other in sorted(self.late() - {node}):
            self.note(other, Condition.SILENT, "it fell silent together with another device")
        self.note(node, Condition.SILENT, why := f"it was silent for {limit_s:g} s")
        return why

    # Gossip

    def shared(self) -> tuple[tuple[NodeId, str], ...]:
        """Return this device's own findings that it is to gossip."""
        rows = (row for row in self.current() if row.is_own and row.condition in GOSSIPED)
        return tuple(sorted((row.node, row.condition.value) for row in rows))

    def adopt(self, gossip: Mapping[NodeId, Collection[tuple[NodeId, str]]]) -> None:
        """Take what the other present members have `shared`, in place of what they had before. A
        member that calls itself wrong has taken that finding over from this device."""
        now = {(n, Condition(c)) for each in gossip.values() for n, c in each if c in GOSSIPED}
        before = {(row.node, row.condition) for row in self.current() if not row.is_own}
        for row in sorted(now ^ before):
            self.note(*row, GOSSIPED[row[1]] if row in now else "", is_own=False)
        for node, condition in sorted(now):
            if condition is Condition.WRONG and (node, condition) in gossip.get(node, ()):
                self.clear(node, condition)
