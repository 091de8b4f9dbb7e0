"""Which accounts count as local, and that looking them up does not hold up the event loop."""

import asyncio
import os
import threading
from pathlib import Path

import pytest

from coeld.agent.api.server.sockets import open_unix
from coeld.agent.support import account_check
from coeld.agent.support.account_check import AccountCheck
from coeld.agent.support.http_client import HttpPeer, request
from coeld.trust.accounts import LocalAccounts
from tests.harness.accounts import OTHER, connection_of, first_bytes, listener_of, needs_root

pytestmark = needs_root
NO_USER = 54321


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """Returns a socket file of root and OTHER's group."""
    open_unix(path := tmp_path / "s").close()
    os.chown(path, 0, OTHER.pw_gid)
    return path


def test_root_and_the_sockets_group_are_admitted(path: Path) -> None:
    admits = LocalAccounts(str(path)).admits
    assert [*map(admits, (0, OTHER.pw_uid, 65534, NO_USER, None))] == [True, True, *[False] * 3]


def test_the_daemons_user_is_admitted_without_a_name_or_a_socket(tmp_path: Path) -> None:
    admits = LocalAccounts(str(tmp_path / "gone")).admits
    assert not admits(NO_USER)
    os.seteuid(NO_USER)
    try:
        assert admits(NO_USER)
        assert admits(0)
    finally:
        os.seteuid(0)


@pytest.mark.parametrize(
    "change",
    [
        lambda path: os.chown(path, 0, 0),
        lambda path: os.chown(path, OTHER.pw_uid, -1),
        lambda path: path.chmod(0o600),
        Path.unlink,
    ],
    ids=["another group", "planted", "closed to its group", "deleted"],
)
def test_the_group_counts_only_while_it_may_use_the_daemons_socket(path: Path, change) -> None:
    change(path)
    assert not LocalAccounts(str(path)).admits(OTHER.pw_uid)


class StallingAccounts:
    def __init__(self, path: Path) -> None:
        self._rule = LocalAccounts(str(path))
        self.works, self.lookups = threading.Event(), []

    def admits(self, uid: int | None) -> bool:
        self.lookups.append(uid)
        assert self.works.wait(60)
        return self._rule.admits(uid)


def test_while_the_disk_stalls_the_last_verdict_stands(path: Path, monkeypatch) -> None:
    monkeypatch.setattr(account_check, "LOOKUP_S", 0.01)
    check = AccountCheck(rule := StallingAccounts(path))

    async def admitted(uid: int) -> bool:
        with (
            listener_of(0) as listener,
            connection_of(uid, *listener.getsockname()),
            listener.accept()[0] as served,
        ):
            return await check.admits_caller(served)

    async def main() -> None:
        first = asyncio.create_task(admitted(OTHER.pw_uid))
        assert not (await asyncio.wait([first], timeout=0.05))[0]
        assert await admitted(0)
        rule.works.set()
        assert await first
        rule.works.clear()
        assert all([await admitted(OTHER.pw_uid) for _ in range(3)])
        rule.works.set()

    asyncio.run(main())
    assert rule.lookups == [OTHER.pw_uid] * 2


def test_no_request_is_sent_to_another_accounts_server() -> None:
    with listener_of(OTHER.pw_uid) as listener:
        peer = HttpPeer(*listener.getsockname(), accounts=AccountCheck(LocalAccounts("")))
        with pytest.raises(PermissionError):
            asyncio.run(asyncio.wait_for(request(peer, "/table", 100, b"secret"), 10))
        assert first_bytes(listener) == b""
