"""Decides which deaths of this device's engines count against the device. Pure.

A death counts as a relapse at once. That is taken back if one of its requests proves to be fatal
(coeld.wire.deaths), or fails in two submissions (coeld.swarm.health.quarantine). The second excuse
does not apply to a device that *keeps dying*: different requests have failed because it died in
their forward passes, and they have ended no other device's engine.
"""

from collections import Counter
from dataclasses import dataclass
from typing import Final

from coeld.swarm.health.quarantine import SubmissionLog
from coeld.swarm.health.relapses import Relapses
from coeld.swarm.perception.gossiping import Perception
from coeld.wire.deaths import DEATHS_MAX, REMEMBER_S, Death, Deaths, fatal_requests
from coeld.wire.health import RelapseCause

ENTRIES_MAX: Final = 32
"""This covers all attempts of several submissions."""


@dataclass
class _Entry:
    death: Death
    has_crashed: bool
    until: float
    was_counted: bool
    is_excused: bool = False
    is_shared: bool = False
    """Another device has died under one of its requests too."""

    @property
    def trace_ids(self) -> set[int]:
        return {item.trace_id for item in self.death}

    @property
    def points_at_device(self) -> bool:
        """Return whether only this device has died, in a forward pass of a single request."""
        in_pass = all(item.in_pass for item in self.death)
        return in_pass and len(self.trace_ids) == 1 and not self.is_shared


class OwnDeaths:
    def __init__(
        self, perception: Perception, relapses: Relapses, submissions: SubmissionLog
    ) -> None:
        self._perception, self._relapses, self._submissions = perception, relapses, submissions
        self._entries: list[_Entry] = []
        self.keeps_dying = False

    def add(self, cause: RelapseCause, death: Death, has_crashed: bool, now: float) -> None:
        was_counted = self._relapses.add(cause, now)
        if death:
            self._entries.append(_Entry(death, has_crashed, now + REMEMBER_S, was_counted))

    def latest(self, has_crashed: bool) -> Deaths:
        """Return the crashes or the kills to gossip."""
        entries = self._entries[-DEATHS_MAX:]
        return tuple(each.death for each in entries if each.has_crashed == has_crashed)

    def review(self, now: float) -> None:
        """Take back the relapses that requests have caused."""
        self._entries = [each for each in self._entries[-ENTRIES_MAX:] if now < each.until]
        self.keeps_dying = False
        if not self._entries:
            return
        others = [record.relapses for record in self._perception.present()[1:]]
        elsewhere = {item.trace_id for r in others for death in r.all_deaths for item in death}
        for entry in self._entries:
            entry.is_shared |= not entry.trace_ids.isdisjoint(elsewhere)
        contents = {each.trace_id: each.content_id for each in self._submissions.all_failed()}
        own = {trace for e in self._entries if e.points_at_device for trace in e.trace_ids}
        self.keeps_dying = len({contents[trace] for trace in own & contents.keys()}) > 1
        culprits = {*fatal_requests([self.latest(has_crashed=True), *(r.deaths for r in others)])}
        if not self.keeps_dying:
            submissions = Counter(contents.values())
            culprits |= {trace for trace, content in contents.items() if submissions[content] > 1}
        for entry in self._entries:
            if not entry.is_excused and not entry.trace_ids.isdisjoint(culprits):
                self._excuse(entry)

    def _excuse(self, entry: _Entry) -> None:
        entry.is_excused = True
        self._relapses.request_test()
        if entry.was_counted:
            self._relapses.forgive()
