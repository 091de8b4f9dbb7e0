"""Applies the rule of coeld.trust.accounts on the event loop, which must not wait for a disk."""

import asyncio
import socket
from functools import partial
from typing import Final

from coeld.host.socket_owner import caller_uid, listener_uid
from coeld.trust.accounts import LocalAccounts, is_own

LOOKUP_S: Final = 0.25
"""If looking up an account takes longer, its last verdict stands."""
VERDICTS_MAX: Final = 256


class AccountCheck:
    """Looks up an account's groups each time that it asks, so a change applies at once."""

    def __init__(self, rule: LocalAccounts) -> None:
        self.rule = rule
        self._verdicts: dict[int, bool] = {}
        self._lookups: dict[int, asyncio.Future[bool]] = {}
        """Each account has at most one, so a stalled disk does not take all threads."""

    async def admits_caller(self, sock: socket.socket) -> bool:
        """Judge the other end of an accepted connection."""
        return await self._admits(caller_uid(sock))

    async def admits_listener(self, sock: socket.socket) -> bool:
        """Judge the other end of a connection that this process has opened."""
        return await self._admits(listener_uid(sock))

    async def _admits(self, uid: int | None) -> bool:
        if uid is None or is_own(uid):
            return uid is not None
        if (lookup := self._lookups.get(uid)) is None:
            loop = asyncio.get_running_loop()
            lookup = self._lookups[uid] = loop.run_in_executor(None, self.rule.admits, uid)
            lookup.add_done_callback(partial(self._note, uid))
        last = self._verdicts.get(uid)
        await asyncio.wait((lookup,), timeout=None if last is None else LOOKUP_S)
        return lookup.result() if lookup.done() else bool(last)

    def _note(self, uid: int, lookup: "asyncio.Future[bool]") -> None:
        del self._lookups[uid]
        if len(self._verdicts) >= VERDICTS_MAX:
            self._verdicts.clear()
        self._verdicts[uid] = lookup.result()
