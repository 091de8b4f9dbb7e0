"""What the owner says once holds on every member, despite partitions, absences and power cuts."""

from collections.abc import Callable
from random import Random

import pytest
from msgspec import structs

from coeld import state_files
from coeld.swarm.sim.device import SimDevice, SimNetwork
from coeld.swarm.table.aliases import next_entry
from coeld.swarm.table.deletions import with_deletion
from coeld.swarm.table.key_changes import excluded_by, with_removal
from coeld.swarm.table.replication import with_rows
from coeld.wire.demand import Installed, Release
from coeld.wire.shared_table import ApiKeyRow, SharedTable, TokenRecord
from tests.harness.seeds import seeds
from tests.harness.simulated_table import TableWorld

MODEL = Installed("m", Release(1, "5e" * 32), dimensions=8)


@pytest.fixture
def swarm(monkeypatch: pytest.MonkeyPatch) -> Callable[..., TableWorld]:
    def start(seed: int, devices: int, outside: int = 0) -> TableWorld:
        world = TableWorld(seed, devices + outside)
        monkeypatch.setattr(state_files, "read", world.read)
        monkeypatch.setattr(state_files, "write", world.write)
        for device in world.all:
            world.stores[device.id]["m"] = MODEL
        for device in world.all[:devices]:
            world.start(device)
        world.run(4)
        world.crash_points = 0
        return world

    return start


def delete(world: TableWorld, device: SimDevice) -> bool:
    table = world.table(device)
    return world.commit(
        device, with_deletion(table, MODEL, [row.id for row in table.members if not row.left])
    )


class Owner:
    """Gives random commands, also on removed devices, and notes those that were confirmed. The
    first two devices remove others, and never lock each other out."""

    def __init__(self, world: TableWorld, seed: int) -> None:
        self.world, self.rng = world, Random(seed)
        self.written: list[tuple[SimDevice, SharedTable, SharedTable]] = []
        """Each entry has the device, its table before, and the new rows."""
        self.deleted_on: list[SimDevice] = []
        self.removed: list[SimDevice] = []

    def play(self, steps: int) -> None:
        world, rng = self.world, self.rng
        world.network = SimNetwork(loss=0.05, repeat=0.05, slow=0.05)
        for step in range(steps):
            device = rng.choice(world.all)
            if rng.random() < 0.25:
                world.split([[], rng.sample(world.all, rng.randrange(3))])
            for index in (0, 1):
                if step >= steps // 2 and rng.random() < 0.3:
                    self.remove(world.all[index], world.all[-1 - index])
            if device.node is None:
                world.start(device)
            elif rng.random() < 0.15:
                world.crash(device, noticed=False)
            else:
                self.command(device)
            world.run(rng.choice((0.01, 0.5, 3)))
        world.network = SimNetwork()
        world.split([])
        for device in world.all:
            world.start(device)
        world.run(25)

    def command(self, device: SimDevice) -> None:
        world, rng, table = self.world, self.rng, self.world.table(device)
        if excluded_by(table):
            return
        if rng.random() < 0.1:
            self.deleted_on += [device] * delete(world, device)
            return
        rows = rng.choice([
            *[SharedTable(api_keys=(ApiKeyRow("app", world.secret()),))] * 2,
            *(SharedTable(api_keys=(structs.replace(r, revoked=True),)) for r in table.api_keys),
            SharedTable(tokens=(TokenRecord(world.secret()[:12], 0, 1, "valid", "0" * 32),)),
            SharedTable(aliases=(next_entry(table.aliases, "alias", rng.choice(["m", ""])),)),
        ])  # fmt: skip
        if world.commit(device, with_rows(table, rows)):
            self.written.append((device, table, rows))

    def remove(self, device: SimDevice, target: SimDevice) -> None:
        world, table = self.world, self.world.table(device)
        running = device.node.perception.present() if device.node else ()
        staying = {r.origin for r in running if table.member(r.origin)} - {target.id}
        if table.member(target.id) and {each.id for each in world.all[:2]} <= staying:
            table = with_removal(table, world.key(device), world.secret(), [target.id], staying)
            self.removed += [target] * world.commit(device, table)

    def check(self) -> None:
        world, first = self.world, self.world.all[0]
        final = world.table(first)
        removals = [removal for removal in final.removals if removal.devices]
        members = [d for d in world.all if all(d.id in removal.keeps for removal in removals)]
        assert {row.id for row in final.members if not row.left} == {
            device.id for device in members
        }
        for device in world.all:
            table = world.table(device)
            if device in members:
                assert device not in self.removed
                assert (table, world.key(device)) == (final, world.key(first))
                assert len(device.node.perception.present()) == len(members)
            else:
                assert (bool(excluded_by(table)), table.api_keys) == (True, ())
                assert all(device.id in r.keeps for r in table.removals if not r.excluded_by)
        if any(device in members for device in self.deleted_on):
            assert not any(world.stores[device.id] for device in members)
        for device, before, rows in self.written:
            missed = [removal for removal in final.removals if removal not in before.removals]
            for key in rows.api_keys:
                found = [row for row in final.api_keys if row.id == key.id]
                if not all(key.id in removal.keeps for removal in missed):
                    assert not found
                elif device in members:
                    assert found >= [key]
            for token in rows.tokens if missed or device in members else ():
                assert (token in final.tokens) == (not missed)
            for alias in rows.aliases if device in members else ():
                assert final.aliases[0].ticket >= alias.ticket


@pytest.mark.parametrize("seed", seeds(range(200), quick=4))
def test_confirmed_commands_hold_after_partitions_and_absences(swarm, seed: int) -> None:
    owner = Owner(swarm(seed, 5), seed)
    owner.play(30)
    owner.check()


@pytest.mark.parametrize("seed", seeds(range(6), quick=0, usual=1))
def test_confirmed_commands_hold_after_a_power_cut_at_any_write(swarm, seed: int) -> None:
    Owner(undisturbed := swarm(seed, 5), seed).play(16)
    for crash_at in range(1, undisturbed.crash_points + 1):
        owner = Owner(world := swarm(seed, 5), seed)
        world.crash_at, world.crash_all = crash_at, bool(seed % 2)
        owner.play(16)
        assert world.crash_points >= crash_at
        owner.check()


@pytest.mark.parametrize("crash_at", range(1, 13))
def test_a_key_change_completes_or_rolls_back_when_all_lose_power(swarm, crash_at: int) -> None:
    owner = Owner(world := swarm(1, 3), 1)
    world.crash_at, world.crash_all = crash_at, True
    owner.remove(world.all[0], world.all[2])
    world.run(25)
    owner.check()
    assert [device.life for device in world.all] == [2, 2, 2]
    assert len(world.table(world.all[1]).members) == (3 if crash_at == 1 else 2)


@pytest.mark.parametrize("way", ["a newcomer brings it", "it is installed again"])
def test_a_deleted_model_returns_only_if(swarm, way: str) -> None:
    world = swarm(1, 3, outside=1)
    first, second, third, newcomer = world.all
    world.crash(second)
    world.crash(third)
    delete(world, first)
    world.run(5)
    world.start(second)
    world.run(10)
    assert world.stores[first.id] == world.stores[second.id] == {}
    if way == "a newcomer brings it":
        world.start(newcomer)
    else:
        world.stores[second.id]["m"] = MODEL
    world.run(5)
    world.start(third)
    world.run(10)
    assert all(world.stores[device.id] == {"m": MODEL} for device in world.up())
