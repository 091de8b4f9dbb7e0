"""Implements the store: a directory of content-addressed blobs, and manifests that name them.

    blobs/<sha256>       read-only files, named by their content
    models/<name>.json   a model exists if, and only if, its manifest is here; written last
    models/<name>@<hash>.json   an older version, until no device answers with it any more
    partial/             downloads, journals, files being written; may be deleted at any time
    partial/<name>.import/   what belongs to one unfinished import (coeld.store.staging)
    order                the models' names in the order of installation: the first is the default
    lock                 held (flock) by whoever changes the store

Every file appears under its final name by one rename of a complete, flushed temporary file, and the
blobs' folder is flushed before a manifest is written, so a crash or a power cut leaves at most
temporary files, which the next change of the store clears away. Reading needs no lock. The
agent uses this module too, so numpy is imported only by the one function that needs it.
"""

import errno
import fcntl
import hashlib
import os
import re
import shutil
from collections.abc import Iterable, Iterator, Sequence, Set
from contextlib import contextmanager, suppress
from functools import partial
from io import FileIO
from pathlib import Path
from typing import TYPE_CHECKING, Final, TextIO

from coeld import state_files
from coeld.errors import (
    BadChecksum,
    BadModelFile,
    DiskFull,
    ModelError,
    StartError,
    UnknownModel,
)
from coeld.ids import ModelHash
from coeld.store import folders
from coeld.store.checksums import ignore_read, is_sound, pieces_sha256, write_with_crc32
from coeld.store.integrity import manifest_files
from coeld.store.manifest import Manifest, parse_manifest
from coeld.store.shape import BlobRef, TensorRef
from coeld.units import size_text

if TYPE_CHECKING:
    import numpy as np

SERVICE_STATE: Final = Path("/var/lib/coeld")
"""An installed service keeps its state here."""
NAME_PATTERN: Final = re.compile(r"[a-z0-9][a-z0-9._-]{0,63}")
ORDER: Final = "order"
STAMPS: Final = "sources"
IMPORT_SUFFIX: Final = ".import"
BLOB_LIST: Final = "blobs"
"""This file in an unfinished import's folder lists the blobs that the import has stored."""


def default_store() -> Path:
    """Returns $COELD_STORE if it is set. Otherwise the service, root and users without a store get
    the service's store, if a service is installed, and others their own. Raises StartError."""
    if chosen := os.environ.get("COELD_STORE"):
        return Path(chosen)
    if state := os.environ.get("STATE_DIRECTORY"):  # set by systemd; may list several
        return Path(state.split(":")[0]) / "store"
    service = os.path.lexists(SERVICE_STATE)  # where it leads is not for everybody to see
    if service and os.geteuid() == 0:
        return SERVICE_STATE / "store"
    own = home() / ".local/share/coeld/store"
    return SERVICE_STATE / "store" if service and not own.exists() else own


def home() -> Path:
    """Returns the user's home directory. Raises StartError."""
    try:
        return Path.home()
    except RuntimeError:
        raise StartError(
            "this user has no home directory. Name a folder for models in COELD_STORE, and one for "
            "everything else in XDG_STATE_HOME."
        ) from None


def check_name(name: str) -> str:
    """Returns `name`, if it can name a model. Raises ModelError."""
    if not NAME_PATTERN.fullmatch(name):
        raise ModelError(
            f"{name!r} cannot be the name of a model. Use 1 to 64 of a-z, 0-9, '.', '_' and '-', "
            "beginning with a letter or digit."
        )
    return name


@contextmanager
def disk_errors(path: Path) -> Iterator[None]:
    """Explains a full disk, quota or file size (DiskFull), and a rename between file systems."""
    try:
        yield
    except OSError as exc:
        if exc.errno == errno.EXDEV:
            raise folders.on_two_file_systems(exc) from exc
        if exc.errno not in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
            raise
        raise DiskFull(
            f"the disk is full: {exc.strerror} at {path} ({free_bytes(path)} bytes are free). "
            "Nothing was installed. Make room and try again; it continues where it stopped."
        ) from exc


def free_bytes(path: Path) -> int:
    """Returns the bytes an ordinary user can still write on the file system that `path` is, or will
    be, on."""
    while not path.exists():
        path = path.parent
    return shutil.disk_usage(path).free


class Store:
    """Manages the models of one device. Creating the object touches nothing on disk."""

    on_read = staticmethod(ignore_read)

    def __init__(self, root: Path, reserve_bytes: int = 0) -> None:
        """Weights and downloads leave `reserve_bytes` free on the disk."""
        self.root, self.reserve_bytes = root, reserve_bytes
        self._blobs = root / "blobs"
        self._models = root / "models"
        self.partial = root / "partial"
        self._locked = self._seen = False
        self._parsed: dict[Path, tuple[bytes, Manifest]] = {}

    def view(self, blobs: Path | None = None) -> "Store":
        """Returns an object with its own lock and cache, which still notices a vanished store."""
        other = Store(self.root, self.reserve_bytes)
        other._blobs, other._seen = blobs or self._blobs, self._seen
        return other

    # Reading

    def names(self) -> list[str]:
        """Returns the names of all installed models, sorted; their manifests may still be damaged.
        Raises ModelError."""
        try:
            self._require_there()
            found = [path.stem for path in self._models.iterdir() if path.suffix == ".json"]
        except FileNotFoundError:
            return []
        except OSError as exc:
            raise ModelError(
                f"cannot read the store {self.root}: {exc.strerror}. Run the command as the user "
                "who owns it (sudo, for the service's), or choose another with COELD_STORE."
            ) from exc
        return sorted(name for name in found if NAME_PATTERN.fullmatch(name))

    def _require_there(self) -> None:
        """A store that was never made is empty; one that vanished is not made again."""
        folders.refuse_broken_links((*self._blobs.parents, self._blobs, self._models, self.partial))
        if self._models.exists():
            self._seen = True
        elif self._seen:
            raise ModelError(
                f"the store {self.root} is gone, and nothing is written there. Mount its disk "
                "again. If it was deleted on purpose, restart coeld."
            )

    def in_order(self) -> list[str]:
        """Returns `names`, in the order of installation. File times, which an update or a copy
        changes, decide only for models that are not recorded. Raises ModelError, OSError."""
        times = {name: changed[1] for name in self.names() if (changed := self.changed(name))}
        recorded = [name for name in state_files.read_words(self.root / ORDER) if name in times]
        return [*dict.fromkeys([*recorded, *sorted(times, key=times.__getitem__)])]

    def manifest_path(self, name: str) -> Path:
        return self._models / f"{check_name(name)}.json"

    def older_manifest_paths(self, name: str) -> list[Path]:
        return [*self._models.glob(f"{check_name(name)}@*.json")]

    def lost_manifests(self) -> list[Path]:
        return state_files.lost_files(self._models, "*.json")

    def manifest(self, name: str) -> Manifest:
        """Returns the newest version. Raises UnknownModel, or BadModelFile when the manifest is
        damaged."""
        return self._read(self.manifest_path(name), name)

    def versions(self, name: str) -> list[Manifest]:
        """Returns all versions that are here, the newest last. Raises as `manifest` does."""
        older = []
        for path in self.older_manifest_paths(name):
            with suppress(BadModelFile, UnknownModel):  # or removed a moment ago
                older.append(self._read(path, name))
        return [*sorted(older, key=lambda manifest: manifest.release), self.manifest(name)]

    def version(self, name: str, model: ModelHash) -> Manifest:
        """Returns the version with that hash. Raises as `manifest` does."""
        for manifest in reversed(self.versions(name)):
            if manifest.hash == model:
                return manifest
        raise UnknownModel(f"version {model} of {name!r} is not in {self.root} any more.")

    def _read(self, path: Path, name: str) -> Manifest:
        try:
            manifest = self._parse(path, manifest_files.read(path, partial(self._parse, path)))
            if manifest.name != name:
                raise BadModelFile(f"it is the manifest of {manifest.name!r}.")
            if "@" in path.stem and not path.stem.endswith(manifest.hash):
                raise BadModelFile("it is damaged (its hash has changed).")
        except FileNotFoundError:
            raise self._unknown(name) from None
        except BadModelFile as exc:
            raise BadModelFile(
                f"{path} cannot be used: {exc} Remove the model and add it again: "
                f"coeld model rm {name}"
            ) from exc
        self._seen = True
        return manifest

    def _parse(self, path: Path, data: bytes) -> Manifest:
        """Parses a manifest, cached by content: thousands of experts would delay heartbeats."""
        digest, cached = hashlib.sha256(data).digest(), self._parsed.get(path)
        if cached is None or cached[0] != digest:
            cached = digest, parse_manifest(data)
            self._parsed = {p: c for p, c in self._parsed.items() if p.exists()} | {path: cached}
        return cached[1]

    def changed(self, name: str) -> tuple[int, ...]:
        """Returns a stamp that changes when a version is added or removed, or () without the
        model."""
        try:
            stat = self.manifest_path(name).stat()
            return stat.st_ino, stat.st_mtime_ns, self._models.stat().st_mtime_ns
        except FileNotFoundError:
            return ()

    def installed_ns(self, name: str) -> int:
        """Returns when the newest version of an installed model was saved."""
        return self.manifest_path(name).stat().st_mtime_ns

    def _unknown(self, name: str) -> UnknownModel:
        return UnknownModel(
            f"no model {name!r} is installed in {self.root} (installed: "
            f"{', '.join(self.names()) or 'none'}). `coeld model list` shows what can be added."
        )

    def models(self) -> list[Manifest]:
        """Returns all installed models, sorted by name, older versions too. Raises BadModelFile
        when one is damaged."""
        return [manifest for name in self.names() for manifest in self.versions(name)]

    def blob_path(self, ref: BlobRef) -> Path:
        return self._blobs / ref.sha256

    def has(self, ref: BlobRef) -> bool:
        """Returns whether the blob exists with the right size. `verify` checks its content."""
        try:
            return os.stat(f"{self._blobs}/{ref.sha256}").st_size == ref.bytes  # noqa: PTH116
        except FileNotFoundError:
            return False

    def blob_names(self) -> set[str]:
        """Lists all blobs, which is far quicker than calling `has` for thousands."""
        return {*os.listdir(self._blobs)} if self._blobs.is_dir() else set()  # noqa: PTH208

    def verify(self, refs: Iterable[BlobRef]) -> None:
        """Read blobs. Those that are altered are removed, so that they are fetched or imported
        again. Raises BadChecksum."""
        found = [ref for ref in refs if not self.read(ref)]
        self.remove_damaged(found)
        if found:
            raise BadChecksum(self.damage_message(found))

    def damage_message(self, refs: Sequence[BlobRef]) -> str:
        """Returns the error message for damaged blobs."""
        more = f" and {len(refs) - 1} more" if len(refs) > 1 else ""
        return (
            f"blob {self.blob_path(refs[0])}{more} is missing or damaged. It is fetched from "
            "another device that has it. If there is none, repair the model it belongs to: "
            "run its `coeld model add` again."
        )

    def read(self, ref: BlobRef, memory: Sequence[memoryview] = ()) -> bool:
        """Returns whether a blob exists and is unaltered. If `memory` is given, the blob is read
        into those pieces, which add up to its size. Raises OSError."""
        try:
            return self.has(ref) and is_sound(self.blob_path(ref), ref.sha256, memory, self.on_read)
        except OSError as exc:
            if exc.errno not in (errno.ENOENT, errno.EIO):
                raise
            return False

    def remove_damaged(self, refs: Sequence[BlobRef]) -> None:
        """Deletes the damaged ones of these blobs, unless the store is locked or read-only."""
        if not refs:
            return
        with suppress(ModelError, OSError), self.lock():
            for ref in refs:
                if not self.read(ref):  # or it has come again meanwhile
                    self.blob_path(ref).unlink(missing_ok=True)

    def expect(self, ref: BlobRef) -> None:
        """Asks the kernel to read a blob ahead."""
        with suppress(OSError), FileIO(self.blob_path(ref)) as file:  # the read reports errors
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_WILLNEED)

    def tensors(self, ref: BlobRef) -> "dict[str, np.ndarray]":
        """Returns read-only views of a blob's weights, in place in the page cache. Raises
        BadChecksum."""
        import numpy as np

        if not self.has(ref):
            raise BadChecksum(self.damage_message([ref]))
        data = np.memmap(self.blob_path(ref), np.uint8, "r")
        return {
            name: np.asarray(data[tensor.offset : tensor.offset + tensor.bytes])
            .view(tensor.numpy_dtype)
            .reshape(tensor.shape)
            for name, tensor in ref.tensors.items()
        }

    # Changing

    @contextmanager
    def lock(self) -> Iterator[None]:
        """Locks the store for a change, and clears what interrupted changes left half-written.

        May be nested. Raises ModelError when another process holds it, or when this one may not
        write here; DiskFull.
        """
        if self._locked:
            yield
            return
        with self._lock_file() as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise ModelError(
                    f"another coeld process is adding or removing a model in {self.root}. "
                    "Wait for it to finish, then run the command again."
                ) from None
            for path in *self.partial.glob("*.tmp"), *self._models.glob("*.tmp"):
                folders.discard(path)
            self._locked = True
            try:
                yield
            finally:
                self._locked = False
                folders.hand_over(self.root)

    def create(self) -> None:
        """Make the folders; needs no lock. Raises ModelError, OSError."""
        self._require_there()
        with disk_errors(self.root):
            for directory in (self._blobs, self._models, self.partial):
                directory.mkdir(parents=True, exist_ok=True)

    def record_order(self, *more: str) -> None:
        """Saves the order of the installed models and `more`, if the store is writable. Needs no
        lock."""
        with suppress(ModelError, OSError):
            names = list(dict.fromkeys([*self.in_order(), *more]))
            is_known = more or not self.lost_manifests()  # a restored model keeps its place
            if is_known and names != state_files.read_words(self.root / ORDER):
                state_files.write(self.root / ORDER, "\n".join(names).encode(), 0o644)

    def _lock_file(self) -> TextIO:
        try:
            self.create()
            with disk_errors(self.root):
                return (self.root / "lock").open("a")
        except OSError as exc:
            raise ModelError(
                f"cannot write to the store {self.root}: {exc.strerror}. Run the command as the "
                "user who owns it (sudo, for the service's), or choose another with --store."
            ) from exc

    def require_free(self, wanted_bytes: int) -> None:
        """Raises DiskFull unless that much can be written without using the reserve."""
        free, reserve = free_bytes(self.root), self.reserve_bytes
        if wanted_bytes > 0 and (missing := wanted_bytes + reserve - free) > 0:
            kept = f", and device.disk_free_mb keeps {size_text(reserve)} free" if reserve else ""
            raise DiskFull(
                f"not enough room in {self.root}: {wanted_bytes} bytes are needed, {free} are "
                f"free{kept}. Free {size_text(missing)} by removing models or other files, "
                "or move the store to a larger disk (device.store_dir)."
            )

    def put(
        self, *pieces: bytes | memoryview, tensors: dict[str, TensorRef] | None = None
    ) -> BlobRef:
        """Store a blob, given in pieces. One that is here is read, and written again when it is
        damaged. Raises DiskFull."""
        ref = BlobRef(pieces_sha256(pieces), sum(map(len, pieces)), tensors or {})
        if not self.read(ref):
            self.require_free(ref.bytes)
            self._write(self.blob_path(ref), pieces)
        return ref

    def save(self, manifest: Manifest) -> None:
        """Make the model exist, when it can be opened with the blobs that are here. What it
        replaces stays, as an older version. Raises DiskFull; BadModelFile when what it replaces is
        damaged."""
        path = self.manifest_path(manifest.name)
        with self.lock(), disk_errors(self.root):
            state_files.flush_directory(self._blobs)
            self.record_order(manifest.name)
            if path.exists() and (before := self.manifest(manifest.name)).hash != manifest.hash:
                assert before.release < manifest.release, "an older one would replace a newer one"
                kept = self._models / f"{manifest.name}@{before.hash}.json"
                manifest_files.write(kept, before.to_json().encode())
            manifest_files.write(path, manifest.to_json().encode())

    def remove(self, name: str) -> None:
        """Remove a model, and the blobs that no other model uses. Raises UnknownModel.

        Unfinished imports stay: a model is often removed to make room for one.
        """
        path = self.manifest_path(name)
        if not path.exists():
            raise self._unknown(name)
        with self.lock():
            state_files.remove(self.root / STAMPS / name)
            blobs = self.blob_names()
            with suppress(BadModelFile):  # then any unused blob may be this model's
                blobs = {ref.sha256 for each in self.versions(name) for ref in each.blobs()}
            self._forget([*self.older_manifest_paths(name), path], blobs)
            for left in set(self.partial.iterdir()) - set(self.imports()):
                folders.discard(left)

    def retire(self, name: str) -> bool:
        """Removes all versions but the newest, with the blobs that only they need, and returns
        whether there were any. Other unused blobs may belong to a running import. Raises
        ModelError."""
        if older := self.older_manifest_paths(name):
            with self.lock():
                refs = (ref for manifest in self.versions(name)[:-1] for ref in manifest.blobs())
                self._forget(older, {ref.sha256 for ref in refs})
        return bool(older)

    def _forget(self, manifests: Iterable[Path], blobs: Set[str]) -> None:
        """Remove these manifests, and of the blobs those that no other names. Raises ModelError."""
        for path in manifests:
            state_files.remove(path)
        try:
            unused = self.unused_blobs()
        except BadModelFile as exc:
            raise ModelError(
                "the model is removed, but its files are kept because another one may use them: "
                f"{exc}"
            ) from exc
        self.delete(blobs & unused)

    def imports(self) -> list[Path]:
        """Returns the folders of unfinished imports."""
        return sorted(self.partial.glob(f"*{IMPORT_SUFFIX}"))

    def listed_blobs(self, folder: Path) -> set[str]:
        """Returns the blobs that the unfinished import in `folder` has stored."""
        try:
            return set(re.findall("[0-9a-f]{64}", (folder / BLOB_LIST).read_text("latin-1")))
        except FileNotFoundError:
            return set()

    def unused_blobs(self, ignoring: Path | None = None) -> set[str]:
        """Returns the blobs of no model and no unfinished import but `ignoring`. Raises
        BadModelFile."""
        lost = [parse_manifest(state_files.read_spare(path)) for path in self.lost_manifests()]
        used = {ref.sha256 for manifest in self.models() + lost for ref in manifest.blobs()}
        used.update(*(self.listed_blobs(path) for path in self.imports() if path != ignoring))
        return {path.name for path in self._blobs.iterdir()} - used

    def used_bytes(self) -> int:
        """Returns the size of all blobs and unfinished files."""
        total = 0
        for folder in filter(Path.is_dir, (self._blobs, self.partial)):
            for entry in list(os.scandir(folder)):
                with suppress(FileNotFoundError):  # it has got its final name meanwhile
                    total += entry.stat().st_size
        return total

    def delete(self, names: Iterable[str]) -> None:
        """Remove blobs, given by their sha256; their models stay, with parts to be fetched again.

        Who has a blob open or mapped keeps it until then. Raises ModelError when another process
        is changing the store.
        """
        with self.lock():
            for name in names:
                (self._blobs / name).unlink(missing_ok=True)

    def _write(self, path: Path, pieces: Iterable[bytes | memoryview]) -> None:
        with disk_errors(self.partial), state_files.replacing(path, self.partial) as file:
            write_with_crc32(file, pieces)
            state_files.set_mode(file.fileno(), 0o444)
