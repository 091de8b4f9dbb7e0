"""Decides how often a request waits for engines to restart, without getting a token. Pure."""

from collections.abc import Sequence
from typing import Final

from coeld.wire.deaths import Death, fatal_requests, stopped_requests, suspects
from coeld.wire.health import WAIT_S_MAX
from coeld.wire.records import DeviceRecord

RESTARTS_MAX: Final = 3
"""Restarts after deaths that another request has caused do not count."""
RESTARTING_S_MAX: Final = RESTARTS_MAX * WAIT_S_MAX
"""After this time they end a request too, so that a stream of bad requests cannot hold it."""


class RestartBudget:
    def __init__(self, trace_id: int, now: float) -> None:
        self._trace_id, self._ends_at = trace_id, now + RESTARTING_S_MAX
        self._seen: set[Death] = set()
        self._counted: list[set[Death]] = []
        """Holds the deaths that were new at each restart that counts."""

    def take(self, records: Sequence[DeviceRecord], now: float) -> bool:
        """Note another restart, and return whether the request may wait for it."""
        by_device = [record.relapses.all_deaths for record in records]
        crashes = (record.relapses.deaths for record in records)
        culprits = (fatal_requests(crashes) | stopped_requests(by_device)) - {self._trace_id}

        def has_other_cause(death: Death) -> bool:
            suspected = {item.trace_id for item in suspects(death)}
            return self._trace_id not in suspected or not culprits.isdisjoint(suspected)

        before, self._seen = self._seen, {death for own in by_device for death in own}
        self._counted = [
            deaths
            for deaths in (*self._counted, self._seen - before)
            if not (deaths and all(map(has_other_cause, deaths)))
        ]
        return len(self._counted) <= RESTARTS_MAX and now < self._ends_at
