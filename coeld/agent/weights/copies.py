"""Finds out which files of a model would be lost if this device removed it.

A device lists a model as soon as it has the manifest, and often stores only its share of the
weights. So each holder is asked for its files.
"""

import asyncio
import contextlib
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from coeld.agent.support.http_client import HttpPeer, request
from coeld.errors import FetchFailed, UnknownModel
from coeld.host.small_files import text
from coeld.ids import ModelHash
from coeld.state_files import FILE_BYTES_MAX
from coeld.store.damage import files_of, installed
from coeld.store.manifest import Manifest
from coeld.store.store import Store
from coeld.wire.demand import Installed

PATH: Final = "/files"
BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")


class Inventory(Struct, frozen=True):
    """Lists the files of one version of a model in one store, by their sha256."""

    store: str
    """It is equal for daemons on one machine that share their store."""
    files: frozenset[str]
    held: frozenset[str]


class Copies(Struct, frozen=True):
    """Describes what the other running members have of a model."""

    files: int = 0
    only_here: int = 0
    """This device has this number of files that none of them has reported."""
    is_complete_elsewhere: bool = False
    """Together, they have all files."""


def inventory(store: Store, name: str, model: ModelHash) -> Inventory:
    """Call it in a thread. Raises ModelError, OSError."""
    manifest = installed(store, name)
    if isinstance(manifest, Manifest):
        manifest = store.version(name, model)
    if manifest is None or manifest.hash != model:
        raise UnknownModel(f"version {model} of {name!r} is not in {store.root}.")
    files, refs = files_of(store, manifest)
    held = frozenset(ref.sha256 for ref in refs if files.has(ref))
    return Inventory(_identity(store), frozenset(ref.sha256 for ref in refs), held)


async def find_copies(
    store: Store, own: Installed | None, wanted: Installed, holders: Sequence[HttpPeer]
) -> Copies:
    """`holders` have `wanted`, which is `own` or an update of it. `own` is None if this device's
    manifest is damaged. A holder that does not answer counts as having nothing. Raises ModelError,
    OSError."""
    here = await asyncio.to_thread(_own_inventory, store, own)
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(_ask(holder, wanted), name="inventory") for holder in holders]
    replies = (task.result() for task in tasks)
    others = [each for each in replies if each and each.store != here.store]
    files = {sha256 for each in others for sha256 in each.files}
    if not others or (own and own.release == wanted.release):  # else only the update matters
        files |= here.files
    lacking = files.difference(*(each.held for each in others))
    return Copies(len(files), len(lacking & here.held), bool(others) and not lacking)


def _own_inventory(store: Store, own: Installed | None) -> Inventory:
    if own:
        return inventory(store, own.name, own.release.model)
    return Inventory(_identity(store), frozenset(), frozenset(store.blob_names()))


async def _ask(holder: HttpPeer, model: Installed) -> Inventory | None:
    with contextlib.suppress(OSError, FetchFailed, msgspec.DecodeError):
        target = f"{PATH}/{model.release.model}?name={model.name}"
        return msgspec.json.decode(await request(holder, target, FILE_BYTES_MAX), type=Inventory)
    return None


def _identity(store: Store) -> str:
    stat = store.root.stat()
    return f"{text(BOOT_ID).strip()} {stat.st_dev} {stat.st_ino}"
