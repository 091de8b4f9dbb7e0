"""Simulated users who ask a simulated swarm, once or again and again.

The nodes and the choice of the coordinator are the daemon's code. A coordinator runs as many
requests as it admits, and the others wait there in order, unless their entries move them. Answers
advance at the speed that the cost model gives, and stand still while their route lacks a device or
weights. An answer whose coordinator is lost continues on another. KV caches cost nothing to move or
to compute again. Each disk reads one order at a time, and every device has the whole model on its
disk.
"""

from collections import defaultdict
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Any, NamedTuple

from coeld.agent.forwarding.choice import Candidate, RequestOutline, by_finish, candidates
from coeld.agent.forwarding.moves import Waiting, better_places, on_next_replica_s
from coeld.agent.forwarding.protocol import MemberLoad
from coeld.ids import NodeId
from coeld.planning.fleet import read_fleet
from coeld.sizing.facts import ModelDemand, NodeConfig
from coeld.sizing.lot_sets import LotForm, LotSet, lot_set
from coeld.swarm.deployment.cost import CostModel
from coeld.swarm.deployment.fleet import LAN, FleetLink, fleet_of
from coeld.swarm.deployment.price import Times, times
from coeld.swarm.events import Answered, AnswersRunning, Effect, StoreChecked
from coeld.swarm.sim.device import Spec
from coeld.swarm.summary import route_of
from coeld.wire.ipc.node import LoadLots, SetRoutes
from coeld.wire.layout import Layout, StageBlocks, shares
from coeld.wire.workload import WorkloadSummary
from lab.simulation.crowds import CONFIG, OUTLINE, ProfiledSpec
from lab.simulation.simulated import Device, World

CARD_MB_PER_S = 80
"""A microSD card reads at this speed."""
OFFLOAD_BYTES = 25 * 10**9


def boards(*fleets: str) -> list[Spec]:
    """Return devices such as "16xraspberry-pi-5", with microSD cards."""
    specs = (ProfiledSpec.of(machine) for fleet in fleets for machine in read_fleet(fleet))
    return [replace(s, disk_mb_per_s=CARD_MB_PER_S, offload_bytes=OFFLOAD_BYTES) for s in specs]


@dataclass(eq=False)
class Question:
    entry: Device
    outline: RequestOutline
    asked_at: float
    coordinator: Device | None = None
    """After the end, this is the device that has finished the answer."""
    assigned_at: float = 0.0
    moves: int = 0
    tokens: float = 0.0
    """This part of the answer is done. The prompt's time is spread over the answer's tokens."""
    unread_tokens: int = 0
    stalled_s: float = 0.0
    """It has had no coordinator, or none with a working route, for this long in all."""
    ended_at: float | None = None
    has_failed: bool = False
    """Its entry has gone."""

    def waiting(self, now: float) -> Waiting:
        waited_s = now - self.assigned_at
        return Waiting(self.coordinator.id, self.outline, self.unread_tokens, waited_s, self.moves)


@dataclass(eq=False)
class User:
    """Asks again after each answer and a pause, whose mean is `pause_s`."""

    entry: Device
    outline: RequestOutline
    pause_s: float
    next_at: float
    question: Question | None = None


class Route(NamedTuple):
    stages: tuple[StageBlocks, ...]
    lots: dict[NodeId, LotSet]
    admitted: Callable[[int], int]
    """It returns how many of a number of requests run at once."""
    times: Callable[[int, int, int], Times]
    """It takes the prompt's tokens, the answer's tokens and the number of running requests."""


@dataclass
class Tally:
    """Adds up what has happened since the world was made."""

    read_bytes: int = 0
    tokens: float = 0.0
    asking_s: float = 0.0
    """This is the sum over all questions of the time for which they were open."""
    ended: list[Question] = field(default_factory=list)
    layouts: dict[str, Layout] = field(default_factory=dict)
    """These have been used by any engine, by fingerprint."""


class Crowd(World):
    """Call `begin`, then `ask_once` or `keep_asking`. Answers advance in `serve`, not in `run`."""

    def __init__(
        self,
        specs: Sequence[Spec],
        demand: ModelDemand,
        link: FleetLink = LAN,
        seed: int = 0,
        config: NodeConfig = CONFIG,
        step_s: float = 1.0,
    ) -> None:
        super().__init__(seed, specs, demand, config)
        self.link, self.introductions = lambda *_: link, min(3, len(specs) - 1)
        self.step_s = step_s
        self.users: list[User] = []
        self.questions: list[Question] = []
        """These are open, the oldest first."""
        self.assigned = defaultdict[NodeId, list[Question]](list)
        """Each coordinator has these, in the order of their arrival."""
        self.tally = Tally()
        self._disk_free_at: dict[NodeId, float] = {}
        self._derived: dict[tuple[NodeId, str], tuple[Hashable, Any]] = {}

    # ---- what happens ----------------------------------------------------------------------

    def begin(self, for_s: float = 120.0, off: Sequence[int] = ()) -> "Crowd":
        """Start all devices but those numbered in `off`, and let them load their shares."""
        for number, device in enumerate(self.devices.values()):
            if number not in off:
                self.after(self.rng.uniform(0, 0.3), self.start, device)
        self.run(0.45)
        self.acquaint()
        self.run(for_s)
        return self

    def ask_once(self, entry: Device, outline: RequestOutline = OUTLINE) -> Question:
        self.questions.append(question := Question(entry, outline, self.now))
        return question

    def keep_asking(
        self,
        count: int,
        outline: RequestOutline = OUTLINE,
        pause_s: float = 0.0,
        entries: Sequence[int] = (0,),
    ) -> None:
        """Add or remove users until there are `count`. Open questions are still answered."""
        del self.users[count:]
        for number in range(len(self.users), count):
            entry = self.device(entries[number % len(entries)])
            self.users.append(User(entry, outline, pause_s, self.now + self.rng.uniform(0, 4)))

    def serve(self, for_s: float) -> float:
        """Return the mean tokens per second of an open question, with its prompt and its waits."""
        tally, end = self.tally, self.now + for_s
        tokens, asking_s = tally.tokens, tally.asking_s
        while self.now < end:
            self._let_users_ask()
            self._bind()
            self._move()
            next_at = min((u.next_at for u in self.users if not u.question), default=end)
            step_s = (
                self.step_s if self.questions else max(self.step_s, min(next_at, end) - self.now)
            )
            self.run(step_s)
            self._advance(step_s)
        return (tally.tokens - tokens) / max(1e-9, tally.asking_s - asking_s)

    def serve_all(self, limit_s: float = 3600.0) -> float:
        """Return the seconds until no question is open. There must be no users."""
        began = self.now
        while self.questions:
            assert self.now < began + limit_s, f"{len(self.questions)} questions are still open"
            self.serve(self.step_s)
        return self.now - began

    def burst_replicas(self) -> list[Device]:
        return [each for each in self.up() if each.table and each.table.is_burst_replica]

    # ---- the entries -----------------------------------------------------------------------

    def _let_users_ask(self) -> None:
        for user in self.users:
            if user.question and user.question.ended_at is not None:
                user.question = None
                user.next_at = self.now + user.pause_s * self.rng.uniform(0.5, 1.5)
            if not user.question and self.now >= user.next_at:
                if user.entry.node:
                    user.question = self.ask_once(user.entry, user.outline)
                else:
                    user.next_at = self.now + max(self.step_s, user.pause_s)

    def _bind(self) -> None:
        """Give each question a coordinator if it has none, or has lost it."""
        for question in self.questions:
            entry, coordinator = question.entry, question.coordinator
            if coordinator and not self._can_coordinate(coordinator, entry):
                self._release(question)
                question.coordinator = None
            if not question.coordinator and (chosen := self._choose(question)):
                self._assign(question, chosen)

    def _assign(self, question: Question, coordinator: Device) -> None:
        question.coordinator, question.assigned_at = coordinator, self.now
        question.unread_tokens = question.outline.prompt_tokens
        self.assigned[coordinator.id].append(question)
        self._report_load(coordinator)

    def _move(self) -> None:
        """Move waiting questions to better places, the oldest first: each is its own client."""
        waiting = [*filter(self._is_waiting, self.questions)]
        for at, question in enumerate(waiting):
            if not (speeds := self._speeds(entry := question.entry)):
                continue
            swarm, layout = entry.node.view.slots[0].swarm, entry.table.layout
            next_s = on_next_replica_s(swarm, layout, question.outline)
            queue = [each.waiting(self.now) for each in waiting[at:] if each.entry is entry]
            if places := better_places(entry.id, speeds, self._loads(entry), queue, next_s):
                question.moves += 1
                self._release(question)
                self._assign(question, self.devices[places[0]])

    def _is_waiting(self, question: Question) -> bool:
        if question.tokens or not (coordinator := question.coordinator):
            return False
        route, queue = self._route(coordinator), self.assigned[coordinator.id]
        has_place = route and queue.index(question) < route.admitted(len(queue))
        return not (has_place and self._is_working(coordinator.id, route))

    def _can_coordinate(self, device: Device, entry: Device) -> bool:
        return bool(self._route(device)) and self.connected(entry.id, device.id)

    def _choose(self, question: Question) -> Device | None:
        entry = question.entry
        speeds = self._speeds(entry)
        if loads := self._loads(entry):
            return self.devices[by_finish(entry.id, speeds, loads, question.outline)[0]]
        return entry if not speeds and self._route(entry) else None

    def _loads(self, entry: Device) -> dict[NodeId, MemberLoad]:
        able = (n for n in self._speeds(entry) if self._can_coordinate(self.devices[n], entry))
        return {node: self._member_load(node) for node in able}

    def _member_load(self, node: NodeId) -> MemberLoad:
        questions = self.assigned[node]
        return MemberLoad(len(questions), sum(each.unread_tokens for each in questions))

    def _speeds(self, entry: Device) -> dict[NodeId, Candidate]:
        def derive() -> dict[NodeId, Candidate]:
            swarm, layout = entry.node.view.slots[0].swarm, entry.table.layout
            absent = entry.table.absent
            if layout.blocks(absent | swarm.suspects):
                absent |= swarm.suspects
            return candidates(swarm, layout, absent, swarm.suspects)

        return self._cached(entry, "speeds", derive) or {}

    def _cached(self, device: Device, kind: str, derive: Callable[[], Any]) -> Any:
        """Derive something from a device's view, or return None while it has no layout."""
        if not (device.node and device.table and device.table.layout):
            return None
        perception, suspects = device.node.perception, device.node.view.devices.suspects
        key = device.life, device.tables, perception.market, perception.supply, suspects
        if self._derived.get((device.id, kind), (None,))[0] != key:
            self._derived[device.id, kind] = key, derive()
        return self._derived[device.id, kind][1]

    # ---- the coordinators ------------------------------------------------------------------

    def _route(self, device: Device) -> Route | None:
        def derive() -> Route | None:
            swarm, layout = device.node.view.slots[0].swarm, device.table.layout
            if not (stages := route_of(swarm, layout, device.table.absent)):
                return None
            lots = shares([block for stage in stages for block in stage], self.demand.experts)
            fleet = fleet_of(self.demand, [swarm.records[n] for n in sorted({device.id, *lots})])
            offloading = layout.offloading or bool(swarm.gone(layout))

            @lru_cache(64)
            def timed(prompt_tokens: int, answer_tokens: int, requests: int) -> Times:
                asked = replace(fleet, workload=WorkloadSummary(prompt_tokens, answer_tokens))
                return times(CostModel(asked, offloading), stages, device.id, requests)

            return Route(stages, lots, lambda n: fleet.admitted(device.id, len(stages), n), timed)

        return self._cached(device, "route", derive)

    def _is_working(self, coordinator: NodeId, route: Route) -> bool:
        return all(
            not lots & ~self.devices[node].serving and self.connected(node, coordinator)
            for node, lots in route.lots.items()
        )

    def _advance(self, step_s: float) -> None:
        self.tally.asking_s += step_s * len(self.questions)
        for question in self.questions:
            question.stalled_s += 0 if question.coordinator else step_s
        for node, questions in self.assigned.items():
            if not questions:
                continue
            if (route := self._route(self.devices[node])) and self._is_working(node, route):
                running = questions[: route.admitted(len(questions))]
                for question in running:
                    self._compute(
                        question, route.times(*question.outline[:2], len(running)), step_s
                    )
            else:
                for question in questions:
                    question.stalled_s += step_s

    def _compute(self, question: Question, took: Times, step_s: float) -> None:
        prompt_tokens, answer_tokens = question.outline[:2]
        tokens = min(step_s * 1e9 / took.request_ns, answer_tokens - question.tokens)
        question.tokens += tokens
        self.tally.tokens += tokens
        read = question.tokens * took.request_ns / max(1, answer_tokens * took.prefill_ns)
        question.unread_tokens = int(prompt_tokens * max(0, 1 - read))
        if question.tokens >= answer_tokens - 1e-6:
            self._end_question(question)
            answered = Answered(prompt_tokens, answer_tokens, self.now - question.assigned_at)
            self.feed(question.coordinator, answered)

    def _end_question(self, question: Question) -> None:
        question.ended_at = self.now
        self.questions.remove(question)
        self.tally.ended.append(question)
        if question.coordinator:
            self._release(question)

    def _release(self, question: Question) -> None:
        self.assigned[question.coordinator.id].remove(question)
        self._report_load(question.coordinator)

    def _report_load(self, device: Device) -> None:
        self.feed(device, AnswersRunning(len(self.assigned[device.id])))

    # ---- the devices -----------------------------------------------------------------------

    def start_engine(self, device: Device, life: int) -> None:
        super().start_engine(device, life)
        self._disk_free_at[device.id] = self.now
        self.feed(device, StoreChecked(is_complete=True))

    def crash(self, device: Device, noticed: bool = True) -> None:
        super().crash(device, noticed)
        for question in [each for each in self.questions if each.entry is device]:
            question.has_failed = True
            self._end_question(question)
        for question in self.assigned.pop(device.id, ()):
            question.coordinator = None

    def _perform(self, device: Device, effect: Effect) -> None:
        super()._perform(device, effect)
        if isinstance(effect, SetRoutes) and (layout := effect.table.layout):
            self.tally.layouts.setdefault(layout.fingerprint, layout)

    def _load(self, device: Device, order: LoadLots) -> None:
        """What is in memory already is not read again."""
        demand, is_cold = self.demand, order.form is LotForm.COLD
        lots = lot_set(order.lots, demand.experts)
        count = (lots & ~(device.serving if is_cold else device.warm)).bit_count()
        size_bytes = count * (demand.carried_bytes if is_cold else demand.lot_bytes)
        device.hold(lots & device.warm if is_cold else 0, LotForm.COLD)
        device.loading |= lots
        self.tally.read_bytes += size_bytes
        free_at = max(self.now, self._disk_free_at[device.id])
        self._disk_free_at[device.id] = free_at + size_bytes / device.spec.disk_mb_per_s / 1e6
        wait_s = self._disk_free_at[device.id] - self.now
        self.after(wait_s, self._loaded, device, device.engine, order)
