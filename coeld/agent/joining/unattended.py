"""Joins with the token in a device's settings, while the device has no key, and only once.

After `coeld leave` the token is usually still in the settings. The ids of the swarm's tokens are
therefore kept in the state directory, and the device does not join with them by itself again.
"""

import asyncio
import contextlib
import logging
import time
from pathlib import Path
from typing import Final

from coeld import state_files
from coeld.agent.joining.state import SwarmState
from coeld.agent.shared_state.replica import Replica
from coeld.diagnosis.absence import SEARCHING
from coeld.errors import BadRequest, ModelError
from coeld.host import saved_prompts
from coeld.host.disk_threads import import_in_thread
from coeld.settings.network import SwarmSettings
from coeld.trust import join_token
from coeld.trust.join_token import Token
from coeld.trust.swarm_key import SwarmKey
from coeld.wire.shared_table import SharedTable

USED_FILE: Final = "used-tokens"
"""This file has one id per line."""
USED_MAX: Final = 256
RETRY_S: Final = 1.0
QUIET_S: Final = 10.0
"""A search may take this long before it is reported."""

log = logging.getLogger(__name__)


def configured_token(swarm: SwarmSettings) -> Token:
    """Raises BadRequest."""
    if swarm.token:
        return join_token.parse(swarm.token, "swarm.token")
    return join_token.read_file(swarm.token_file)


def already_joined(key: SwarmKey | None, token: Token | None) -> SwarmKey | None:
    """Return `key` if it is of the token's swarm, so that joining again changes nothing; None if
    the device has no key. Raises BadRequest if it is in another swarm."""
    if key and not (token and key.token(token.id)):
        raise BadRequest(f"this device is in the swarm {key.name!r}: run `coeld leave` first.")
    return key


def leave(state_dir: Path, replica: Replica) -> SharedTable:
    """Delete the saved prompts and the key, and return the last table. The caller clears the
    roster. Raises BadRequest, OSError."""
    key, table = replica.key, replica.table
    if key is None:
        raise BadRequest("this device is in no swarm that it could leave.")
    ids = [record.id for record in key.tokens]
    if key.founded_by:
        ids.append(key.founded_by)
    if ids:
        used = list(dict.fromkeys(_used(state_dir) + ids))[-USED_MAX:]
        state_files.write(state_dir / USED_FILE, "\n".join(used).encode())
    saved_prompts.clear(state_dir)  # first, so that a power cut cannot skip it
    replica.replace_key(None)
    return table


async def join(state: SwarmState) -> None:
    """Keep trying the configured token until this device has a key. A token file is read for each
    attempt, because it may be written or replaced after the start."""
    swarm = state.config.swarm
    if not (swarm.token or swarm.token_file):
        return
    if state.key is not None:
        await asyncio.to_thread(_explain_unused, swarm, state.key)
        return
    await import_in_thread("coeld.agent.joining.token_search")
    from coeld.agent.joining.search import ROUND_S
    from coeld.agent.joining.token_search import TokenSearch, not_found

    began, refused = time.monotonic(), None
    search = TokenSearch(swarm, state.name, state.config.network.mqtt_port)
    state.join_error = SEARCHING
    async with contextlib.aclosing(search):
        while state.key is None:
            token = None
            try:
                token = await asyncio.to_thread(configured_token, swarm)
                await asyncio.to_thread(_check_unused, state.state_dir, token)
                if (key := await search.attempt(token)) and await state.enter(key) is not None:
                    verb = "joined" if key.neighbours else "founded"
                    log.info("%s the swarm %r with the token %s", verb, key.name, token.id)
                elif not state.key and token != refused and time.monotonic() - began > QUIET_S:
                    state.report(not_found(token))
                await asyncio.sleep(ROUND_S)
            except (BadRequest, ModelError, OSError) as exc:
                refused = token
                if state.key is None:
                    state.report(f"cannot join: {exc}")
                await asyncio.sleep(RETRY_S)


def _check_unused(state_dir: Path, token: Token) -> None:
    if token.id in _used(state_dir):
        raise BadRequest(
            f"this device has left the swarm of the join token {token.id}. To return, run "
            "`coeld join --token-file FILE`, or give it a new token."
        )


def _explain_unused(swarm: SwarmSettings, key: SwarmKey) -> None:
    with contextlib.suppress(BadRequest):  # a member needs no token, not even a readable one
        if key.token(configured_token(swarm).id) is None:
            log.info("the join token is not used: this device is in the swarm %r", key.name)


def _used(state_dir: Path) -> list[str]:
    return state_files.read_words(state_dir / USED_FILE)
