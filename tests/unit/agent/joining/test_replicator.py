"""API keys and key changes reach all members over real TLS, among devices in one event loop."""

import errno

from coeld import state_files
from coeld.agent.joining import state
from coeld.agent.replica import Replica
from coeld.swarm.update.key_changes import with_removal
from coeld.trust.swarm_key import new_key
from tests.fakes.bus import eventually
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
        await eventually(lambda: c.network().excluded_by)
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
        await eventually(lambda: all(d.network().excluded_by == "a" for d in (b, c)))
        assert len({a.key, b.key, c.key}) == 3
        for path in ("/invite", "/tokens/create", "/remove"):
            assert "Run this command on a" in (await c.post(path, device="a"))["error"]["message"]
        await c.post("/leave")
        await c.post("/join", token=(await minted(a)).text)
        await united(a, c)
        assert [member.name for member in a.network().members] == ["c"]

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
        await eventually(lambda: Replica(b.folder).key.key == a.key)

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
