"""Runs gossip for one device: it merges messages into records and members, and answers. Pure.

Merging keeps the record with the larger (incarnation, seq). That is commutative, associative and
idempotent, so loss, duplication and reordering are harmless. At rest a device sends a beat of
constant size to a bounded set of neighbours, whatever the size of the swarm. It publishes its own
changes at once, one record per step, unless no device waits for them. Changes of others are relayed
as versions, and a device that is behind asks one that is ahead (Scuttlebutt reconciliation: van
Renesse et al., 2008).

Three counters let the node skip decisions. Each rises when the members change, or the values that
the method of the same name returns for a record: `market` (who bids what), `supply` (who serves
what, at which address) and `demand` (who has and wants which model).
"""

from collections.abc import Iterable
from random import Random

from coeld.diagnosis.problems import listed
from coeld.ids import NodeId
from coeld.sizing.facts import NodeConfig
from coeld.swarm.events import Effect, Publish, Report, Send
from coeld.swarm.perception.clocks import Clocks
from coeld.swarm.perception.devices_view import DevicesView, MemberView
from coeld.swarm.perception.flooding import FloodLimit
from coeld.swarm.perception.gossip import first_record, newer, parcels
from coeld.swarm.perception.members import FailureDetector, Member
from coeld.swarm.perception.neighbours import NEIGHBOURS_MAX, Address, Links, neighbours_of
from coeld.swarm.perception.spreading import BeatSchedule, View
from coeld.wire.copying import updated
from coeld.wire.messages import ENTRIES_MAX, WANTED_MAX, Beat, Delta, Message, SyncRequest
from coeld.wire.records import (
    ALIVE,
    COUNTER_MAX,
    DEAD,
    LEFT,
    SUSPECT,
    DeviceRecord,
    MemberEntry,
    Status,
)

ASK_AGAIN_S = 0.25
"""A second device is asked for the same record only after this time."""
LAZY_PER_S = 32
"""The whole swarm publishes at most so many records a second that are not urgent."""
REPORT_TWIN_S = 60.0
"""Another device with this identity is reported at most once in this time."""


class Perception:
    """Keeps all records and members. `me` is this device's own record."""

    def __init__(self, node: NodeId, incarnation: int, config: NodeConfig, rng: Random) -> None:
        self.me = first_record(node, incarnation, config)
        self.published = self.me
        """This is `me` as last published; later changes have no version yet."""
        self.membership = FailureDetector(node, config, self._changed)
        self.clocks = Clocks(2 * config.silence_ms / 1000)
        self.market = self.supply = self.demand = 0
        kinds = "other_swarm", "forged_sender", "stale", "flooded", "twin"
        self.counters = dict.fromkeys(kinds, 0)
        """They count ignored messages, and signs of another device with this identity."""
        self._config = config
        self._flood_limit = FloodLimit()
        self._beats = BeatSchedule(config.heartbeat_ms / 1000, rng)
        self._published_at = 0.0
        self._urgent = True
        """`me` is to be published in the next `flush`, without waiting for a heartbeat."""
        self._accused_at = self._outranked_at = self._twin_at = float("-inf")
        self._links = Links(rng)
        self._view = View(self._beats.interval_s)
        self._view.note(node, incarnation, 1, ALIVE)
        self._asks: dict[NodeId, dict[NodeId, None]] = {}
        """It maps each device to ask to the records that are wanted from it."""
        self._others: dict[NodeId, DeviceRecord] = {}
        """It holds the records of the other present devices."""
        self._present: tuple[DeviceRecord, ...] = ()
        """It caches `present`, and is empty after a change."""
        self._unusual: dict[NodeId, MemberView] = {}
        self._devices = DevicesView((), {}, {}, 0, (0, 0))
        self.membership.on_forgotten = self._forgotten
        self._outbox: list[Effect] = []
        self._joined: list[Member] = []
        """These devices have joined since the last `flush`, which logs them."""
        self._unnamed: set[NodeId] = set()
        """These have joined too, and are logged once their records bring their names."""

    # ---- what others may read ------------------------------------------------------------

    def present(self) -> tuple[DeviceRecord, ...]:
        """Return the records of the present devices, this one first. The tuple is the same object
        until one changes, so callers can cache by its identity."""
        if not self._present or self._present[0] is not self.me:
            self._present = (self.me, *self._others.values())
        return self._present

    def devices(self) -> DevicesView:
        """Return the same object until anything in it changes."""
        old, present, full = self._devices, self.present(), self.membership.ignored_full
        if present is not old.present or self.counters != old.counters or full != old.table_full:
            unusual, counters = self._unusual.copy(), self.counters.copy()
            self._devices = DevicesView(
                present, unusual, counters, full, (self.market, self.supply)
            )
        return self._devices

    def name_of(self, node: NodeId) -> str:
        return self.devices().name_of(node)

    def suspects(self) -> set[NodeId]:
        return self.membership.suspects()

    @property
    def view(self) -> str:
        """Return a fingerprint that is equal on devices that know the same."""
        return self._view.fingerprint

    @property
    def complete(self) -> bool:
        """Return whether the record of every present device has arrived."""
        return len(self._others) == self.membership.present_count

    @property
    def due(self) -> float:
        return min(self._beats.due, self.membership.due)

    def is_idle(self, until: float) -> bool:
        """Return whether `tick` and `flush` have nothing to do before that time."""
        return not (
            self._beats.due < until
            or self.membership.due < until
            or self._outbox
            or self._joined
            or self._asks
            or self._urgent
            or self.membership.verdicts
            or (self._links.outdated and self._small)
        )

    # ---- in ------------------------------------------------------------------------------

    def receive(self, sender: NodeId, message: Message, now: float) -> None:
        """Merge a message; answers wait for `flush`."""
        if message.swarm != self._config.swarm:
            self.counters["other_swarm"] += 1
        elif sender != message.sender:
            self.counters["forged_sender"] += 1
        elif sender == self.me.origin:
            heartbeat = message.heartbeat if isinstance(message, Beat) else 0  # an echo, or a twin
            self._defend(MemberEntry(sender, message.incarnation, 0, heartbeat, ALIVE), now)
        elif not self._flood_limit.admit(sender, now):
            self.counters["flooded"] += 1
        else:
            self._links.received_at[sender] = now
            match message:
                case Beat():
                    self._merge_beat(message, now)
                case Delta(records=records):
                    for record in records:
                        self._merge_record(record, now)
                case SyncRequest():
                    self._answer(message, now)

    def lost(self, node: NodeId, now: float) -> None:
        """Suspect a device whose link broke, but only if it is a neighbour."""
        member = self.membership.members.get(node)
        if member is not None and member.watched:
            self.membership.suspect(node, now, "its MQTT connection broke")

    def advertise(self, record: DeviceRecord, urgent: bool = True) -> None:
        """Replace this device's own record. Unless it is urgent, it waits for a heartbeat."""
        if record == self.me:
            return
        before, self.me = self.me, record
        self._compare(before, self.me)
        self._urgent |= urgent

    # ---- out -----------------------------------------------------------------------------

    def flush(self, now: float) -> list[Effect]:
        """Return all messages, link changes and log lines that are due."""
        beat = now >= self._beats.due
        if not beat and self.is_idle(now):
            return []
        self._rewire(beat, now)
        for node in self.membership.verdicts:
            self._beats.relay(node, True, now)
        self.membership.verdicts.clear()
        self._outbox[:0] = map(Report, self.membership.log_lines)
        self.membership.log_lines.clear()
        lazy_s = self.membership.present_count / LAZY_PER_S
        changed = self.me is not self.published
        if self._urgent or (beat and changed and now - self._published_at >= lazy_s):
            self.me = self.published = updated(self.me, seq=self.me.seq + 1)
            self._view.note(self.me.origin, self.me.incarnation, self.me.seq, ALIVE)
            self._urgent = False
            self._published_at = now
            self._outbox.append(Publish(self._delta((self.me,))))
        for device, asked in self._asks.items():
            nodes = tuple(asked)
            for at in range(0, len(nodes), WANTED_MAX):
                self._ask(device, (), nodes[at : at + WANTED_MAX])
        self._asks.clear()
        if now >= self._beats.due:
            self._outbox.append(Publish(self._beat(now)))
        if self._joined:
            self._outbox.append(Report(f"joined: {listed([each.label for each in self._joined])}"))
            self._joined.clear()
        out, self._outbox = self._outbox, []
        return out

    def leave(self) -> list[Effect]:
        """Announce that this device leaves, so that the others need not wait for a timeout."""
        self.me = updated(self.me, seq=self.me.seq + 1, models=())
        self._beats.count += 1
        farewell = self._entry_of_me(LEFT)
        return [Publish(self._delta((self.me,))), Publish(self._beat_with((farewell,)))]

    def _beat(self, now: float) -> Beat:
        """Return the next heartbeat, with the oldest queued updates."""

        members = self.membership.members
        entries = [self._entry(members[n]) for n in self._beats.advance(now) if n in members]
        return self._beat_with(tuple(entries), self.clocks.unix_s(now))

    def _beat_with(self, news: tuple[MemberEntry, ...], unix_s: int = 0) -> Beat:
        me = self.me
        head = self._config.swarm, me.origin, me.incarnation
        return Beat(*head, me.seq, self._beats.count, self.view, news, unix_s)

    def _delta(self, records: tuple[DeviceRecord, ...]) -> Delta:
        return Delta(self._config.swarm, self.me.origin, self.me.incarnation, records)

    def _ask(self, to: NodeId, sums: tuple[int, ...], wanted: tuple[NodeId, ...]) -> None:
        me = self.me
        ask = SyncRequest(self._config.swarm, me.origin, me.incarnation, sums, wanted)
        self._outbox.append(Send(to, ask))

    def _entry(self, member: Member) -> MemberEntry:
        accuser = None
        if member.status == SUSPECT and member.accusers:  # only we can report our own suspicion
            mine = self.me.origin in member.accusers
            accuser = self.me.origin if mine else min(member.accusers)
        version = member.incarnation, member.seq
        return MemberEntry(member.node, *version, member.heartbeat, member.status, accuser)

    def _entry_of_me(self, status: Status = ALIVE) -> MemberEntry:
        me = self.me
        return MemberEntry(me.origin, me.incarnation, me.seq, self._beats.count, status)

    def _rewire(self, beat: bool, now: float) -> None:
        """Choose neighbours; in a large swarm, where that costs time, mostly once per heartbeat."""
        if self._links.outdated and (beat or self._small):
            members = self.membership.members
            chosen = before = self._links.neighbours
            if self._links.devices_changed:
                present = [node for node, member in members.items() if member.present]
                chosen = neighbours_of(self.me.origin, present)
            for node in sorted(before ^ chosen):
                self.membership.watch(node, node in chosen, now)
            addresses = _addresses(members[node] for node in chosen)
            self._outbox += self._links.choose(chosen, addresses)
        if beat and self._embedded:
            self._outbox += self._links.review(_addresses(self.membership.gone()), now)

    @property
    def _embedded(self) -> bool:
        return self._config.mqtt_port is not None

    @property
    def _small(self) -> bool:
        return self.membership.present_count <= 2 * NEIGHBOURS_MAX

    def _relay(self, member: Member, now: float) -> None:
        """Relay a device's change, unless every device listens to all others.

        A join is relayed only once the record is here to be handed out.
        """
        hidden = self.membership.present_count > NEIGHBOURS_MAX
        if self._embedded and hidden and (member.status > ALIVE or member.seq):
            self._beats.relay(member.node, member.status > ALIVE, now)

    # ---- merging -------------------------------------------------------------------------

    def _merge_beat(self, beat: Beat, now: float) -> None:
        sender, members = beat.sender, self.membership.members
        member = members.get(sender)
        if member is None or not member.accept_beat(beat, now):
            entry = MemberEntry(sender, beat.incarnation, beat.seq, beat.heartbeat, ALIVE)
            self._merge_entry(entry, sender, now)
        for entry in beat.news:
            member = members.get(entry.node)
            if (
                member
                and member.seq >= entry.seq
                and member.incarnation == entry.incarnation
                and entry.status == member.status == ALIVE
                and not member.watched
            ):
                self._beats.queue.count_duplicate(entry.node)  # this is the common case
            else:
                self._merge_entry(entry, sender, now)
        if beat.unix_s and sender in members:
            self.clocks.hear(sender, beat.unix_s, now)
        if sender in members and self._view.differs(sender, beat.view, now):
            self._ask(sender, self._view.sums(), ())

    def _merge_entry(self, entry: MemberEntry, sender: NodeId, now: float) -> None:
        if entry.node == self.me.origin:
            self._defend(entry, now)
            return
        fresh = self.membership.apply(entry, now)
        member = self.membership.members.get(entry.node)
        if member is None:
            return  # no room for it
        if fresh:
            self._relay(member, now)
        else:
            self._contradict(member, entry, now)
        version = entry.incarnation, entry.seq
        if (
            entry.seq
            and entry.status <= SUSPECT
            and version > (member.incarnation, member.seq)
            and (version > member.wanted or now - member.wanted_at > ASK_AGAIN_S)
        ):
            member.wanted, member.wanted_at = version, now
            self._asks.setdefault(sender, {})[entry.node] = None

    def _contradict(self, member: Member, entry: MemberEntry, now: float) -> None:
        """Correct an outdated entry, at most once per heartbeat for each device.

        The entry may accuse a device on older evidence, count on one that is gone, or name an
        earlier incarnation.
        """
        later = (member.incarnation, member.heartbeat) > (entry.incarnation, entry.heartbeat)
        if (
            (entry.status > member.status and later)
            or (entry.status <= SUSPECT and not member.present)
            or entry.incarnation < member.incarnation
        ) and now - member.contradicted_at >= self._beats.interval_s:
            member.contradicted_at = now
            self._beats.relay(entry.node, True, now)

    def _merge_record(self, record: DeviceRecord, now: float) -> None:
        entry = MemberEntry(record.origin, record.incarnation, record.seq, 0, ALIVE)
        if record.origin == self.me.origin:
            self._defend(entry, now)
            return
        known = self.membership.members.get(record.origin)
        self.membership.apply(entry, now, record)
        member = known or self.membership.members.get(record.origin)
        if member is None or (known and not newer(record, known.record)):
            self.counters["stale"] += 1
            return
        before = known.record if known else None
        if known:
            known.record = record
            known.seq = record.seq if record.incarnation == known.incarnation else 0
            self._note(known)
        self._compare(before, record)
        self._relay(member, now)

    def _answer(self, ask: SyncRequest, now: float) -> None:
        """Send the wanted records, and list the devices in the parts where the views differ."""
        members = self.membership.members
        wanted = [self.published] if self.me.origin in ask.wanted else []
        known = [members[node] for node in ask.wanted if node in members]
        wanted += [member.record for member in known if member.record and member.seq]
        for records in parcels(wanted):
            self._outbox.append(Send(ask.sender, self._delta(records)))
        if not ask.sums or ask.sender not in members or not self._view.may_answer(ask.sender, now):
            return
        entries = [
            self._entry(members[node]) if node in members else self._entry_of_me()
            for node in self._view.differing(ask.sums)
        ]
        for at in range(0, len(entries), ENTRIES_MAX):
            answer = self._beat_with(tuple(entries[at : at + ENTRIES_MAX]))
            self._outbox.append(Send(ask.sender, answer))
        if entries and self._view.may_ask(
            ask.sender, now, self._beats.interval_s / 2
        ):  # ours may be lost
            self._ask(ask.sender, self._view.sums(), ())

    # ---- claims about this device -------------------------------------------------------

    def _defend(self, entry: MemberEntry, now: float) -> None:
        """Refute an accusation with an early heartbeat, or outrank a version that is not ours.

        Such a version comes from an earlier run that others still remember, or from a twin: a copy
        of the state directory on another device. The incarnation then rises above it. Both
        reactions are rate-limited, so neither failing calls nor a twin cause a storm.
        """
        me = self.me
        if entry.incarnation < me.incarnation or entry.incarnation >= COUNTER_MAX:
            return
        later = entry.heartbeat > self._beats.count or entry.seq > me.seq
        if entry.incarnation > me.incarnation or later:
            age_ms = self._beats.count * self._config.heartbeat_ms
            if entry.status < DEAD and age_ms > 2 * self._config.silence_ms:
                self._report_twin(now)
            if now - self._outranked_at >= self._beats.interval_s:
                self._outranked_at = self._beats.due = now
                self.advertise(updated(me, incarnation=entry.incarnation + 1))
        elif entry.status > ALIVE:
            self._beats.hasten(self._beats.interval_s / 4, now)
            if now - self._accused_at >= self._beats.interval_s:
                self._accused_at = now
                self.membership.accused()

    def _report_twin(self, now: float) -> None:
        self.counters["twin"] += 1
        if now - self._twin_at >= REPORT_TWIN_S:
            self._twin_at = now
            text = f"another device uses the identity {self.me.origin} of this one: if that lasts,"
            text += " delete identity.json in the state directory of the copy and restart it"
            self._outbox.append(Report(text))

    # ---- what changed --------------------------------------------------------------------

    def _note(self, member: Member) -> None:
        self._others.pop(member.node, None)
        if member.record and member.seq and member.present:
            self._others[member.node] = member.record
            if member.node in self._unnamed:
                self._unnamed.remove(member.node)
                self._joined.append(member)
        self._unusual.pop(member.node, None)
        if member.status != ALIVE or member.suspicions or not member.seq:
            state = member.incarnation, member.status, member.suspicions, member.record, member.seq
            self._unusual[member.node] = MemberView(member.node, *state)
        self._present = ()
        self._view.note(member.node, member.incarnation, member.seq, member.status)

    def _forgotten(self, node: NodeId) -> None:
        del self._unusual[node]
        self._devices = updated(self._devices, unusual=self._unusual.copy())

    def _compare(self, before: DeviceRecord | None, after: DeviceRecord) -> None:
        if before is None or before.market() != after.market():
            self.market += 1
        if before is None or before.supply() != after.supply():
            self.supply += 1
            self._links.outdated = True
        if before is None or before.demand() != after.demand():
            self.demand += 1

    def _changed(self, member: Member, before: Status | None) -> None:
        self.supply += 1
        self.demand += 1
        self._note(member)
        was_present = before is not None and before <= SUSPECT
        if was_present == member.present and before is not None:
            if member.status == ALIVE and before == ALIVE:
                self.market += 1  # a restart voids what the device offered
            return
        self.market += 1
        self._links.outdated = self._links.devices_changed = True
        if member.node in self._others:
            self._joined.append(member)
        elif member.present:
            self._unnamed.add(member.node)
        elif member.node in self._unnamed:
            self._unnamed.remove(member.node)
        elif before is not None:
            how = "left" if member.status == LEFT else "no longer answers"
            self._outbox.append(Report(f"{member.label} {how}"))


def _addresses(members: Iterable[Member]) -> dict[NodeId, Address]:
    records = [member.record for member in members]
    return {r.origin: (r.incarnation, r.host, r.mqtt_port) for r in records if r and r.mqtt_port}
