"""API keys and key changes reach all members over real TLS, among devices in one event loop."""

import errno
import json

import pytest

from coeld import state_files
from coeld.agent.api.server.keys import KeyRight
from coeld.agent.joining import state
from coeld.agent.shared_state.alias_file import add_aliases, read_aliases
from coeld.agent.shared_state.replica import Replica
from coeld.swarm.table.key_changes import with_removal
from coeld.trust.swarm_key import new_key
from coeld.wire.demand import Alias
from lab.waiting import until_async
from tests.harness.joining import Device, Home, minted, united


async def members(house: Home, names: str) -> list[Device]:
    first = house.device(names[0]).start()
    token = await minted(first)
    devices = [first, *(house.device(name).start(token=token.text) for name in names[1:])]
    await united(*devices)
    return devices


def test_a_key_works_everywhere_until_it_is_revoked_anywhere(run) -> None:
    async def scenario(house: Home) -> None:
        a, b, c = await members(house, "abc")
        key = await a.api_keys.add("app")
        assert [device.api_keys.opens(key) for device in (a, b, c)] == [True] * 3
        assert not any(key in path.read_text() for path in house.folder.glob("*/*.json"))
        await a.stop()
        assert await b.api_keys.remove("app") == ["a"]
        await b.stop()
        await united(a.start(), c)
        assert [device.api_keys.opens(key) for device in (a, b, c)] == [False] * 3

    run(scenario)


def test_keys_from_before_joining_stay_local_and_leaving_ends_the_others(run) -> None:
    async def scenario(house: Home) -> None:
        a, b = house.device("a").start(), house.device("b").start()
        keys = [await device.api_keys.add("own") for device in (a, b)]
        await b.post("/join", token=(await minted(a)).text)
        await united(a, b)
        keys.append(await a.api_keys.add("shared"))
        assert [*map(a.api_keys.opens, keys)] == [True, False, True]
        assert [*map(b.api_keys.opens, keys)] == [False, True, True]
        await b.post("/leave")
        assert [*map(b.api_keys.opens, keys)] == [False, True, False]

    run(scenario)


def test_a_removal_that_only_one_device_has_saved_completes_after_a_restart(run) -> None:
    async def scenario(house: Home) -> None:
        a, b, c = devices = await members(house, "abc")
        key, ids = await c.api_keys.add("app"), [device.record.origin for device in devices]
        for device in devices:
            await device.stop()
        replica = Replica(a.folder)
        replica.commit(with_removal(replica.table, a.key, new_key(), ids[2:], ids[:2]))
        await united(b.start(), c.start())
        late = await c.api_keys.add("made after the removal")
        await united(a.start(), b)
        await until_async(lambda: c.network().excluded_by)
        assert [(d.api_keys.opens(key), d.api_keys.opens(late)) for d in devices] == [
            (True, False), (True, False), (False, False)
        ]  # fmt: skip
        assert [member.name for member in a.members.roster.members] == ["b"]
        assert (await b.post("/remove", device=ids[2], gone=True))["repeated"]

    run(scenario)


def test_a_member_that_was_locked_out_invites_nobody_and_can_join_again(run) -> None:
    async def scenario(house: Home) -> None:
        a, b, c = await members(house, "abc")
        await b.stop()
        await c.stop()
        assert (await a.post("/remove", device="b", gone=True, yes=True))["locked_out"] == ["c"]
        b.start(), c.start()
        await until_async(lambda: all(d.network().excluded_by == "a" for d in (b, c)))
        assert len({a.key, b.key, c.key}) == 3
        for path in ("/invite", "/tokens/create", "/remove"):
            assert "Run this command on a" in (await c.post(path, device="a"))["error"]["message"]
        assert [member.name for member in a.network().locked_out] == ["c"]
        await c.post("/leave")
        await c.post("/join", token=(await minted(a)).text)
        await united(a, c)
        assert [member.name for member in a.network().members] == ["c"]
        assert a.network().locked_out == []

    run(scenario)


def test_a_member_that_cannot_save_the_key_is_named_and_stays(run, monkeypatch) -> None:
    write = state_files.write

    def failing(path, *arguments) -> None:
        if path.match("b/swarm.json"):
            raise OSError(errno.EROFS, "Read-only file system")
        write(path, *arguments)

    async def scenario(house: Home) -> None:
        a, b, _ = await members(house, "abc")
        monkeypatch.setattr(state_files, "write", failing)
        done = await a.post("/remove", device="c")
        assert (done["renewed"], done["missed"], b.key) == ([], ["b"], a.key)
        await b.stop()
        assert b.start().key != a.key
        await united(a, b)
        monkeypatch.setattr(state_files, "write", write)
        await until_async(lambda: Replica(b.folder).key.key == a.key)

    run(scenario)


def test_a_reinstalled_device_takes_its_old_place(run, monkeypatch) -> None:
    monkeypatch.setattr(state, "hardware", lambda: ["serial"])

    async def scenario(house: Home) -> None:
        a, b = await members(house, "ab")
        await b.stop()
        for path in b.folder.iterdir():
            path.unlink()
        await united(a, b.start(token=(await minted(a)).text))
        assert [member.node for member in a.network().members] == [b.record.origin]

    run(scenario)


def test_a_locked_out_member_is_named_until_it_is_removed(run) -> None:
    async def scenario(house: Home) -> None:
        a, b, c, _ = await members(house, "abcd")
        await b.stop()
        await c.stop()
        for device, named in ("d", {"b", "c"}), ("b", {"c"}), ("c", set()):
            await a.post("/remove", device=device, gone=True, yes=device == "d")
            assert {member.name for member in a.network().locked_out} == named

    run(scenario)


def test_a_removal_revokes_all_owner_keys_and_names_the_others(run) -> None:
    async def scenario(house: Home) -> None:
        a, b = await members(house, "ab")
        c = house.device("c").start()
        owners = [await d.api_keys.add(f"on {d.name}", KeyRight.OWNER) for d in (b, c)]
        await c.post("/join", token=(await minted(a)).text)
        await united(a, b, c)
        app = await b.api_keys.add("app")
        assert all(map(c.api_keys.owns, owners))
        done = await a.post("/remove", device="b")
        assert (done["revoked_keys"], done["kept_keys"]) == (["on b", "on c"], ["app"])
        for device in a, c:
            assert [*map(device.api_keys.opens, (*owners, app))] == [False, False, True]

    run(scenario)


def test_a_removal_names_the_local_owner_key_of_the_removed_device(run) -> None:
    async def scenario(house: Home) -> None:
        a = house.device("a").start()
        await a.api_keys.add("admin", KeyRight.OWNER)
        await united(a, b := house.device("b").start(token=(await minted(a)).text))
        assert (await b.post("/remove", device="a"))["revoked_keys"] == ["admin"]

    run(scenario)


def test_any_member_lists_and_revokes_a_local_key(run) -> None:
    async def scenario(house: Home) -> None:
        a = house.device("a").start()
        old = await a.api_keys.add("webui")
        await united(a, b := house.device("b").start(token=(await minted(a)).text))
        assert (a.api_keys.elsewhere, b.api_keys.elsewhere) == ([], [("webui", "a")])
        await b.api_keys.add("webui")
        await b.api_keys.remove("webui")
        assert not a.api_keys.opens(old)
        assert json.loads((a.folder / "keys.json").read_text()) == {}

    run(scenario)


def test_joining_a_member_that_missed_a_revocation_does_not_undo_it(run) -> None:
    async def scenario(house: Home) -> None:
        a, b = await members(house, "ab")
        key = await a.api_keys.add("app")
        await b.stop()
        await a.api_keys.remove("app")
        await a.post("/leave")
        await until_async(lambda: a.record is None)
        await a.post("/join", token=(await minted(b.start())).text)
        await united(a, b)
        assert not any(device.api_keys.opens(key) for device in (a, b))

    run(scenario)


@pytest.mark.parametrize("ticket", [0, 1])
def test_the_aliases_of_a_new_device_only_fill_unused_names(run, ticket: int) -> None:
    async def scenario(house: Home) -> None:
        a, b = house.device("a").start(), house.device("b").start()
        add_aliases(a.store, [Alias("x", ticket, "ours"), Alias("y", ticket, "ours")])
        add_aliases(b.store, [Alias("x", 7, ""), Alias("y", 8, "theirs"), Alias("z", 9, "theirs")])
        before = (b.store.root / "aliases.json").read_bytes()
        for device in a, b:
            device.members.replica.sync_aliases(device.store)
        assert (await b.post("/join", token=(await minted(a)).text))["replaced_aliases"] == ["y"]
        await united(a, b)
        for device in a, b:
            device.members.replica.sync_aliases(device.store)
            assert [each.target for each in read_aliases(device.store)] == [
                "ours",
                "ours",
                "theirs",
            ]
        assert (b.store.root / "aliases.json.before-join").read_bytes() == before

    run(scenario)
