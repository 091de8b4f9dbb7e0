"""Joining, merging, revoking and leaving with tokens, among devices in one event loop."""

import functools
import logging
import time
from random import Random
from types import SimpleNamespace

import pytest
from msgspec import structs

from coeld.agent.joining import tokens, unattended
from coeld.agent.joining.token_search import JoinerInfo, exchange
from coeld.errors import BadRequest
from coeld.host.disk_threads import flush_state_writes
from coeld.trust import swarm_key
from coeld.trust.join_token import Token, new_token
from lab.waiting import until_async
from tests.harness.joining import HOST, Device, Home, minted, united
from tests.harness.seeds import seeds

DAY_S = 86_400


async def two_members(house: Home) -> tuple[Device, Device, Token]:
    first = house.device("first").start()
    token = await minted(first)
    second = house.device("second").start(token=token.text)
    await united(first, second)
    return first, second, token


def found(device: Device, token: Token, age_s: int = 0, name: str = "home") -> str:
    """Give a device a swarm of its own; returns its key."""
    key = swarm_key.founded(name, token, token.created_at + age_s)
    swarm_key.write(device.folder, key)
    return key.key


def test_devices_that_start_together_form_one_swarm(run, caplog: pytest.LogCaptureFixture) -> None:
    token = new_token(time.time(), 3600, founds=True)
    caplog.set_level(logging.DEBUG)

    async def scenario(house: Home) -> None:
        devices = [house.device(name) for name in "abc"]
        settings = {"token": token.text, "neighbours": tuple(d.address for d in devices)}
        await united(*(device.start(**settings) for device in devices))
        assert [device.restarts for device in devices] == [1, 1, 1]
        await devices[0].stop()
        stored = swarm_key.read(devices[0].folder)
        await united(devices[0].start(**settings), *devices)
        kept = swarm_key.read(devices[0].folder)  # a merge under way may still add a neighbour
        assert structs.replace(kept, neighbours=stored.neighbours) == stored
        assert {*stored.neighbours} <= {*kept.neighbours}

    run(scenario)
    assert token.id in caplog.text
    assert token.text[12:40] not in caplog.text
    assert token.record.password not in caplog.text


@pytest.mark.parametrize("seed", seeds(range(20), quick=1))
def test_all_end_in_the_oldest_swarm_however_they_know_of_each_other(run, seed: int) -> None:
    token, rng = new_token(time.time(), 3600, founds=True), Random(seed)

    async def scenario(house: Home) -> None:
        devices = [house.device(name) for name in "abcde"]
        ages = rng.sample(range(5), 5)
        keys = [
            found(d, token, age, rng.choice("xxy")) for d, age in zip(devices, ages, strict=True)
        ]
        neighbours: dict[Device, list[str]] = {device: [] for device in devices}
        for index, device in enumerate(devices[1:], 1):  # a random tree, each edge known at one end
            one, other = rng.sample([device, rng.choice(devices[:index])], 2)
            neighbours[one].append(other.address)
        await united(*(d.start(neighbours=tuple(neighbours[d])) for d in devices))
        assert devices[0].key == keys[ages.index(0)]

    run(scenario)


def test_a_member_that_joined_by_code_follows_its_swarm(run) -> None:
    token = new_token(time.time(), 3600, founds=True)

    async def scenario(house: Home) -> None:
        older, younger, guest = map(house.device, ("older", "younger", "guest"))
        key, _ = found(older, token), found(younger, token, 1)
        code = (await younger.start().post("/invite"))["code"]
        await guest.start().post("/join", code=code, at=younger.address)
        await united(younger, guest)
        await united(older.start(neighbours=(younger.address,)), younger, guest)
        assert guest.key == key

    run(scenario)


@pytest.mark.parametrize("reason", ["existed before", "expired", "revoked"])
def test_a_token_holder_cannot_take_over_a_swarm(run, reason: str) -> None:
    async def scenario(house: Home) -> None:
        member = house.device("member")
        if reason == "existed before":
            token = await minted(member.start())
        else:
            token = new_token(time.time() - 100, 50 if reason == "expired" else 3600, founds=True)
            found(member, token, 10)
            await united(member.start())
        if reason == "revoked":
            await member.post("/tokens/revoke", id=token.id)
        key, rival = member.key, structs.replace(swarm_key.founded("home", token, 0), rank="")
        offer = exchange((HOST, member.port), token.record, JoinerInfo("rival", rival))
        if reason == "existed before":
            await offer
        else:
            with pytest.raises(BadRequest, match=reason):
                await offer
        assert member.key == key

    run(scenario)


def test_any_member_admits_lists_and_revokes(run) -> None:
    async def scenario(house: Home) -> None:
        first, second, _ = await two_members(house)
        token = await minted(first)
        await first.stop()
        third = house.device("third").start(token=token.text)
        await united(second, third)
        assert (await third.post("/tokens/revoke", id=token.id))["revoked"] == token.id
        listed = (await second.post("/tokens/list"))["tokens"]
        assert {each["id"]: each["state"] for each in listed}[token.id] == "revoked"
        first.start()  # it has missed the revocation
        await until_async(lambda: first.members.key.token(token.id).state == "revoked")
        await until_async(lambda: not first.advice)
        late = house.device("late").start(token=token.text)
        await until_async(lambda: "is revoked" in late.advice)
        assert late.key is None

    run(scenario)


def test_a_removed_device_is_not_readmitted_even_with_a_wiped_state(run) -> None:
    token = new_token(time.time(), 3600, founds=True)

    async def scenario(house: Home) -> None:
        first, second, stolen, wiped = map(house.device, ("first", "second", "stolen", "wiped"))
        await united(first.start(token=token.text))
        settings = {"token": token.text, "neighbours": (first.address, second.address)}
        await united(first, second.start(**settings), stolen.start(**settings))
        assert (await first.post("/remove", device="stolen"))["revoked_tokens"] == [token.id]
        await united(first, second)
        await first.stop()
        wiped.start(**settings)
        await until_async(lambda: "revoked" in wiped.advice)
        assert stolen.network().excluded_by == "first"
        assert wiped.key is None
        assert stolen.key != second.key

    run(scenario)


def test_a_device_that_has_left_returns_only_when_told(run) -> None:
    async def scenario(house: Home) -> None:
        first, second, token = await two_members(house)
        await second.post("/leave")
        assert first.members.roster.members == []
        await second.stop()
        second.start(token=token.text)
        await until_async(lambda: "has left" in second.advice)
        assert second.key is None
        for _ in range(2):
            assert await second.post("/join", token=token.text) == {"swarm": "home"}
        await united(first, second)

    run(scenario)


def test_a_device_waits_for_its_token_file_and_for_a_member(run, monkeypatch) -> None:
    monkeypatch.setattr(unattended, "QUIET_S", 0.05)

    async def scenario(house: Home) -> None:
        first, path = house.device("first").start(), house.folder / "token"
        token = await minted(first)
        await first.stop()
        second = house.device("second").start(token_file=str(path))
        await until_async(lambda: "cannot be read" in second.advice)
        path.write_text(token.text)
        await until_async(lambda: "no member" in second.advice)
        assert second.key is None  # a token of a running swarm founds none
        await united(first.start(), second)
        assert second.advice == ""

    run(scenario)


def test_an_expired_token_founds_nothing_and_a_member_keeps_its_key(run) -> None:
    token = new_token(time.time() - 100, 50, founds=True)

    async def scenario(house: Home) -> None:
        member, new = house.device("member"), house.device("new").start(token=token.text)
        key = found(member, token)
        await united(member.start(token=token.text))
        await until_async(lambda: "is expired" in new.advice)
        assert (member.key, member.advice, new.key) == (key, "", None)

    run(scenario)


def test_a_token_expires_on_a_clock_that_stays_in_1970(run, monkeypatch) -> None:
    token = new_token(time.time(), 3600, founds=True)
    clock = SimpleNamespace(time=lambda: 5.0, monotonic=lambda: 0.0)
    monkeypatch.setattr(tokens, "time", clock)

    async def scenario(house: Home) -> None:
        member = house.device("member")
        key = found(member, token)
        await united(member.start())
        join = functools.partial(exchange, (HOST, member.port), token.record, JoinerInfo("new"))
        assert (await join()).key == key
        clock.monotonic = lambda: 3600.0
        with pytest.raises(BadRequest, match="expired"):
            await join()
        await flush_state_writes()
        assert swarm_key.read(member.folder).token(token.id).password == ""

    run(scenario)


@pytest.mark.parametrize(
    ("others_days", "dated_days"), [((3,), 3), ((-3,), 0), ((3, 3), 3), ((-3, -3), -3), ((0, 9), 0)]
)
def test_a_token_lasts_its_lifetime_despite_a_wrong_clock(
    run, monkeypatch, others_days: tuple[int, ...], dated_days: int
) -> None:
    began_s, passed_s = time.time(), 0
    clock = SimpleNamespace(time=lambda: began_s + passed_s, monotonic=lambda: passed_s)
    monkeypatch.setattr(tokens, "time", clock)

    async def scenario(house: Home) -> None:
        nonlocal passed_s
        member = house.device("member")
        member.others_s = lambda: [clock.time() + days * DAY_S for days in others_days]
        token = await minted(member.start())
        assert token.created_at == int(began_s) + dated_days * DAY_S
        assert await state_of(member) == "valid"
        passed_s = DAY_S - 2
        assert await state_of(member) == "valid"
        passed_s = DAY_S
        assert await state_of(member) == "expired"

    run(scenario)


def test_only_most_clocks_end_a_token_for_all_members(run, monkeypatch) -> None:
    async def scenario(house: Home) -> None:
        ahead, other, _ = await two_members(house)
        token = await minted(ahead)
        await other.stop()
        clock = SimpleNamespace(time=lambda: time.time() + 2 * DAY_S, monotonic=time.monotonic)
        monkeypatch.setattr(tokens, "time", clock)
        for others_s, shown, shared in (
            ([], "expired", "valid"),
            ([time.time()], "valid", "valid"),
            ([time.time(), clock.time()], "expired", "expired"),
        ):
            ahead.others_s = others_s.copy
            assert await state_of(ahead, token.id) == shown
            assert ahead.members.key.token(token.id).state == shared

    run(scenario)


def test_a_new_device_whose_clock_is_ahead_ends_no_token(run, monkeypatch) -> None:
    """It has the key before it has heard of any member."""

    async def scenario(house: Home) -> None:
        member, new = house.device("member"), house.device("new")
        token = await minted(member.start())
        swarm_key.write(new.folder, member.members.key)
        await member.stop()
        clock = SimpleNamespace(time=lambda: time.time() + 2 * DAY_S, monotonic=time.monotonic)
        monkeypatch.setattr(tokens, "time", clock)
        assert await state_of(new.start()) == "expired"
        assert new.members.key.token(token.id).state == "valid"

    run(scenario)


async def state_of(member: Device, token_id: str = "") -> str:
    listed = (await member.post("/tokens/list"))["tokens"]
    return next(each["state"] for each in listed if token_id in ("", each["id"]))


def test_the_public_id_of_a_token_admits_nobody(run) -> None:
    async def scenario(house: Home) -> None:
        member = house.device("member").start()
        token = await minted(member)
        guess = structs.replace(token.record, password="0" * 32)
        with pytest.raises(BadRequest, match="wrong"):
            await exchange((HOST, member.port), guess, JoinerInfo("new"))

    run(scenario)
