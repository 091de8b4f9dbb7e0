"""Checks a removal before `coeld remove` replaces the swarm's key, which cannot be undone.

A mistyped name would leave the intended device in the swarm, and every member that is away loses
access together with the removed one. Both are refused unless the owner has asked for them. A name
that fits several devices is always refused.
"""

import difflib
import re
import time
from collections.abc import Sequence

from msgspec import Struct

from coeld.agent.joining.roster import RosterEntry
from coeld.errors import BadRequest


class Removal(Struct, frozen=True):
    """Forms the body of POST /remove."""

    device: str
    """This is a name or an id."""
    gone: bool = False
    """The device may be away."""
    unknown: bool = False
    """The device may be one that this one has never seen."""
    yes: bool = False
    """Other members that are away may be locked out."""
    only_gone: bool = False
    """Refuse, with the code "running", if the device is not away."""


def select(
    removal: Removal,
    present: Sequence[RosterEntry],
    away: Sequence[RosterEntry],
    own: Sequence[str],
) -> tuple[list[RosterEntry], list[RosterEntry]]:
    """Return the members to remove, and the others that will be locked out. `own` holds the name
    and id of this device. Raises BadRequest, with the code "lockout" if only `yes` is missing."""
    wanted = removal.device
    here, gone = ([m for m in group if wanted in (m.name, m.id)] for group in (present, away))
    if gone and (removal.gone or removal.unknown):
        removed = gone  # a replacement may already run under the lost device's name
    elif len(gone) == 1 and not here:
        raise BadRequest(f"{_described(gone[0])} is away. To remove it anyway, add --gone.")
    else:
        removed = here or gone
    if len(removed) > 1:
        choices = " or ".join(map(_described, removed))
        raise BadRequest(f"several devices are called {wanted!r}. Give the id of one: {choices}.")
    if removal.only_gone and here and not gone:
        raise BadRequest(f"{wanted} is not gone: it is running.", code="running")
    if not removed:
        _check_unknown(removal, [*present, *away], own)
    locked_out = [member for member in away if member not in removed]
    if locked_out and not removal.yes:
        raise BadRequest(
            f"removing {wanted!r} replaces the swarm's key, which also locks out the members that "
            f"are away: {', '.join(map(_described, locked_out))}. They would have to join again. "
            "Start them first, and check this device's network. The command asks for confirmation "
            "when it runs in a terminal.",
            code="lockout",
        )
    return removed, locked_out


def _check_unknown(removal: Removal, members: Sequence[RosterEntry], own: Sequence[str]) -> None:
    """Raises BadRequest unless the owner really means a device that is not in the list."""
    wanted = removal.device
    if wanted in own:
        raise BadRequest(
            f"{wanted!r} is this device. Run `coeld leave` here, or remove it on another member."
        )
    known = {word.lower(): word for member in members for word in (member.name, member.id) if word}
    similar = [known[word] for word in difflib.get_close_matches(wanted.lower(), known, 1)]
    is_id = re.fullmatch("[0-9a-f]{16}", wanted) and not similar
    if removal.unknown or (removal.gone and is_id):
        return
    names = ", ".join(sorted(member.name or member.id for member in members)) or "none"
    hint = f"; did you mean {similar[0]}?" if similar else f". Known members: {names}."
    raise BadRequest(
        f"no such device {wanted!r}{hint} Nothing was changed. To remove a lost device that this "
        "one has no record of, add --unknown."
    )


def _described(member: RosterEntry) -> str:
    seen = time.strftime("%Y-%m-%d %H:%M", time.localtime(member.last_seen))
    where = f" at {member.addresses[0]}" if member.addresses else ""
    state = f"last seen {seen}{where}" if member.last_seen else "locked out"
    return f"{member.name or 'a device'} (id {member.id}, {state})"
