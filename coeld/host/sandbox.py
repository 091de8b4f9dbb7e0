"""Adapts the service's systemd sandbox to this machine: a store on another disk, a GPU, and a
Python that is in a home folder or needs executable stacks."""

import grp
import os
import pwd
import shutil
import subprocess
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from coeld.errors import StartError
from coeld.host.processes import without_secrets
from coeld.store.store import SERVICE_STATE

USER: Final = "coeld"
HOMES: Final = ("/home/", "/root/", "/run/user/")
"""The service cannot see these folders."""
HIDDEN: Final = (*HOMES, "/tmp/", "/var/tmp/")
SYSTEM_PATH: Final = "/usr/sbin:/usr/bin:/sbin:/bin"
"""A program that the unit runs as root must not come from a folder on a user's PATH."""
NO_THREADS: Final = 42
THREAD_PROBE: Final = f"""
import threading
try:
    threading.Thread().start()
except RuntimeError:
    raise SystemExit({NO_THREADS})
"""


def needs_executable_stack() -> bool:
    """Returns whether this Python cannot start threads under MemoryDenyWriteExecute, like some
    builds that uv installs."""
    command = ["systemd-run", "--wait", "--collect", "--property=MemoryDenyWriteExecute=yes"]
    command += [sys.executable, "-c", THREAD_PROBE]
    done = subprocess.run(command, capture_output=True, env=without_secrets(), check=False)
    return done.returncode == NO_THREADS


def home_binds(python: Path, folders: Iterable[Path]) -> str:
    """Returns the value of BindReadOnlyPaths= that makes these folders and this Python visible, as
    far as they are in home folders.

    Each link on the way to Python counts: uv's environments reach it through a linked folder, and
    its own commands through ~/.local/bin. A path that is gone later does not fail the start, so
    that the launcher can say what is wrong.
    """
    needed = set(folders)
    while python.is_symlink():
        python = Path(os.path.normpath(python.parent / python.readlink()))
        needed |= {python.parent, *filter(Path.is_symlink, python.parents)}
    needed |= {path.resolve() for path in needed}
    hidden = {path for path in needed if str(path).startswith(HOMES)}
    outermost = (path for path in hidden if hidden.isdisjoint(path.parents))
    return " ".join(f'"-{path}"'.replace("%", "%%") for path in sorted(outermost))


def external_store(store_dir: str) -> Path | None:
    """Returns the service's store, given `device.store_dir`, if it is outside the state
    directory."""
    store = Path(store_dir or SERVICE_STATE / "store")
    if not store.is_absolute():  # ~ and variables stand for the service's own folders
        return None
    store = store.resolve()
    return None if store.is_relative_to(SERVICE_STATE.resolve()) else store


def store_drop_in(store: Path) -> str:
    """Returns unit settings that wait for the store's disk and make it writable. Raises
    StartError."""
    if not str(store).isprintable() or set(str(store)) & set("\"'\\"):
        raise StartError(
            f"device.store_dir = {str(store)!r} has a quote, backslash or control character, which "
            "systemd cannot use. Choose another folder."
        )
    path = '"' + str(store).replace("%", "%%") + '"'
    lines = ["# Written by `coeld service install` from device.store_dir."]
    lines += ["[Unit]", f"RequiresMountsFor={path}", "[Service]", f"ReadWritePaths={path}"]
    if str(store).startswith(HIDDEN):
        lines += ["ProtectHome=tmpfs", f"BindPaths={path}"]
    return "\n".join(lines) + "\n"


def gpu_drop_in() -> str:
    """Returns unit settings that let the service open GPUs, and their drivers compile shaders."""
    groups = sorted({"render", "video"} & {group.gr_name for group in grp.getgrall()})
    lines = ["# Written by `coeld service install` from engine.gpu.", "[Service]"]
    lines += ["PrivateDevices=no", "ProtectClock=no", "MemoryDenyWriteExecute=no"]
    if modprobe := shutil.which("nvidia-modprobe", path=SYSTEM_PATH):
        # CUDA runs this setuid program to create its device files, which the sandbox forbids. They
        # are /dev/nvidia0 and /dev/nvidiactl, and then /dev/nvidia-uvm.
        lines += [f"ExecStartPre=-+{modprobe} {flags}" for flags in ("-c 0 -c 255", "-u -c 0")]
    return "\n".join([*lines, *(f"SupplementaryGroups={group}" for group in groups)]) + "\n"


def prepare_store(store: Path) -> None:
    """Create the folder and give it, with its models, to the service's user. Raises StartError."""
    try:
        store.mkdir(exist_ok=True)
        if os.statvfs(store).f_flag & os.ST_RDONLY and (store / "models").is_dir():
            return  # its models can still be served
        if not _writable(store):
            _take_over(store)
    except OSError as exc:
        raise StartError(
            f"the store {store} cannot be set up: {exc.strerror}. Check that its disk is mounted "
            "read-write and has a Linux file system such as ext4."
        ) from exc
    if not str(store).startswith(HIDDEN) and not _writable(store):
        raise StartError(
            f"the user {USER} cannot write to {store}. Let it enter the folders above (chmod o+x), "
            "or mount the disk under /mnt."
        )


def reclaim_state() -> None:
    """Gives all files in the service's state directory to its owner, such as those of a store that
    was moved back there. From systemd 257 on, that owner is `nobody` outside the service."""
    with suppress(FileNotFoundError):  # the service has never run
        owner = SERVICE_STATE.stat()
        for path in SERVICE_STATE.rglob("*"):
            with suppress(FileNotFoundError):  # a running service has renamed it
                if (found := path.lstat()).st_dev == owner.st_dev and found.st_uid != owner.st_uid:
                    os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)


def _take_over(store: Path) -> None:
    """Takes an empty folder, or a store. Files of other owners that lie beside a store's stay."""
    others = sorted({path.name for path in store.iterdir()} - {"lost+found"})
    if others and not {"blobs", "models"} <= {*others}:
        raise StartError(
            f"{store} holds other files, such as {others[0]!r}, and the service must own its "
            f"store. Set device.store_dir to a folder of its own, such as {store / 'coeld'}."
        )
    user, owners = pwd.getpwnam(USER), {path.lstat().st_uid for path in _written_entries(store)}
    for path in (store, *(path for path in store.rglob("*") if path.lstat().st_uid in owners)):
        os.chown(path, user.pw_uid, user.pw_gid, follow_symlinks=False)


def _written_entries(store: Path) -> list[Path]:
    entries = (store / name for name in ("blobs", "models", "partial", "lock"))
    return [path for path in entries if path.exists()]


def _writable(store: Path) -> bool:
    """Returns whether the service's user can write to the store and its entries."""
    tests = (["test", "-w", str(path)] for path in (store, *_written_entries(store)))
    return not any(subprocess.call(test, user=USER, group=USER, extra_groups=[]) for test in tests)
