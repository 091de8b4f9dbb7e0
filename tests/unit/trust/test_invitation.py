"""Codes that people read and type, and what happens to those who guess."""

import asyncio

import pytest

from coeld.errors import BadRequest
from coeld.trust import JOIN
from coeld.trust.handshake import Channel
from coeld.trust.invitation import Invitation, accept, new_code, read_code
from tests.harness.invitations import KEY, inviting, wrong


def test_a_code_is_read_as_it_was_meant() -> None:
    code = new_code()
    words = code.split("-")
    assert read_code(" ".join(words)) == read_code(f" {code.upper()}. ") == code
    assert read_code("".join(words[:3][:1]) + " " + ", ".join(words[1:])) == code
    for typed, named in (("maple-otter-river", "three words"), ("mapel-otter-river-42", "mapel")):
        with pytest.raises(BadRequest, match=named):
            read_code(typed)


def test_one_device_gets_the_key_and_the_next_does_not() -> None:
    async def scenario() -> None:
        invitation = Invitation(KEY)
        async with inviting(invitation) as port:
            assert await accept("127.0.0.1", port, invitation.code, "pi-2") == KEY
            assert invitation.taken == "pi-2"
            with pytest.raises(BadRequest, match="taken"):
                await accept("127.0.0.1", port, invitation.code, "pi-3")

    asyncio.run(scenario())


def test_three_wrong_codes_end_an_invitation_also_at_once() -> None:
    async def scenario() -> None:
        invitation = Invitation(KEY)
        async with inviting(invitation) as port:
            guess = wrong(invitation.code)
            async with asyncio.TaskGroup() as group:
                tries = [
                    group.create_task(_refusal(accept("127.0.0.1", port, guess, "thief")))
                    for _ in range(6)
                ]
            refused = [each.result() for each in tries]
            assert sum("is wrong" in why for why in refused) == 2
            assert sum("is over" in why for why in refused) == 4
            assert "is over" in await _refusal(accept("127.0.0.1", port, invitation.code, "late"))

    asyncio.run(scenario())


def test_an_invitation_expires_and_who_leaves_half_way_costs_no_try() -> None:
    async def scenario() -> None:
        invitation = Invitation(KEY)
        async with inviting(invitation) as port:
            for sent in (b"", b"{}\n", b'{"spake": "00"}\n', b"\xff" * 70_000, b"[" * 5000 + b"\n"):
                reader, writer = await asyncio.open_connection("127.0.0.1", port)
                writer.write(JOIN + sent)
                writer.write_eof()
                await reader.read()
                writer.close()
            assert (invitation.wrong, invitation.over) == (0, "")
            invitation.ends_at = 0.0
            assert "expired" in await _refusal(accept("127.0.0.1", port, invitation.code, "late"))

    asyncio.run(scenario())


def test_a_number_that_is_not_on_the_curve_is_nonsense_like_any_other() -> None:
    async def scenario() -> None:
        channel = Channel(asyncio.StreamReader(), None)
        with pytest.raises(ValueError, match="no message of SPAKE2"):
            await Invitation(KEY).handle_join(channel, {"spake": "4102" + "00" * 31})

    asyncio.run(scenario())


async def _refusal(joining: object) -> str:
    with pytest.raises(BadRequest) as refused:
        await joining
    return str(refused.value)
