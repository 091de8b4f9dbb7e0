"""Repairs this device's files while the daemon runs, and reports what it cannot repair.

State files and manifests are checked at the start and whenever they change. A *scrub* reads all
weights: slowly, once a week, and at full speed after any damage was seen, since a failing card
rarely damages one file alone. What has no spare copy comes from other devices (`replication.py`).
"""

import asyncio
import contextlib
import logging
import os
import threading
import time
from collections.abc import Callable
from typing import Final

from coeld.agent.repair.file_check import Damage, FileCheck
from coeld.agent.repair.replication import Replication
from coeld.agent.support.tasks import aligned_delay_s, wait_at_most
from coeld.diagnosis.storage import DAMAGED
from coeld.errors import ModelError
from coeld.host.disk_threads import in_state_thread
from coeld.host.places import Places
from coeld.host.small_files import read_cached, write_cached
from coeld.settings.config import Config
from coeld.state_files import SPARE_SUFFIX
from coeld.store.folders import is_read_only
from coeld.store.integrity.scrub import abandoned_transfers, remove_leftovers, scrub_weights
from coeld.store.store import Store, free_bytes
from coeld.swarm.events import Event, StorageChecked
from coeld.wire.records import PATH_CHARS_MAX
from coeld.wire.status_host import DamageStatus, StorageStatus

POLL_S: Final = 4.0
"""The small files and the state of the disks are checked for changes this often."""
RETRY_S: Final = 60.0
"""A repair that a busy store or an I/O error has put off is tried again after this long."""
SCRUB_GAP_S: Final = 600.0
"""No routine scrub begins sooner after the start. No two scrubs are closer than this."""
SCRUB_S: Final = 7 * 24 * 3600.0
SCRUB_FILE: Final = "scrub.json"
"""This state file has the time at which the last scrub ended."""
SCRUB_BYTES_PER_S: Final = 10e6
"""A routine scrub leaves most of a memory card's bandwidth to requests."""
LEFTOVER_S: Final = 24 * 3600.0
"""An interrupted transfer can be resumed for this long."""
STATE_BYTES: Final = 1_000_000
"""A disk with less room than this is full, whatever its reserve."""

log = logging.getLogger(__name__)


class SelfRepair:
    """Works while `run` runs."""

    def __init__(
        self, where: Places, config: Config, replication: Replication, emit: Callable[[Event], None]
    ) -> None:
        self._reserve_bytes = config.device.disk_reserve_bytes
        self._has_disk_cache = bool(config.engine.prefix_cache_disk_mb)
        self._state_dir, self._store_dir = where.state_dir, where.store_dir
        self._replication, self._emit = replication, emit
        self._damaged: list[Damage] = []
        self._rejected_edit = ""
        self._edit_models: frozenset[str] = frozenset()
        """The last check has allowed an edit of the aliases to name these models."""
        self._read_only = ""
        """This folder is on a read-only disk."""
        self._full = ""
        """This folder is on a full disk."""
        self._reported = StorageChecked()
        self._damage_seen = asyncio.Event()
        self._last_load_error = ""

    def status(self) -> StorageStatus:
        damaged = [DamageStatus(*each) for each in self._unrepaired()]
        return StorageStatus(
            self._read_only, damaged, self._full, self._reserve_bytes, self._rejected_edit
        )

    def load_failed(self, error: str) -> None:
        """Starts a scrub if the engine has met damage that it had not met before."""
        if DAMAGED in error and error != self._last_load_error:
            self._last_load_error = error
            self._damage_seen.set()

    async def run(self) -> None:
        """Works until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._replication.run(), name="replication")
            group.create_task(self._scrub_regularly(), name="scrub")
            await self._watch()

    async def _watch(self) -> None:
        checked, retry_at_s = None, float("inf")
        while True:
            self._read_only, self._full, stamps = await asyncio.to_thread(
                lambda: (self._read_only_folder(), self._full_folder(), self._stamps())
            )
            may_apply = self._rejected_edit and self._replication.swarm_models != self._edit_models
            if stamps != checked or may_apply or time.monotonic() >= retry_at_s:
                checked, is_complete = stamps, await self._check_small_files()
                retry_at_s = float("inf") if is_complete else time.monotonic() + RETRY_S
            self._report()
            await asyncio.sleep(aligned_delay_s(POLL_S, phase_s=1.5))

    def _read_only_folder(self) -> str:
        return str(next(filter(is_read_only, (self._state_dir, self._store_dir)), ""))

    def _full_folder(self) -> str:
        """The state directory may be on a disk of its own, which needs the reserve only if the
        disk cache writes there."""
        cache_reserve = self._reserve_bytes if self._has_disk_cache else 0
        reserves = (self._store_dir, self._reserve_bytes), (self._state_dir, cache_reserve)
        for folder, reserve in reserves:
            with contextlib.suppress(OSError):  # the library reports an unreadable store
                if free_bytes(folder) < max(reserve, STATE_BYTES) and not is_read_only(folder):
                    return str(folder)
        return ""

    def _stamps(self) -> dict[str, int]:
        """Returns the times of change of state files, manifests and embedding models' folders."""
        store, found = self._store_dir, {}
        encoders = f"{store}/encoders"
        for folder in self._state_dir, store, f"{store}/models", encoders:
            with contextlib.suppress(OSError), os.scandir(folder) as entries:
                for entry in entries:
                    is_state = "." not in entry.name or entry.name.endswith((".json", SPARE_SUFFIX))
                    if (is_state and entry.is_file()) or folder == encoders:
                        found[entry.path] = entry.stat().st_mtime_ns
        return found

    async def _check_small_files(self) -> bool:
        """Returns whether all possible repairs were made."""
        self._edit_models = self._replication.swarm_models
        check = FileCheck(fix=True, keeps_edits=True, elsewhere=self._edit_models)
        await in_state_thread(check.state, self._state_dir)
        with contextlib.suppress(ModelError, OSError):  # the library reports an unreadable store
            await asyncio.to_thread(check.store, Store(self._store_dir))
            await self._replication.find_incomplete_encoders()
        if check.repaired or {*check.damaged} - {*self._damaged}:
            self._damage_seen.set()
        if check.rejected_edit not in ("", self._rejected_edit):
            log.warning("%s", check.rejected_edit)
        self._damaged, self._rejected_edit = check.damaged, check.rejected_edit
        self._replication.damaged_manifests = {each.model for each in check.damaged if each.model}
        return check.is_complete

    def _unrepaired(self) -> list[Damage]:
        manifests = self._replication.damaged_manifests
        small = [
            each
            for each in self._damaged
            if not each.model
            or (each.model in manifests and not self._replication.can_fetch(each.model))
        ]
        return small + self._replication.lost_files()

    def _report(self) -> None:
        path = next((each.path for each in self._unrepaired()), "")
        printable = "".join(filter(str.isprintable, path))[-PATH_CHARS_MAX:]
        report = StorageChecked(bool(self._read_only), printable, bool(self._full))
        if report != self._reported:
            self._reported = report
            self._emit(report)

    async def _scrub_regularly(self) -> None:
        await wait_at_most(self._damage_seen, SCRUB_GAP_S)
        await wait_at_most(self._damage_seen, await in_state_thread(self._until_due_s))
        while True:
            try:
                await in_state_thread(self._note_scrub, None)  # it stays due through a restart
                await self._scrub()
                await in_state_thread(self._note_scrub, time.time())
            except (ModelError, OSError) as exc:
                log.warning("the store's files could not all be checked: %s", exc)
            self._damage_seen.clear()
            await asyncio.sleep(SCRUB_GAP_S)
            await wait_at_most(self._damage_seen, SCRUB_S)

    def _until_due_s(self) -> float:
        """Call it some time after the start, when a board without a clock has been told the time. A
        scrub is due at once if the last one is unknown, or lies in the future."""
        last_s = read_cached(self._state_dir / SCRUB_FILE, {"store": str(self._store_dir)})
        age_s = time.time() - last_s if isinstance(last_s, float) else SCRUB_S
        return SCRUB_S - age_s if 0 <= age_s < SCRUB_S else 0.0

    def _note_scrub(self, at_s: float | None) -> None:
        write_cached(self._state_dir / SCRUB_FILE, {"store": str(self._store_dir)}, at_s)

    async def _scrub(self) -> None:
        store, cancelled = Store(self._store_dir), threading.Event()

        def pace(size_bytes: int) -> None:
            if cancelled.wait(0 if self._damage_seen.is_set() else size_bytes / SCRUB_BYTES_PER_S):
                raise InterruptedError

        try:
            count, damaged = await asyncio.to_thread(scrub_weights, store, pace)
        finally:
            cancelled.set()
        if count:
            log.info("checked %d weight files: %d damaged", count, sum(map(len, damaged.values())))
        await self._replication.scrubbed(damaged)
        await self._check_small_files()  # a card's own damage changes no file time
        if not self._read_only:
            await asyncio.to_thread(remove_leftovers, store, abandoned_transfers, LEFTOVER_S)
