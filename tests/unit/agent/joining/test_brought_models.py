"""A joining device's models never take over a name that the swarm uses."""

import time

import pytest
from msgspec.structs import replace

from coeld.agent.shared_state.alias_file import add_aliases, read_aliases
from coeld.store.manifest import Manifest
from coeld.swarm.models.conflicts import kept_name
from coeld.trust import swarm_key
from coeld.trust.join_token import new_token
from coeld.wire.defaults import Defaults
from coeld.wire.demand import Alias, Installed
from lab.waiting import until_async
from tests.fakes.fake_model import install
from tests.harness.joining import Device, Home, minted, united

both_orders = pytest.mark.parametrize("salts", [(1, 2), (2, 1)])


def give(device: Device, name: str, salt: int) -> Manifest:
    manifest = install(device.store.root, name, salt)
    device.installed += (Installed(name, manifest.release),)
    return manifest


def kept(manifest: Manifest) -> str:
    return kept_name(manifest.name, manifest.hash)


async def join(device: Device, member: Device) -> dict:
    code = (await member.post("/invite"))["code"]
    await until_async(lambda: member.record)
    return await device.post("/join", code=code, at=member.address)


@both_orders
def test_a_renamed_model_keeps_its_aliases_its_defaults_and_its_place(run, salts) -> None:
    async def scenario(house: Home) -> None:
        old, new = house.device("old").start(), house.device("new").start()
        give(old, "tiny", salts[0])
        name = kept(give(new, "tiny", salts[1]))
        for device in old, new:
            give(device, "same", 3)
        cat, chain = Defaults(system="Be a cat."), Defaults(fallbacks=("tiny",))
        own = Alias("tiny", 1, "tiny", cat), Alias("same", 2, "same", cat)
        add_aliases(new.store, [*own, Alias("mine", 3, "same", chain)])
        joined = await join(new, old)
        assert (joined["renamed_models"], joined["replaced_aliases"]) == ({"tiny": name}, ["same"])
        assert (old.store.in_order(), new.store.in_order()) == (["tiny", "same"], [name, "same"])
        assert all(map(new.store.has, new.store.manifest(name).blobs()))
        mine = Alias("mine", 0, "same", Defaults(fallbacks=(name,)))
        assert read_aliases(new.store) == (mine, Alias(name, 0, name, cat))
        await until_async(lambda: not new.members.key.used_names)

    run(scenario)


def test_it_yields_to_an_alias_and_to_an_earlier_version_but_not_to_a_later_one(run) -> None:
    async def scenario(house: Home) -> None:
        old, new = house.device("old").start(), house.device("new").start()
        for device, name in (new, "ahead"), (old, "behind"):
            first, _ = give(old, name, 1), give(new, name, 1)
            device.store.save(replace(first, version=2, replaces=(first.hash,)))
        give(new, "house", 2)
        add_aliases(old.store, [Alias("house", 1, "ahead")])
        old.members.replica.sync_aliases(old.store)
        joined = await new.post("/join", token=(await minted(old)).text)
        assert [*joined["renamed_models"]] == ["ahead", "house"]

    run(scenario)


@pytest.mark.parametrize("has_met", [True, False])
def test_the_name_of_a_member_that_is_away_is_kept_across_restarts(run, has_met: bool) -> None:
    async def scenario(house: Home) -> None:
        desktop, board, new = (house.device(name).start() for name in ("desktop", "board", "new"))
        give(desktop, "tiny", 1)
        name = kept(give(new, "tiny", 2))
        await join(board, desktop)
        if has_met:
            await until_async(lambda: not board.members.key.used_names)
        await desktop.stop()
        await board.stop()
        await united(board.start())
        assert (await join(new, board))["renamed_models"] == {"tiny": name}

    run(scenario)


@both_orders
@pytest.mark.parametrize("searcher", [0, 1])
def test_a_swarm_that_merges_into_an_older_one_yields(run, salts, searcher: int) -> None:
    token = new_token(time.time(), 3600, founds=True)

    async def scenario(house: Home) -> None:
        devices = [house.device("older"), house.device("younger")]
        for age, device in enumerate(devices):
            name = kept(give(device, "tiny", salts[age]))
            swarm_key.write(device.folder, swarm_key.founded("home", token, time.time() + 9 * age))
        devices[1 - searcher].start()
        devices[searcher].start(neighbours=(devices[1 - searcher].address,))
        await united(*devices)
        await until_async(lambda: devices[1].restarts)
        assert [device.store.names() for device in devices] == [["tiny"], [name]]

    run(scenario)


def test_a_device_that_cannot_rename_its_model_does_not_join(run) -> None:
    async def scenario(house: Home) -> None:
        old, new = house.device("old").start(), house.device("new").start()
        give(old, "tiny", 1)
        give(new, "tiny", 2)
        add_aliases(new.store, [mine := Alias("mine", 3, "tiny")])
        with new.store.view().lock():
            assert "Wait for it to finish" in (await join(new, old))["error"]["message"]
        assert (new.key, new.store.names(), read_aliases(new.store)) == (None, ["tiny"], (mine,))

    run(scenario)
