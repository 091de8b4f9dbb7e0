"""Deletes saved prompts whose model or API key is gone, and all of them after leaving a swarm.

It compares the files with what is installed and valid now, instead of acting on a command. So it
also covers a member that was away, a power cut, and an answer that outlasts its key.
"""

import asyncio
import logging
from typing import Final

from coeld.agent.api.server.keys import Keys
from coeld.agent.assembly import Parts
from coeld.agent.support.tasks import aligned_delay_s
from coeld.host import saved_prompts

SWEEP_S: Final = 2.0

log = logging.getLogger(__name__)


class PromptSweeper:
    """Lasts as long as its parts. Start with `run`."""

    def __init__(self, parts: Parts) -> None:
        self._parts, self._state_dir = parts, parts.device.where.state_dir
        self._keys = Keys(parts.members.replica, parts.members.exchange.share)
        self._is_on = bool(parts.config.engine.prefix_cache_disk_mb)
        self._was_member = parts.members.key is not None
        self._swept: object = None
        """The last complete sweep was for these models, tenants and files."""
        self._has_warned = False

    async def run(self) -> None:
        """Sweep until cancelled, or until a cache that is turned off is gone."""
        while not await self.sweep() or self._is_on:  # noqa: ASYNC110 - the engine writes unannounced
            await asyncio.sleep(aligned_delay_s(SWEEP_S))

    async def finish(self) -> None:
        """Call this when the engine has ended, because it saves until then."""
        if self._is_on:
            await self.sweep()

    async def sweep(self) -> bool:
        """Return whether all that has to go is gone."""
        has_left = self._was_member and self._parts.members.key is None
        if has_left or not self._is_on:
            is_done = await asyncio.to_thread(saved_prompts.clear, self._state_dir)
        else:
            is_done = await asyncio.to_thread(self._keep_only, self._models(), self._keys.tenants)
        if not (is_done or self._has_warned):
            folder = self._state_dir / saved_prompts.FOLDER
            log.warning("saved prompts cannot be deleted from %s. Check its disk.", folder)
        self._has_warned = not is_done
        return is_done

    def _models(self) -> set[str] | None:
        """Return the installed models, with their older versions that still serve. None means that
        the store has not been read."""
        library = self._parts.models.library
        if not library.has_scanned or "" in library.errors:
            return None
        newest = {model.name: model.release.model for model in library.listed.models}
        serving = (slot.model for slot in self._parts.engine.slots if slot.name in newest)
        return {*newest.values(), *(model.model for model in serving if model)}

    def _keep_only(self, models: set[str] | None, tenants: frozenset[int]) -> bool:
        state = models, tenants, saved_prompts.stamp(self._state_dir)
        if state != self._swept and not saved_prompts.sweep(
            self._state_dir, lambda model: models is None or model in models, tenants.__contains__
        ):
            return False
        self._swept = state
        return True
