"""Simulated swarms that replicate the shared table, on disks that can lose power at any write.

Gossip, residency, the merge and `Replica` with its file formats are the daemon's. Only sockets and
disks are simulated. Every device copies each model that its swarm lists.
"""

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec

from coeld.agent.shared_state.replica import Replica
from coeld.swarm import events
from coeld.swarm.node import NodeConfig
from coeld.swarm.sim.device import SimDevice, Spec
from coeld.swarm.sim.world import World
from coeld.swarm.table.deletions import pending_deletions, with_done
from coeld.swarm.table.key_changes import after_message, message_for
from coeld.swarm.table.replication import with_member, with_rows
from coeld.trust.swarm_key import SwarmKey
from coeld.wire.demand import Installed
from coeld.wire.shared_table import MemberRow, SharedTable


class PowerCut(Exception):
    pass


class TableWorld(World):
    """`read` and `write` have to replace those of coeld.state_files."""

    def __init__(self, seed: int, devices: int) -> None:
        super().__init__(
            seed, [Spec(1 << 30, engine=False)] * devices, config=NodeConfig(blob_port=1884)
        )
        self.introductions = devices - 1
        self.all = [*self.devices.values()]
        key = msgspec.json.encode(SwarmKey("home", self.secret()))
        self.files = {Path(id, "swarm.json"): key for id in self.devices}
        self.replicas: dict[str, Replica] = {}
        self.stores: dict[str, dict[str, Installed]] = {id: {} for id in self.devices}
        self.crash_points = 0
        """Each write has two: before it and after it."""
        self.crash_at = -1
        self.crash_all = False
        """The power cut hits all devices, and not only the writer."""

    def secret(self) -> str:
        return self.rng.randbytes(32).hex()

    def table(self, device: SimDevice) -> SharedTable:
        return self.replicas[device.id].table

    def key(self, device: SimDevice) -> str:
        return self.replicas[device.id].key.key

    def read(self, path: Path, _parse: object = None) -> bytes:
        if path not in self.files:
            raise FileNotFoundError(path)
        return self.files[path]

    def write(self, path: Path, content: bytes) -> None:
        self._crash_point()
        self.files[path] = content
        self._crash_point()

    def start(self, device: SimDevice) -> None:
        if device.node:
            return
        replica = self.replicas[device.id] = Replica(Path(device.id))
        aliases = self.files.get(Path(device.id, "aliases"), b"{}")
        super().start(device)
        self.commit(
            device, with_rows(replica.table, msgspec.json.decode(aliases, type=SharedTable))
        )
        self.after(self.rng.random(), self._each_second, device, device.life)

    def commit(self, device: SimDevice, table: SharedTable) -> bool:
        """Return whether the device has survived the change, and so could confirm it."""
        replica = self.replicas[device.id]
        with self._powered(device):
            if table.aliases != replica.table.aliases:
                stored = msgspec.json.encode(SharedTable(aliases=table.aliases))
                self.write(Path(device.id, "aliases"), stored)
            replica.commit(with_member(table, MemberRow(device.id), ()))
        self.feed(device, events.SharedTableChanged(replica.digest, pending_deletions(table)))
        return device.node is not None

    def _crash_point(self) -> None:
        self.crash_points += 1
        if self.crash_points == self.crash_at:
            raise PowerCut

    @contextlib.contextmanager
    def _powered(self, device: SimDevice) -> Iterator[None]:
        try:
            yield
        except PowerCut:
            for each in self.up() if self.crash_all else [device]:
                self.crash(each, noticed=False)
                self.after(self.rng.uniform(1, 5), self.start, each)

    def _each_second(self, device: SimDevice, life: int) -> None:
        if device.node is None or device.life != life:
            return
        self.after(1, self._each_second, device, life)
        digests = {r.origin: r.table_digest for r in device.node.perception.present()}
        for peer in self.all:
            is_away = peer.id not in digests and self.table(device).member(peer.id)
            if is_away or digests.get(peer.id) not in (None, self.replicas[device.id].digest):
                self._send(device, peer)
        store = self.stores[device.id]
        for name in device.node.residency.models:
            for _, holder in device.node.view.holders(name):
                if self._is_linked(self.devices[holder], device) and name in self.stores[holder]:
                    store[name] = self.stores[holder][name]
        self.feed(device, events.StoreListed(tuple(store.values())))
        if (table := with_done(self.table(device), device.id, store.values())) != self.table(
            device
        ):
            self.commit(device, table)

    def _is_linked(self, peer: SimDevice, device: SimDevice) -> bool:
        has_key = peer.node is not None and self.key(peer) == self.key(device)
        return has_key and self._reaches(peer.id, device.id)

    def _send(self, sender: SimDevice, to: SimDevice, callers_key: str = "") -> None:
        """`callers_key` is given for a reply."""
        key = self.key(sender)
        message = message_for(self.table(sender), to.id, callers_key == key)

        def receive() -> None:
            own = self.key(to)
            table = after_message(
                self.table(to), own, self.secret(), sender.id, message, key == own
            )
            if not self.commit(to, table):
                return
            if not callers_key:
                self._send(to, sender, key)
            elif key == self.key(to):
                self._listen(to.id, sender.id)

        self._carry(sender, to, receive)

    def _carry(self, sender: SimDevice, to: SimDevice, receive: Callable[[], None]) -> None:
        for delay_s in self.network.delays(self.rng):
            self.after(delay_s, lambda: to.node and self._reaches(sender.id, to.id) and receive())

    def _arrive(self, to: SimDevice, event: events.MessageReceived) -> None:
        if to.node and self.key(to) == self.key(self.devices[event.sender]):
            super()._arrive(to, event)

    def _perform(self, device: SimDevice, effect: events.Effect) -> None:
        if isinstance(effect, events.DeleteModel):
            self.after(0.1, self._delete, device, device.life, effect.name)
        else:
            super()._perform(device, effect)

    def _delete(self, device: SimDevice, life: int, name: str) -> None:
        if device.node and device.life == life:
            with self._powered(device):
                self._crash_point()
                del self.stores[device.id][name]
                self._crash_point()
