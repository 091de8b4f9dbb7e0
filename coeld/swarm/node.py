"""The decision core of one device turns events into effects. Pure; it holds no policy.

Perception merges gossip and knows which devices are present. Residency decides which models are
open and how they share memory. Each open model has a slot, which bids, loads and routes. The same
code runs in the daemon and in the simulator: the same events at the same times with the same Random
give the same effects.

The agent changes the node only through events, and reads only its view (coeld.swarm.view).
"""

from random import Random
from typing import NamedTuple

from coeld.ids import NodeId
from coeld.sizing.facts import FULL_PACE, NodeConfig, Pace
from coeld.swarm.delivered import DeliveredSpeeds
from coeld.swarm.delivered_links import DeliveredLinks
from coeld.swarm.deployment.target_speeds import SpeedPredictor
from coeld.swarm.events import (
    Admission,
    ApiMoved,
    AssignSlot,
    BrokersReached,
    ClockRead,
    Effect,
    EngineStopped,
    Event,
    KeyChanging,
    LinksMeasured,
    MessageReceived,
    ModelEvent,
    Moved,
    NameClaimed,
    NeighbourLost,
    RelapsesRead,
    Report,
    ResourcesSampled,
    SaveSpeeds,
    SlotEvent,
    SpeedsRead,
    StorageChecked,
    SubmissionFailed,
    Tick,
    UsageEvent,
)
from coeld.swarm.health.own_deaths import OwnDeaths
from coeld.swarm.health.pace import PaceFilter, shares_cpus
from coeld.swarm.health.probation import Probation
from coeld.swarm.health.quarantine import SubmissionLog
from coeld.swarm.health.relapses import Relapses
from coeld.swarm.models.fallbacks import Fallbacks
from coeld.swarm.models.residency import Residency
from coeld.swarm.node_status import describe
from coeld.swarm.perception.gossiping import Perception
from coeld.swarm.perception.thresholds import Squeeze, with_resources
from coeld.swarm.perception.workload import WorkloadMeter
from coeld.swarm.saved_workloads import SavedWorkloads
from coeld.swarm.slot import Slot
from coeld.swarm.view import NodeView
from coeld.wire.copying import updated
from coeld.wire.delivery import LearnedSpeeds
from coeld.wire.demand import Priority
from coeld.wire.health import FAULTS, HealthTable, RelapseRecord
from coeld.wire.ipc.node import (
    BackendChanged,
    CallFailed,
    HealthChanged,
    KvMemoryChanged,
    LinkTimed,
    PassesTimed,
    SelfTestEnded,
    SetHealth,
)
from coeld.wire.records import LINKS_MAX
from coeld.wire.status_node import NodeStatus

__all__ = ["Node", "NodeConfig"]

NEVER = float("inf")
REVIEW_S = 10.0
"""While no record changes, the agent's samples cause a new decision only at this interval."""
Deferrable = MessageReceived | Tick | UsageEvent | ClockRead
"""One step may decide for several of these."""


class Step(NamedTuple):
    view: NodeView
    effects: tuple[Effect, ...] = ()


class Node:
    """Feed it events with a monotonic clock, and perform the effects that it returns, in order."""

    def __init__(self, node_id: NodeId, incarnation: int, config: NodeConfig, rng: Random) -> None:
        self.node_id = node_id
        self.perception = Perception(node_id, incarnation, config, rng)
        self.health: HealthTable | None = None
        """See RelapsesRead."""
        self.squeeze = Squeeze()
        self._pace = PaceFilter()
        self.residency = Residency(Fallbacks(SpeedPredictor), config.idle_s or NEVER)
        self.slots = [Slot(self.perception, 0)]
        self._speeds = DeliveredSpeeds(self.perception, self.slots)
        self._links = DeliveredLinks(self.perception, self.slots)
        self._workloads = SavedWorkloads(self.slots)
        self._saved, self._hardware = LearnedSpeeds(), ""
        self.relapses = Relapses()
        self._probation = Probation(self.perception, self.relapses, self.slots)
        self._submissions = SubmissionLog(self.perception)
        self._deaths = OwnDeaths(self.perception, self.relapses, self._submissions)
        self._workload_meters: dict[str, WorkloadMeter] = {}
        """An installed model's workload is remembered while it is closed."""
        self._resided_for: object = None
        """Residency last ran for these inputs; None makes it run again."""
        self._decided: object = None
        self._judged: object = None
        """Health was last judged for these records. A message that changes none is not judged."""
        self._sampled: object = None
        """A sample last caused a decision for these inputs."""
        self._left = False
        self._due = self._now = self._decide_at = -NEVER
        self._set_back_s = 0.0
        """The caller's clock has been set back by so much in total."""
        self._out: list[Effect] = []
        devices = self.perception.devices()
        self.view = NodeView(devices, self.residency.view(), (self.slots[0].view(devices, 0.0),))
        """The last `Step` had this view."""
        self._models_changed = False

    # ---- in and out ------------------------------------------------------------------------

    @property
    def deadline(self) -> float:
        """Return when the next Tick is due, on the clock that `step` is given."""
        return self._due - self._set_back_s

    def step(self, event: Event, now: float) -> Step:
        """Take an event at `now` seconds. A clock that goes back stands still."""
        if self._left:
            return Step(self.view)
        received = event if isinstance(event, MessageReceived) else None
        self._set_back_s = max(self._set_back_s, self._now - now)
        reached = self._due if now >= self.deadline else self._now  # whatever sums round to
        now = self._now = max(now + self._set_back_s, reached)
        if now >= self._due > -NEVER:
            self.perception.membership.woke(now - self._due, now)
        if received:
            self.perception.receive(received.sender, received.message, now)
            if (me := self.perception.me).pace != self._checked_pace(me.pace):
                self.perception.advertise(updated(me, pace=FULL_PACE))
        else:
            self._absorb(event, now)
        if not received or now >= self._due or self.perception.present() is not self._judged:
            self._judge(now)
        if (
            received
            and not self.perception.me.relapses.untested
            and not self._out
            and now < self._due
            and self._is_unchanged(now)
            and self.perception.is_idle(self._due)
        ):
            return Step(self._show(slots_changed=False))
        self.perception.membership.tick(now)
        if decides := not self._is_unchanged(now):
            self._decide(now)
        if self.health and self.perception.me.relapses.untested:
            self._out += self._probation.order_test(self.health, now)
            self._judge(now)
        self._out += self.perception.flush(now)
        out, self._out = self._out, []
        self._due = min(self.perception.due, self._decide_at, self.relapses.due(now))
        return Step(self._show(slots_changed=decides), tuple(out))

    def receive(self, event: Deferrable, now: float) -> None:
        """Take an event without deciding anything: a `step` has to follow at once."""
        self._now = max(self._now, now + self._set_back_s)
        if isinstance(event, MessageReceived):
            self.perception.receive(event.sender, event.message, self._now)
        else:
            self._absorb(event, self._now)
            self._due = min(self._due, max(self._decide_at, self._now))

    def admit(self, event: ModelEvent, now: float) -> tuple[NodeView, tuple[Admission, ...]]:
        """Take the event ahead of gossip and placement, and return the requests that may begin or
        are refused. A `step` has to follow, which returns all other effects."""
        if self._left:
            return self.view, ()
        self._now = max(self._now, now + self._set_back_s)
        self._absorb(event, self._now)
        self._reside(self._now)
        decided = [each for each in self._out if isinstance(each, Admission)]
        self._out = [each for each in self._out if each not in decided]
        return self._show(slots_changed=True), tuple(decided)

    def leave(self) -> list[Effect]:
        """Return the goodbye messages. Afterwards the node ignores all events."""
        self._left = True
        return self.perception.leave()

    def status(self, slot: int = 0) -> NodeStatus:
        """Describe the devices, and the model, routes and owners of one slot, as plain JSON."""
        return describe(self.view.slots[slot])

    def _show(self, slots_changed: bool) -> NodeView:
        old, devices, clocks_s = (
            self.view,
            self.perception.devices(),
            self.perception.clocks.others_s,
        )
        if slots_changed:
            slots = tuple([slot.view(devices, self._now) for slot in self.slots])
        elif devices is not old.devices:
            slots = tuple([updated(slot, devices=devices) for slot in old.slots])
        elif clocks_s is not old.clocks_s:
            slots = old.slots
        else:
            return old
        models = self.residency.view() if self._models_changed else old.models
        self.view, self._models_changed = NodeView(devices, models, slots, clocks_s), False
        return self.view

    # ---- the decision ----------------------------------------------------------------------

    def _judge(self, now: float) -> None:
        self._judged = self.perception.present()  # its own changes cause one more judgement
        if self.health:
            self._adopt_findings(self.health)
        failed = self._submissions.review(now)
        self._deaths.review(now)
        record = RelapseRecord(
            deaths=self._deaths.latest(has_crashed=True),
            kills=self._deaths.latest(has_crashed=False),
            keeps_dying=self._deaths.keeps_dying,
            keeps_slowing=self._pace.keeps_slowing,
            failed_submissions=failed,
        )
        self._out += self._probation.judge(self.health, record, now)
        if self.health:
            self._share_findings(self.health)

    def _adopt_findings(self, health: HealthTable) -> None:
        perception, before = self.perception, health.having(*FAULTS)
        health.adopt({r.origin: r.findings for r in perception.present()[1:] if r.findings})
        for node, why in health.having(*FAULTS).items():
            if node not in before:
                self._out.append(Report(f"{perception.name_of(node)} is left out: {why}"))

    def _share_findings(self, health: HealthTable) -> None:
        perception = self.perception
        if (findings := health.shared()[:LINKS_MAX]) != perception.me.findings:
            perception.advertise(updated(perception.me, findings=findings))
        for slot in self.slots:
            graces = slot.placement.table.grace_s if slot.placement else {}
            if (late := tuple(sorted(health.late().intersection(graces)))) != slot.record.late:
                slot.advertise(updated(slot.record, late=late))

    def _change_counts(self) -> tuple[int, int, int]:
        """Return perception's change counters."""
        perception = self.perception
        return perception.market, perception.supply, perception.demand

    def _is_unchanged(self, now: float) -> bool:
        """Return whether nothing has changed or become due since the last decision."""
        return now < self._decide_at and self._change_counts() == self._decided

    def _checked_pace(self, pace: Pace) -> Pace:
        """Return `pace`, or the full one if another member shares this device's CPUs. Members that
        are away count too, since one that is cut off still computes."""
        records = (each.record for each in self.perception.membership.members.values())
        if pace != FULL_PACE and shares_cpus(self.perception.me, filter(None, records)):
            return FULL_PACE
        return pace

    def _is_planned_slow(self) -> bool:
        layouts = (slot.placement.table.layout for slot in self.slots if slot.placement)
        devices = (each for layout in layouts if layout for each in layout.participants)
        return any(each.device == self.node_id and each.pace_percent < 100 for each in devices)

    def _decide(self, now: float) -> None:
        self._decided = self._change_counts()  # its own changes cause one more decision
        self._speeds.update(now)
        self._links.update(now)
        self._workloads.restore()
        self._reside(now)
        self._place(now)
        if self._reside(now):  # requests may begin as soon as the routes are complete
            self._place(now)
        self._save_learned()
        timers = self.residency.due, self._speeds.due, self._links.due
        self._decide_at = min(*timers, *(slot.due for slot in self.slots))

    def _save_learned(self) -> None:
        links, workloads = self._links.learned, self._workloads.learned()
        learned = LearnedSpeeds(self._hardware, self._speeds.learned(), links, workloads)
        if learned != updated(self._saved, hardware=self._hardware):
            self._saved = learned
            self._out.append(SaveSpeeds(learned))

    def _restore_learned(self, saved: LearnedSpeeds) -> None:
        self._hardware = saved.hardware
        self._speeds.restore(saved.models)
        self._links.restore(saved.links)
        self._workloads.saved = saved.workloads

    def _place(self, now: float) -> None:
        over = [slot for slot in self.slots if len(self.slots) > 1 and slot.exceeds_share]
        for slot in self.slots:
            cramped = any(other is not slot for other in over)
            idle = self.residency.is_idle(slot.name)
            dormant = self.residency.is_dormant(slot.name, self.perception.present())
            may_load_changed = (cramped, dormant) != (slot.cramped, slot.dormant)
            if may_load_changed or (idle != slot.idle and not slot.ready):
                slot.reconsider()
            slot.cramped, slot.idle, slot.dormant = cramped, idle, dormant
            slot.decide(now)
            self._out += slot.effects()

    def _reside(self, now: float) -> bool:
        """Open and close models, and begin requests. Return False if no input had changed."""
        residency, perception = self.residency, self.perception
        ready = [index for index, slot in enumerate(self.slots) if self._can_answer(slot)]
        switching = [index for index, slot in enumerate(self.slots) if not slot.rollout.serving]

        def inputs() -> object:
            speeds = perception.market if residency.fallbacks.aliases else None
            return perception.demand, speeds, ready, switching

        same = self._resided_for == inputs() and now < residency.due
        if residency.store is None or same:
            return False
        for effect in residency.step(perception.present(), ready, now, switching):
            if isinstance(effect, AssignSlot):
                self._assign(effect.slot, effect.name)
            self._out.append(effect)
        self._advertise_demand()
        self._resided_for, self._models_changed = inputs(), True
        return True

    def _can_answer(self, slot: Slot) -> bool:
        """A device whose engine has died forwards its requests to those that serve the model."""
        me = self.perception.me
        if me.relapses.untested and not me.data_port:
            return any(offer.model.serving for offer in slot.offers())
        return slot.ready

    def _assign(self, index: int, name: str) -> None:
        if index < len(self.slots):
            self._out += self.slots[index].effects()
        slot = Slot(self.perception, index, name)
        meters = self._workload_meters
        self._workload_meters = {n: meters[n] for n in meters if n in self.residency.models}
        if name:
            slot.workload_meter = self._workload_meters.setdefault(name, slot.workload_meter)
        if name in self.residency.uses and len(self.perception.present()) == 1:
            slot.join_s = 0.0  # a request waits, and there is nobody to share the work with
        self.slots[index : index + 1] = [slot]

    def _advertise_demand(self) -> None:
        """Advertise residency's outcome. Changed wants are urgent only while requests wait."""
        perception = self.perception
        record = self.residency.advertised(perception.me)
        wants = *record.wants, *perception.me.wants
        urgent = any(want.priority >= Priority.BUSY for want in wants)
        perception.advertise(updated(perception.me, wants=record.wants), urgent)
        perception.advertise(record)
        budget = record.memory_budget_bytes
        shares = self.residency.shares(perception.present())
        for index, slot in enumerate(self.slots):
            usable = min(budget, int(shares.get(index, budget) / slot.memory_factor))
            slot.advertise(updated(slot.record, reserved_bytes=budget - usable))

    # ---- events ----------------------------------------------------------------------------

    def _absorb(self, event: Event, now: float) -> None:
        if isinstance(event, HealthChanged) and self.health:
            self.health.merge(event.finding)
        if isinstance(event, Tick | HealthChanged):
            return
        if isinstance(event, LinkTimed):
            self._decided = None if self._links.add(event, now) else self._decided
            return
        if isinstance(event, PassesTimed):
            self._decided = None if self._speeds.add(event, now) else self._decided
            return
        if isinstance(event, UsageEvent):
            (slot := self.slots[event.slot]).count(event, now)
            self._decide_at = min(self._decide_at, slot.due)
            return
        if isinstance(event, ResourcesSampled | ClockRead):
            self._perceive(event, now)
            sampled = self.perception.present(), self._hardware, now // REVIEW_S
            if sampled != self._sampled:
                self._sampled = sampled
                self._reconsider()
            return
        self._decided = None
        if isinstance(event, ModelEvent):
            self.residency.take(event, now)
            self._resided_for, self._models_changed = None, True
        elif isinstance(event, BackendChanged):
            self.slots[event.slot].memory_factor = event.status.memory_factor
            self._resided_for = None
        elif isinstance(event, SubmissionFailed):
            self._submissions.add_failed(event.trace_id, event.content_id, now)
        elif isinstance(event, SlotEvent):
            self.slots[event.slot].reconsider()
            self.slots[event.slot].take(event, now)
        else:
            self._perceive(event, now)
            self._reconsider()

    def _reconsider(self) -> None:
        self._decided = None
        for slot in self.slots:
            slot.reconsider()

    def _perceive(self, event: Event, now: float) -> None:
        me = self.perception.me
        match event:
            case RelapsesRead(saved, counted_at):
                self.relapses.restore(saved, counted_at)
                self.health = HealthTable(me.origin, NEVER, lambda: self._now - self._set_back_s)
                self.health.on_change = lambda finding: self._out.append(SetHealth(finding))
            case SpeedsRead(speeds):
                self._saved = speeds
                self._restore_learned(speeds)
            case NeighbourLost(node):
                self.perception.lost(node, now)
            case BrokersReached(reached):
                self.perception.membership.listen(reached, now)
            case KeyChanging():
                self.perception.membership.excuse(now)
            case Moved(host, addresses):
                data_host = host if me.data_host else ""
                moved = updated(me, host=host, data_host=data_host, addresses=addresses)
                self.perception.advertise(moved)
            case ApiMoved(host, port):
                self.perception.advertise(updated(me, api_host=host, api_port=port))
            case NameClaimed(claim):
                self.perception.advertise(updated(me, name_claim=claim))
            case StorageChecked(read_only, path, full):
                record = updated(me, read_only=read_only, damaged_file=path, disk_full=full)
                self.perception.advertise(record)
            case CallFailed(node):
                self.perception.membership.suspect(node, now, "a forward pass with it failed")
            case ResourcesSampled(resources, is_importing):
                if resources.hardware not in ("", self._hardware):
                    self._restore_learned(LearnedSpeeds(resources.hardware))
                budget_bytes = self.squeeze.budget(resources, now)
                pace = self._pace.update(resources.pace, now, is_importing, self._is_planned_slow())
                pace = self._checked_pace(pace)
                record = with_resources(self._speeds.as_calibrated(me), resources, budget_bytes)
                record = self._speeds.calibrate(updated(record, pace=pace))
                self.perception.advertise(record, urgent=pace != me.pace)
            case ClockRead(unix_s):
                self.perception.clocks.read(unix_s, now)
                record = updated(me, clock_ahead_s=self.perception.clocks.ahead_s)
                self.perception.advertise(record, urgent=False)
            case LinksMeasured(links):
                self._links.probed(links)
            case KvMemoryChanged(lacks_kv_memory):
                self.perception.advertise(updated(me, lacks_kv_memory=lacks_kv_memory))
            case SelfTestEnded(passed) if self.health:
                self._out += self._probation.tested(self.health, passed, now)
            case EngineStopped(cause, work, has_crashed):
                self.relapses.cancel_test()
                if cause:
                    self._deaths.add(cause, work, has_crashed, now)
                self.perception.advertise(
                    updated(me, data_host="", data_port=0, lacks_kv_memory=False)
                )
                for slot in self.slots:
                    slot.close()
