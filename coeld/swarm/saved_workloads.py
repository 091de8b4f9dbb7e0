"""Carries the workloads of models across a restart of all devices, as after a power cut. Pure.

A summary changes only in coarse steps, so saving each change costs a few writes a day.
"""

from collections.abc import Sequence
from dataclasses import replace

from coeld.swarm.perception.workload import NEVER
from coeld.swarm.slot import Slot
from coeld.wire.copying import updated
from coeld.wire.demand import MODELS_MAX
from coeld.wire.workload import WorkloadSummary


class SavedWorkloads:
    def __init__(self, slots: Sequence[Slot]) -> None:
        self._slots = slots
        self.saved: dict[str, WorkloadSummary] = {}
        """This maps the names of models to their summaries, the last changed one last."""
        self._unconfirmed: set[str] = set()

    def restore(self) -> None:
        """Give the saved summary to each model that was just opened. This device may have been off
        for long. So until it counts answers again, it follows those that have a later layout."""
        for slot in self._slots:
            if slot.placement is None:
                continue
            name, meter = slot.placement.demand.name, slot.workload_meter
            if meter.summary is None and name in self.saved:
                meter.summary = self.saved[name]
                self._unconfirmed.add(name)
            if name in self._unconfirmed and (swarm := slot.swarm):
                later = (o for o in swarm.present if o.model.generation > slot.record.generation)
                ahead = replace(swarm, present=tuple(o for o in later if o.model.workload))
                meter.summary = ahead.workload if ahead.records else meter.summary
                slot.advertise(updated(slot.record, workload=meter.summary))
                if meter.due != NEVER:
                    self._unconfirmed.remove(name)

    def learned(self) -> dict[str, WorkloadSummary]:
        """Return what is to be saved now."""
        for slot in self._slots:
            if slot.placement and (summary := slot.workload_meter.summary):
                name = slot.placement.demand.name
                if self.saved.get(name) != summary:
                    others = [each for each in self.saved.items() if each[0] != name]
                    self.saved = dict([*others, (name, summary)][-MODELS_MAX:])
        return self.saved
