"""Records what an interrupted import has finished, so that the next attempt continues from
there."""

from contextlib import suppress
from zlib import crc32

import msgspec

from coeld.store.shape import BlobRef
from coeld.store.store import Store, disk_errors


class Journal:
    """Stores one line per finished part, and the calibration state after the last one. With that
    state, resuming needs no tensor that a download has already discarded."""

    def __init__(self, store: Store, key: str) -> None:
        self._store = store
        self._path = store.partial / f"{key}.journal"
        self._state = store.partial / f"{key}.state.journal"
        self.parts: dict[str, list[BlobRef]] = {}
        """Holds the finished parts whose blobs are intact in the store."""
        for line in self._path.read_bytes().splitlines() if self._path.exists() else []:
            with suppress(msgspec.MsgspecError, ValueError):  # a crash has cut it short
                part, refs = msgspec.json.decode(line, type=tuple[str, list[BlobRef]])
                if all(map(store.read, refs)):
                    self.parts[part] = refs

    def record(self, part: str, refs: list[BlobRef]) -> None:
        with disk_errors(self._path.parent), self._path.open("ab") as log:
            log.write(msgspec.json.encode((part, refs)) + b"\n")
        self.parts[part] = refs

    def save_state(self, layers: int, state: bytes) -> None:
        self._store.require_free(len(state))
        with disk_errors(self._path.parent):
            self._state.write_bytes(msgspec.msgpack.encode((layers, state, crc32(state))))

    def state(self) -> tuple[int, bytes] | None:
        """Returns the number of layers done and the state after them, or None if it is missing or
        torn."""
        with suppress(OSError, msgspec.MsgspecError):
            saved = self._state.read_bytes()
            layers, state, crc = msgspec.msgpack.decode(saved, type=tuple[int, bytes, int])
            return (layers, state) if crc == crc32(state) else None
        return None

    def remove(self) -> None:
        self._state.unlink(missing_ok=True)
        self._path.unlink()
