"""Decides which accounts of this machine count as local: those that may use the API's unix socket.

Every user can reach a TCP port on loopback, and can listen on one. So the API applies this rule to
clients without a key, and a daemon without a swarm key applies it to its peers in both directions.
"""

import os
import pwd
import socket
import stat
from dataclasses import dataclass
from typing import Final

from coeld.host.socket_owner import listener_uid
from coeld.host.tcp import check_connected

NOT_LOCAL: Final = "the other end is no running program of an account that may use the socket"
"""A connection between daemons without a swarm key is refused with these words."""


@dataclass(frozen=True, slots=True)
class LocalAccounts:
    """Admits root, the daemon's user, and the members of the socket's group."""

    socket_path: str

    def admits(self, uid: int | None) -> bool:
        """None is an unknown owner. Unless `is_own(uid)`, this reads the disk and the user
        database, which may be on the network."""
        return uid is not None and (is_own(uid) or self._is_in_group(uid))

    def check_listener(self, sock: socket.socket) -> None:
        """Raise OSError unless `sock` has connected to a listener of an admitted account. It may
        block like `admits`."""
        check_connected(sock)
        if not self.admits(listener_uid(sock)):
            raise PermissionError(NOT_LOCAL)

    def _is_in_group(self, uid: int) -> bool:
        try:
            file, user = os.lstat(self.socket_path), pwd.getpwuid(uid)
            groups = os.getgrouplist(user.pw_name, user.pw_gid)
        except (OSError, KeyError):
            return False
        # In /tmp, anybody can put a file in the place of a socket that has been deleted.
        return is_own(file.st_uid) and bool(file.st_mode & stat.S_IWGRP) and file.st_gid in groups


def is_own(uid: int) -> bool:
    """Return whether this is root or the daemon's user."""
    return uid in (0, os.geteuid())
