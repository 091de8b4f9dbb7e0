"""Performs file system operations on a store's folders."""

import errno
import os
import shutil
from collections.abc import Iterable
from pathlib import Path
from stat import S_ISDIR

from coeld.errors import ModelError


def tree_bytes(path: Path) -> int:
    """Returns the size of a file, or of all files below a folder. Files that vanish count as 0."""
    try:
        found = path.lstat()
        return sum(map(tree_bytes, path.iterdir())) if S_ISDIR(found.st_mode) else found.st_size
    except FileNotFoundError:
        return 0


def discard(path: Path) -> None:
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink()


def is_read_only(folder: Path) -> bool:
    """Returns whether a store or a state directory is on a read-only file system, without writing.
    After an error, ext4 may refuse writes although it is still mounted for writing."""
    try:
        if os.statvfs(folder).f_flag & os.ST_RDONLY:
            return True
        os.close(os.open(f"{folder}/lock", os.O_WRONLY))
    except OSError as exc:
        return exc.errno in (errno.EROFS, errno.EIO)
    return False


def hand_over(root: Path) -> None:
    """Gives the files that root has written to the owner of the store's folder, or else of its
    parent. That is the service, or the user who ran sudo."""
    owner = root.stat() if root.stat().st_uid else root.parent.stat()
    if os.geteuid() or not owner.st_uid:
        return
    for path in (root, *root.rglob("*")):
        if not path.lstat().st_uid:
            os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)


def refuse_broken_links(paths: Iterable[Path]) -> None:
    """Raises ModelError, OSError."""
    for path in paths:
        if not path.exists() and path.is_symlink():
            raise ModelError(
                f"the store is gone: {path} is a link to {path.readlink()}, which does not exist. "
                "Mount its disk, or remove the link."
            )


def on_two_file_systems(rename: OSError) -> ModelError:
    folders = " and ".join(str(Path(file).parent) for file in (rename.filename, rename.filename2))
    return ModelError(
        f"{folders} are on different file systems, but a store must be on one. Move the whole "
        "store to the other disk, and link to it or set device.store_dir."
    )
