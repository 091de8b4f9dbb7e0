"""Downloads weight files as the import needs them, and frees them behind it.

Until `start`, only the bytes that are read are fetched: headers, for the checks. After it, a file
is downloaded whole and verified before its first tensor is read, so no blob is ever made of
unverified data. Disk use stays below the installed size plus 2 GB or the largest file; where the
order of reads would need more, verified chunks are dropped and fetched again.
"""

import hashlib
import io
import shutil
import threading
from collections import defaultdict
from collections.abc import Collection
from pathlib import Path
from typing import Any, BinaryIO, Final

from coeld.importing.formats.files import Files
from coeld.importing.progress import Progress
from coeld.importing.sources.chunked_file import CHUNK_BYTES, ChunkedFile, chunks_of
from coeld.importing.sources.hub_client import HubFile, Repository, corrupt_in_cache
from coeld.store.staging import Staging
from coeld.store.store import disk_errors

EXTRA_BYTES: Final = 2_000_000_000
READ_AHEAD_BYTES: Final = 256 << 10
"""This much is read ahead while headers are parsed."""


class Download(Files):
    """Serves the weight files of one hub checkpoint, under virtual paths in `folder`."""

    def __init__(self, repository: Repository, staging: Staging, progress: Progress) -> None:
        self._repository, self._staging, self._progress = repository, staging, progress
        self.folder = staging.downloads.resolve() / repository.commit
        self.folder.mkdir(parents=True, exist_ok=True)
        self._remote: dict[Path, ChunkedFile] = {}
        self._cached: dict[Path, Path] = {}
        self._to_verify: dict[Path, HubFile] = {}
        self._header_chunks: dict[Path, set[int]] = defaultdict(set)
        self._limit_bytes: int | None = None
        self._lock = threading.Lock()

    def add(self, file: HubFile) -> Path:
        """If the catalogue pins the file, a copy in the hub's cache must match its hash too."""
        path = self.folder / Path(file.path).name
        if cached := self._repository.cached(file):
            self._cached[path] = cached
            if file.is_pinned:
                self._to_verify[path] = file
        else:
            self._remote[path] = ChunkedFile(self._repository, file, self._staging)
        return path

    def keep(self, paths: Collection[Path]) -> None:
        """Drops all files but `paths` from the download. It must be called before `start`."""
        self._remote = {path: file for path, file in self._remote.items() if path in paths}
        self._to_verify = {path: file for path, file in self._to_verify.items() if path in paths}

    def missing_bytes(self) -> int:
        return sum(file.missing_bytes() for file in self._remote.values())

    def start(self, installed_bytes: int) -> None:
        """Check the disk space, then allow weights to be fetched. Raises DiskFull, BadChecksum."""
        current = {self.folder, *(file.folder for file in self._remote.values())}
        for stale in set(self.folder.parent.iterdir()) - current:
            shutil.rmtree(stale)
        sizes = [file.size for file in self._remote.values()]
        bound = installed_bytes + max([EXTRA_BYTES, *sizes])
        # The layer being imported is on disk twice.
        overlap = min(installed_bytes // 10, EXTRA_BYTES, sum(sizes))
        self._staging.reserve(min(bound, max(sum(sizes), installed_bytes) + overlap))
        self._limit_bytes = bound - overlap
        for path, file in self._to_verify.items():
            self._verify(self._cached[path], file)

    def forget_headers(self) -> None:
        """Deletes the headers after a parse error, which a bad transfer may have caused."""
        shutil.rmtree(self.folder)
        for path, indices in self._header_chunks.items():
            self._remote[path].delete(indices)

    def exists(self, path: Path) -> bool:
        return path in self._remote or path in self._cached

    def size(self, path: Path) -> int:
        return self._remote[path].size if path in self._remote else super().size(self._local(path))

    def identity(self, path: Path) -> str:
        if path in self._remote:
            return self._remote[path].folder.name
        return super().identity(self._local(path))

    def open(self, path: Path) -> BinaryIO:
        return io.BufferedReader(_Reader(self, path), READ_AHEAD_BYTES)

    def read_into(self, path: Path, offset: int, buffer: memoryview) -> int:
        if path not in self._remote:
            return super().read_into(self._local(path), offset, buffer)
        with self._lock, disk_errors(self._staging.root):
            if self._limit_bytes is None:
                self._header_chunks[path].update(chunks_of(offset, len(buffer)))
            else:
                # The first part of a split GGUF file holds the configuration for all.
                self._complete(next(iter(self._remote.values())))
                self._complete(self._remote[path])
            return self._remote[path].read_into(offset, buffer)

    def retain(self, ranges: list[tuple[Path, int, int]]) -> None:
        needed = defaultdict[Path, set[int]](set)
        for path, offset, length in ranges:
            needed[path].update(chunks_of(offset, length))
        with self._lock:
            for path, file in self._remote.items():
                if file.verified:
                    file.delete(file.stored().keys() - needed[path] - self._header_chunks[path])
            self._make_room(0)

    def finish(self) -> None:
        for file in self._remote.values():
            self._complete(file)  # one of which only the header was read
            file.delete(file.stored())

    def _local(self, path: Path) -> Path:
        return self._cached.get(path, path)

    def _verify(self, copy: Path, file: HubFile) -> None:
        digest = hashlib.sha256()
        with copy.open("rb") as opened:
            while data := opened.read(CHUNK_BYTES):
                digest.update(data)
                self._progress(opened.tell(), file.size, "verifying")
        if digest.hexdigest() != file.sha256:
            raise corrupt_in_cache(file, copy)

    def _complete(self, file: ChunkedFile) -> None:
        if file.verified:
            return
        self._make_room(file.missing_bytes())
        total = sum(each.size for each in self._remote.values())
        done = total - self.missing_bytes()

        def received(count: int) -> None:
            nonlocal done
            done += count
            self._progress(done, total, "downloading")

        received(0)
        file.download(received, lambda count, of: self._progress(count, of, "verifying"))

    def _make_room(self, incoming_bytes: int) -> None:
        """Drop verified chunks, those needed last first, until so much more fits the limit."""
        if self._limit_bytes is None or len(self._remote) < 2:  # one file always fits
            return
        excess = self._staging.staged_bytes() + incoming_bytes - self._limit_bytes
        for file in reversed([file for file in self._remote.values() if file.verified]):
            for index, size in sorted(file.stored().items(), reverse=True):
                if excess <= 0:
                    return
                file.delete([index])
                excess -= size


class _Reader(io.RawIOBase):
    def __init__(self, files: Files, path: Path) -> None:
        self._files, self._path, self._at = files, path, 0

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        count = self._files.read_into(self._path, self._at, memoryview(buffer))
        self._at += count
        return count
