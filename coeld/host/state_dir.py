"""Keeps this device's identity in the state directory, which only one daemon may use.

`identity.json` holds the node id, generated once, and the incarnation, which is raised and flushed
to disk before anything is published: a restarted device always outranks its earlier runs. If the
file and its spare copy are damaged, the device gets a new id. The swarm then sees one device die
and another arrive, which costs one re-plan and is better than refusing to start.

A copy of the directory (a cloned SD card, a backup on a second machine) would duplicate the device.
So the file also records its directory and machine, and a copy gets a new id. If the hardware has no
unique names, that happens when the two devices meet (coeld.agent.bus.mqtt).

An id is the start of the sha256 of a public key whose private key never leaves the device, so a
certificate proves the id in an encrypted swarm (coeld.trust.credentials).
"""

import fcntl
import json
import logging
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from hashlib import sha256
from pathlib import Path
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct, structs

from coeld import state_files
from coeld.errors import StartError
from coeld.host.small_files import ROOT, number, text
from coeld.host.versioned import read_versioned
from coeld.ids import NodeId
from coeld.store.folders import is_read_only

VERSION: Final = 1
"""identity.json is written in this version."""

log = logging.getLogger(__name__)


class Identity(Struct, frozen=True):
    """Identifies this device and this run, as stored in `identity.json`."""

    node: Annotated[NodeId, Meta(pattern=r"\A[0-9a-f]{16}\Z")]
    incarnation: Annotated[int, Meta(ge=0, lt=1 << 53)]
    secret: Annotated[str, Meta(pattern=r"\A(?:[0-9a-f]{64})?\Z")] = ""
    """Holds the Ed25519 private key that `node` derives from, or "" if the id has no key."""
    home: tuple[str, ...] = ()
    """Holds the directory's inode and the hardware's names, or nothing if they were never
    recorded."""
    version: int = VERSION


@contextmanager
def locked(state_dir: Path) -> Iterator[None]:
    """Own the directory while the block runs; creates it. Raises StartError."""
    try:
        state_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
        lock = (state_dir / "lock").open("r" if is_read_only(state_dir) else "a")
    except OSError as exc:
        raise StartError(
            f"the state directory {state_dir} cannot be used: {exc.strerror}. Choose another one "
            "with device.state_dir, or make it writable."
        ) from exc
    with lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise StartError(
                f"another coeld daemon uses the state directory {state_dir}. Stop it, or give "
                "this one a directory of its own (device.state_dir)."
            ) from None
        yield


def next_identity(
    state_dir: Path, certified: bool = False, root: Path = ROOT, taken: bool = False
) -> Identity:
    """Loads or creates the identity, raises its incarnation, and saves it.

    `certified` requires an id that a certificate can prove. `taken` says that another device uses
    the last id. The caller holds `locked`. Raises StartError if a writable disk refuses it.
    """
    path = state_dir / "identity.json"
    home = (str(state_dir.stat().st_ino), *hardware(root))
    last = _read(path)
    if last and (taken or not _at_home(last.home, home)):
        log.warning(
            "the state directory is a copy, or has moved to another machine: this device has a "
            "new id, and is no longer %s",
            last.node,
        )
        last = None
    if last is None or (certified and not last.secret):
        last = _new()
    identity = structs.replace(last, incarnation=last.incarnation + 1, home=home)
    try:
        state_files.write(path, json.dumps(structs.asdict(identity)).encode())
    except OSError as exc:
        if is_read_only(state_dir):  # gossip raises an incarnation that others have seen before
            return identity
        raise StartError(
            f"cannot write {path}: {exc.strerror}. This device must record each "
            "restart there. Make room or choose another device.state_dir."
        ) from exc
    return identity


def hardware(root: Path = ROOT) -> list[str]:
    """Returns names that identify this machine: the board's serial number, or else the permanent
    addresses of its network adapters."""
    if serial := text(root / "sys/firmware/devicetree/base/serial-number"):
        return [serial]
    adapters = sorted((root / "sys/class/net").glob("*/device"))
    lasting = [each.parent for each in adapters if number(each.parent / "addr_assign_type", 1) == 0]
    return [text(adapter / "address") for adapter in lasting]


def _at_home(before: tuple[str, ...], now: tuple[str, ...]) -> bool:
    """Returns whether directory and machine are unchanged. An adapter may come or go, and a renamed
    directory keeps its inode."""
    if not before:
        return True
    known, found = {*before[1:]}, {*now[1:]}
    return before[0] == now[0] and not (known and found and known.isdisjoint(found))


def node_of(public_key: bytes) -> NodeId:
    """Returns the id of the device that has this key."""
    return NodeId(sha256(public_key).hexdigest()[:16])


def _new() -> Identity:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    secret = secrets.token_bytes(32)
    public = Ed25519PrivateKey.from_private_bytes(secret).public_key()
    return Identity(node_of(public.public_bytes_raw()), 0, secret.hex())


def _read(path: Path) -> Identity | None:
    """Returns the identity of the last run, or None if the file is missing or damaged."""
    try:
        return read_versioned(path, Identity, VERSION)
    except FileNotFoundError:
        pass
    except (msgspec.DecodeError, state_files.DamagedFile):
        log.warning("the identity was damaged: this device has a new id")
    except OSError as exc:
        raise StartError(
            f"cannot read {path}: {exc.strerror}. Fix its permissions, or choose another "
            "device.state_dir."
        ) from exc
    return None
