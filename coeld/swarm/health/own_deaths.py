"""Remembers under which requests this device's engines have died (coeld.wire.deaths). Pure.

A death counts as a relapse at once. That is taken back if one of its requests proves to be fatal.
"""

from dataclasses import dataclass

from coeld.swarm.health.relapses import Relapses
from coeld.swarm.perception.gossiping import Perception
from coeld.wire.deaths import DEATHS_MAX, REMEMBER_S, Death, Deaths, fatal_requests


@dataclass
class _Entry:
    death: Death
    until: float
    was_counted: bool
    is_excused: bool = False


class OwnDeaths:
    def __init__(self, perception: Perception, relapses: Relapses) -> None:
        self._perception, self._relapses = perception, relapses
        self._entries: list[_Entry] = []

    def add(self, death: Death, was_counted: bool, now: float) -> None:
        if death:
            self._entries.append(_Entry(death, now + REMEMBER_S, was_counted))

    def review(self, now: float) -> Deaths:
        """Return the deaths to gossip."""
        if not self._entries:
            return ()
        others, relapses = self._perception.present()[1:], self._relapses
        self._entries = [each for each in self._entries[-DEATHS_MAX:] if now < each.until]
        own = tuple(each.death for each in self._entries)
        fatal = fatal_requests([own, *(record.relapses.deaths for record in others)])
        for entry in self._entries:
            if not entry.is_excused and any(item.trace_id in fatal for item in entry.death):
                entry.is_excused = True
                relapses.request_test()
                if entry.was_counted:
                    relapses.forgive()
        return own
