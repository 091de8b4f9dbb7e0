"""Finding an inviting device that has several addresses, of which some lead elsewhere."""

import asyncio
import contextlib
import socket

import pytest

from coeld.agent.joining import search
from coeld.agent.joining.search import Service, join, survey
from coeld.errors import BadRequest
from coeld.host.tcp import Address
from coeld.trust.invitation import Invitation
from lab.daemons.driver import free_ports
from tests.harness.invitations import KEY, inviting, wrong


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("ROUND_S", "GRACE_S", "OTHERS_S"):
        monkeypatch.setattr(search, name, 0.05)


def announce(monkeypatch: pytest.MonkeyPatch, ports: list[int]) -> None:
    async def services(_browser: search.Browser) -> list[Service]:
        return [Service({}, tuple(("127.0.0.1", port) for port in ports))]

    monkeypatch.setattr(search.Browser, "services", services)


def test_a_wrong_code_costs_one_try_however_many_addresses_there_are(monkeypatch) -> None:
    invitation = Invitation(KEY, "maple-otter-river-42")
    unrelated = Invitation(KEY, "maple-otter-river-43")

    async def scenario() -> None:
        async with contextlib.AsyncExitStack() as stack:
            ports = [
                await stack.enter_async_context(inviting(each))
                for each in (unrelated, invitation, invitation, invitation)
            ]
            announce(monkeypatch, [*free_ports(1), *ports])
            with pytest.raises(BadRequest, match="2 more tries"):
                await join(wrong(invitation.code), "", "new")
            assert (await join(invitation.code, "", "new")).key == KEY.key

    asyncio.run(scenario())
    assert (invitation.wrong, invitation.taken, unrelated.wrong) == (1, "new", 0)


def test_a_name_stands_for_all_its_addresses_except_this_devices_own(monkeypatch) -> None:
    hosts = "127.0.0.2", "127.0.0.3"
    resolve, asked, all_asked = socket.getaddrinfo, set(), asyncio.Event()

    def getaddrinfo(host: str, *arguments: int, **options: int) -> list:
        if host == "unknown.test":
            raise socket.gaierror
        named = hosts if host == "swarm.test" else [host]
        return [found for each in named for found in resolve(each, *arguments, **options)]

    async def ask(address: Address) -> Address:
        if address[1] == 3:
            await asyncio.Event().wait()  # a dead address delays nobody
        asked.add(address[0])
        if asked == {*hosts}:
            all_asked.set()
        await all_asked.wait()  # the first answer starts the grace period, and resolving takes time
        return address

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    places = [("swarm.test", port) for port in (1, 2, 3)] + [("unknown.test", 1), (hosts[0], 1)]
    assert sorted(asyncio.run(survey(places, ask, own_port=2))) == [(host, 1) for host in hosts]
