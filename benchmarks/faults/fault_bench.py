"""One swarm that meets faults, and what each of them cost: used by scripts/faults.

Times are virtual. The lab is dilated only from just before a fault until the answer has resumed.
"""

import json
import math
import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, NamedTuple

from coeld.ids import Lot
from coeld.settings.engine import EngineSettings
from coeld.sizing.context import PAGE_TOKENS
from coeld.store.store import Store, default_store
from coeld.wire.health import EXCLUSIONS, Condition
from lab.daemons import driver
from lab.daemons.agents import Section
from lab.daemons.disasters import DEADLY, Disaster, Havoc
from lab.daemons.group import Chat
from lab.daemons.lab_swarm import LabDevice
from lab.daemons.tight_memory import TightDevice
from lab.models import small_moe
from lab.network import Lab
from lab.waiting import until

PROMPT = "Write a long story about a lighthouse keeper and a young engineer."
TOKENS, SHORT_TOKENS, AT_PIECE = 48, 12, 20
RESUMED_PIECES = 8
"""This is more than can be on their way when a fault begins."""
LASTS_S = 10.0
PAUSE_SHARE_MAX = 0.5
"""A plain kill or stop pauses an answer for at most this share of the swarm's time to form."""
WAIT_S_MAX = 120.0
"""This outlasts any exclusion in the health table."""
DEADLINE_S = EngineSettings().call_deadline_ms / 1000
DISK_PASSES = 2
"""A standby on disk reads its weights for the replay, and again to keep them."""
TOKENIZER_MB = 10
"""A new coordinator may read this much even if all weights are in memory."""
ANY = math.inf
COUNTS = "tokens again", "deadlines", "disk MB", "others blamed"
COLUMNS = "scene", "victim", "fault", "pause", *COUNTS, "result"


class Scale(NamedTuple):
    """The scenes are sized for Granite. This adapts them to a smaller model."""

    weights: float = 1
    """Granite is so many times as large. Disks, transfers and a group's ranks seem that slow."""
    layer: float = 1
    """One layer of Granite is so many times as large. A pipeline's stages seem that slow."""
    cache_tokens: int = 2048
    long_tokens: int = 2000
    lagging_tokens: int = 2000
    """The copies of a long prompt may lag by this much on Wi-Fi. A small model's keep up."""


def scale_of(model: str) -> Scale:
    return Scale(16, 8, 1024, 500, PAGE_TOKENS) if model == small_moe.NAME else Scale()


class Member(TightDevice, LabDevice):
    """A device in the lab that records what it computes again, and whom it blames."""

    def configure_in(self, lab: Lab, budget_mb: int, **sections: Section) -> None:
        super().configure_in(lab, budget_mb, **sections)
        scale, wants_group = scale_of(self.model), self.settings["swarm"].get("spans") is False
        self.seem_slower(scale.weights if wants_group else scale.layer)


class Role(StrEnum):
    """A device has the first of these that applies to it."""

    ENTRY = "entry"
    COORDINATOR = "coordinator"
    RANK = "rank"
    STAGE = "stage"
    STANDBY = "standby"


class Counts(NamedTuple):
    """What a fault has cost, or may cost."""

    tokens: float
    deadlines: float
    disk_mb: float
    blamed: float


@dataclass
class Row:
    role: Role | None
    fault: str
    pause_s: float
    counts: Counts
    limits: Counts
    findings: list[str]
    problems: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        for name, count, limit in zip(Counts._fields, self.counts, self.limits, strict=True):
            self.expect(count <= limit, f"{name} over the limit")

    @property
    def is_silent(self) -> bool:
        return not self.fault.startswith((*DEADLY, "stop"))

    def expect(self, is_true: object, problem: str) -> None:
        if not is_true:
            self.problems.append(problem)

    def cells(self) -> list[str]:
        counts = (
            f"{count:.0f}" + (f" of {limit:.0f}" if limit < ANY else "")
            for count, limit in zip(self.counts, self.limits, strict=True)
        )
        result = f"FAILED: {'; '.join(self.problems)}" if self.problems else "passed"
        return [self.role or "", self.fault, f"{self.pause_s:.2f} s", *counts, result]


def deadlines_in_sequence(expired: Iterable[tuple[float, float]]) -> int:
    """Count the deadlines that ran one after the other, from the end and length of each. Those that
    overlap by more than half of DEADLINE_S cost one wait."""
    count, last_s = 0, -math.inf
    for end_s, length_s in sorted(expired):
        if end_s - length_s >= last_s - DEADLINE_S / 2:
            count, last_s = count + 1, end_s
    return count


class Bench:
    """One swarm that meets one fault after the other. Its methods raise driver.Failed."""

    def __init__(self, devices: Sequence[Member]) -> None:
        self.devices, self.lab, self.havoc = list(devices), devices[0].lab, Havoc(devices)
        self.entry = self.victim = devices[0]
        self._caller = ""
        """This device waits for the victim: the coordinator, or for that one the entry."""
        self.scale = scale_of(self.entry.model)
        with self.lab.fast_forward():
            self._formed_s = driver.wait_settled(self.devices)
            self.rest()
        self._nodes = {device.name: device.wait()["node"]["me"] for device in devices}
        self._demand = Store(default_store()).manifest(self.entry.model).demand()
        self.use_prompt(PROMPT)
        self.rest()

    def use_prompt(self, prompt: str | list[int], tokens: int = TOKENS, **options: Any) -> None:
        """Take the undisturbed answer, which the following rows must repeat."""
        self.prompt, self.tokens, self._options = prompt, tokens, options
        self.text = self.chat(self.entry).finish().text

    def chat(self, device: Member, tokens: int = 0, is_fresh: bool = False) -> Chat:
        """A fresh answer finds no pages that earlier rows have left at a standby. Long prompts are
        never fresh, to save their prefill."""
        options = {"cache_prompt": not (is_fresh and self.prompt == PROMPT), **self._options}
        return Chat(device, self.prompt, tokens or self.tokens, temperature=0, **options)

    def agrees(self, chat: Chat) -> bool:
        """Return whether a shorter answer is the beginning of the undisturbed one."""
        return bool(chat.finish().text) and self.text.startswith(chat.text)

    @property
    def present(self) -> list[Member]:
        return [device for device in self.devices if device.up]

    def wait(self, check: Callable[[], object], what: str, timeout_s: float = WAIT_S_MAX) -> None:
        until(check, f"expected that {what}", within_s=timeout_s, poll_s=0.2, clock=self.entry)

    def settle(self) -> None:
        driver.wait_settled(self.present)

    def rest(self) -> None:
        """Wait until the layout stands and is loaded, and a complete swarm reports no trouble."""

        def rests(device: Member) -> bool:
            status = device.wait()
            node, is_ready = status["node"], status["verdict"]["state"] == "ready"
            is_ready &= not (status["engine"]["stats"] or {}).get("without_copies")
            alive = (member for member in node["members"] if member["status"] == "alive")
            return (
                all(member["claimed"] == member["serving"] for member in alive)
                and not node["routes"]["next"]
                and (self.present != self.devices or (is_ready and not status["health"]))
            )

        driver.drain(self.present)
        self.wait(lambda: all(map(rests, self.present)), "all devices are loaded and ready")

    def wait_for_copies(self) -> None:
        self.wait(
            lambda: not any(each.wait()["engine"]["stats"]["copying"] for each in self.present),
            "all pages are copied",
        )

    def cast(self, role: Role) -> Member:
        """Choose the first entry in whose answers some device has this role. Return that device."""
        for entry in self.present:
            self.entry = entry
            coordinator = self.chat(entry, 1, is_fresh=True).finish().details["coordinator"]
            if victim := self._having(role, coordinator):
                return victim
        raise driver.Failed(f"no {role} in: {self.entry.wait()['node']['routes']['summary']}")

    def _having(self, role: Role, coordinator: str) -> Member | None:
        """Of the devices in this role, return the one that is hardest to replace."""
        leader = next(device for device in self.devices if device.name == coordinator)
        roles = {
            node: Role.RANK if stage["devices"][1:] else Role.STAGE
            for stage in leader.wait()["node"]["routes"]["stages"]
            for node in stage["devices"]
        }
        roles[self._nodes[coordinator]] = Role.COORDINATOR
        roles[self._nodes[self.entry.name]] = Role.ENTRY
        found = (d for d in self.present if roles.get(self._nodes[d.name], Role.STANDBY) is role)
        return max(found, key=self.sole_mb, default=None)

    def sole_mb(self, device: Member) -> float:
        """Return the size of the weights that only this device has in memory."""
        own, others = self._lots_in_memory(device)
        return len(own - others) * self._demand.lot_bytes / 1e6

    def lacking_mb(self, device: Member) -> float:
        """Return the size of the weights that only other devices have in memory."""
        own, others = self._lots_in_memory(device)
        return len(others - own) * self._demand.lot_bytes / 1e6

    def _lots_in_memory(self, device: Member) -> tuple[set[Lot], set[Lot]]:
        """Return the lots of this device, and those of all others."""
        lots = {
            node: {Lot(layer, first + n) for layer, first, count in runs for n in range(count)}
            for node, runs in self.entry.wait()["node"]["owners"].items()
        }
        return lots.pop(self._nodes[device.name], set()), set[Lot]().union(*lots.values())

    def begin_counting(self) -> None:
        for device in self.devices:
            device.take_lines("opened")
            device.take_lines("found")
        self._disk_bytes = self.lab.clock.disk_bytes()

    def disk_mb(self, lost: Sequence[Member] = ()) -> float:
        return sum(self.disk_mb_of(device) for device in self.devices if device not in lost)

    def disk_mb_of(self, device: Member) -> float:
        at = self.devices.index(device)
        return (self.lab.clock.disk_bytes()[at] - self._disk_bytes[at]) / 1e6

    def count(
        self, chat: Chat, lost: Sequence[Member], waiters: set[str], disk_mb: float
    ) -> tuple[Counts, list[str]]:
        """Count what the devices that are not `lost` have done. A deadline counts if one of the
        `waiters` ran it while the answer stood still, and not in the background."""
        others = {self._nodes[d.name]: d for d in self.devices if d not in lost}
        names = {node: name for name, node in self._nodes.items()}
        tokens, expired, blamed, findings = [0], [], set(), []
        for device in others.values():
            tokens += map(int, device.take_lines("opened"))
            for at_s, node, condition, why in map(json.loads, device.take_lines("found")):
                findings.append(f"{at_s:.2f} {device.name} finds {names[node]} {condition}: {why}")
                if node in others and any(EXCLUSIONS[Condition(condition)]):
                    blamed.add(node)
                is_waiting = not any(at_s - DEADLINE_S / 2 < each < at_s for each in chat.times_s)
                is_waiting &= device.name in waiters and at_s < (chat.ended_s or math.inf)
                if is_waiting and (length := re.search(r"silent for (\S+) s", why)):
                    expired.append((at_s, float(length[1])))
        counts = Counts(max(tokens), deadlines_in_sequence(expired), disk_mb, len(blamed))
        return counts, sorted(findings)

    def row(
        self,
        role: Role | None,
        fault: str,
        begin: Callable[[], Sequence[Member]],
        end: Callable[[], object] | None = None,
        at_piece: int = AT_PIECE,
        watched_pieces: int = RESUMED_PIECES,
        **limits: float,
    ) -> Row:
        """Stream one answer with a fault in it. `begin` finds the device of that role in `victim`,
        and returns the devices that may be blamed. `limits` replace the usual Counts."""
        if role:
            self.cast(role)
        self._slow_down(True)
        chat = self.chat(self.entry, is_fresh=True).until(1)
        coordinator = self.entry.wait()["requests"][0].get("coordinator", self.entry.name)
        if not (victim := self._having(role or Role.ENTRY, coordinator)):
            raise driver.Failed(f"{fault}: this answer has no {role}")
        self.victim, sole_mb = victim, self.sole_mb(victim) if role else 0
        self._caller = self.entry.name if victim.name == coordinator else coordinator
        usual = Counts(PAGE_TOKENS, 0, TOKENIZER_MB + DISK_PASSES * sole_mb, 0)
        chat.until(at_piece - 2)
        with self.lab.dilated(self.lab.dilation):
            first = len(chat.until(at_piece).times_s)
            if chat.ended_s:
                raise driver.Failed(f"{fault}: the answer ended before the fault")
            self.begin_counting()
            lost, end_s = begin(), self.entry.now() + LASTS_S
            pause_s, disk_mb = self._watch(chat, lost, first, len(chat.times_s) + watched_pieces)
        chat.join(max(0, end_s - self.entry.now()) if end else WAIT_S_MAX)
        waiters = {self._caller, chat.details.get("coordinator", self.entry.name)}
        counts, findings = self.count(chat, lost, waiters, disk_mb)
        row = Row(role, fault, pause_s, counts, usual._replace(**limits), findings)
        if fault in ("kill", "stop"):
            row.expect(
                pause_s <= PAUSE_SHARE_MAX * self._formed_s, "hardly faster than a new start"
            )
        if end:
            self.wait(lambda: self.entry.now() > end_s or self._are_dead(lost), "the fault ends")
            meanwhile = None if self.entry in lost else self.chat(self.entry, SHORT_TOKENS)
            end()
            row.expect(not meanwhile or self.agrees(meanwhile), "another text as the fault ends")
        self._slow_down(False)
        self.settle()
        if self.entry in lost and chat.ended_s and not chat.details:
            row.expect(self.text.startswith(chat.text), "another text before the error")
            chat = self.chat(next(each for each in self.present if each is not self.entry))
        return self.checked(row, chat)

    def _slow_down(self, is_on: bool) -> None:
        """A small model would end its answer before the fault begins."""
        for device in self.devices:
            device.fault("slow", is_on and self.scale.weights > 1)

    def _watch(
        self, chat: Chat, lost: Sequence[Member], first: int, last: int
    ) -> tuple[float, float]:
        """Return the longest wait for one of these pieces, and the disk traffic until its end."""
        found = []
        for piece in range(first, last):
            times_s = [*chat.until(piece + 1, or_end=True).times_s, chat.ended_s]
            if piece < len(times_s):
                found.append((times_s[piece] - times_s[piece - 1], self.disk_mb(lost)))
        return max(found)

    def checked(self, row: Row, chat: Chat) -> Row:
        """Compare the answer with the undisturbed one, and then that of every device."""
        row.expect(chat.finish().text == self.text, "another text")
        chats = [self.chat(device, SHORT_TOKENS) for device in self.present]
        row.expect(all([*map(self.agrees, chats)]), "another text afterwards")
        self.rest()
        return row

    def _are_dead(self, lost: Sequence[Member]) -> bool:
        """Return whether gossip has given up these devices everywhere else."""
        names, others = {d.name for d in lost}, (d for d in self.present if d not in lost)
        members = (member for device in others for member in device.wait()["node"]["members"])
        return bool(lost) and all(m["status"] == "dead" for m in members if m["name"] in names)

    def disaster(self, role: Role, kind: str, note: str = "", **limits: float) -> Row:
        """`kind` is one of lab.daemons.disasters, or "deaf" for the reverse of "mute". The other
        end of a link is its caller. A kill is noticed at once, and silence after one deadline."""

        def what() -> Disaster:
            if kind == "deaf":
                return Disaster("mute", self._caller, self.victim.name, 0, LASTS_S)
            return Disaster(kind, self.victim.name, self._caller, 0, LASTS_S)

        def begin() -> list[Member]:
            self.havoc.begin(what())
            return self.devices if kind == "restart all" else [self.victim]

        end = None if kind == "kill engine" else lambda: self.havoc.end(what())
        limits.setdefault("deadlines", kind not in DEADLY)
        return self.row(role, f"{kind}, {note}" if note else kind, begin, end, **limits)

    def kill_victim(self) -> list[Member]:
        self.victim.kill()
        return [self.victim]


def budget_mb(share: float, model: str) -> int:
    """Megabytes for the trunk and that share of all experts, rounded up to a layer, with the KV
    caches of three devices that ask: copies come after them."""
    manifest = Store(default_store()).manifest(model)
    demand = manifest.demand()
    layers = math.ceil(manifest.shape.layers * share)
    weights = demand.trunk_bytes + layers * manifest.shape.experts * demand.lot_bytes
    further_caches = max(0, 3 * layers / demand.layers - 1)  # its own is not part of the budget
    cache_bytes = demand.kv_bytes_per_token * scale_of(model).cache_tokens
    return math.ceil((weights + further_caches * cache_bytes) / 1e6)
