"""Keeps weights in memory, each blob at its own place in one range of addresses.

The kernels (coeld.engine.model.native) read weights as the store has them, so a blob is read once,
to where it is used, and checked on the way: there is no other copy. Whatever uses a blob refers to
the same `Weights`; when nobody does any more, the pages go back to the system.

Addresses are reserved for the whole model at once, which costs nothing, experts of a layer next to
each other. So the large pages that Linux gives for long runs of memory serve every layer that is
held whole (a sixth faster to read), and what is held of others takes no more than its size.
"""

import ctypes
import mmap
import os
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import accumulate
from typing import Any, Final, NamedTuple, TypeVar

from numpy.ctypeslib import as_array
from numpy.typing import NDArray

from coeld.engine.model.native.sessions import ExpertSession
from coeld.engine.model.native.structs import format_address
from coeld.host.heap import keep_out_of_swap
from coeld.store.onnx_blobs import by_stripe, describe
from coeld.store.shape import ALIGN, DOWN, BlobRef, activation_form
from coeld.store.store import Store
from coeld.store.tiles import Tiled

Array = NDArray[Any]
Item = TypeVar("Item")
Result = TypeVar("Result")

AHEAD: Final = 16
"""This many blobs are prefetched before they are read."""
AT_ONCE: Final = 2
"""This many blobs are read and checked side by side, which keeps a core each as busy as a fast
disk. While answers stream it is one, and its thread is nicer than the decoder."""
NICENESS: Final = 10
"""Threads that yield are this much nicer than the engine, and get a tenth of a contended core."""

_libc = ctypes.CDLL(None, use_errno=True)
_libc.mmap.restype = ctypes.c_void_p
_libc.mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, *[ctypes.c_int] * 3, ctypes.c_long]
_libc.munmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t]
_libc.madvise.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int]
_PROT_NONE: Final = 0
_MAP_FIXED: Final = 0x10
_MAP_NORESERVE: Final = 0x4000
_MAP_FAILED: Final = ctypes.c_void_p(-1).value
_MADV_HUGEPAGE: Final = 14


def never() -> bool:
    """Return False, for loads that need not yield to answers."""
    return False


class Weights:
    """Keeps the tensors of a blob in memory, for as long as this object lives."""

    def __init__(
        self, ref: BlobRef, tensors: dict[str, Array], sessions: Sequence[ExpertSession] = ()
    ) -> None:
        self.ref = ref
        self.tensors = tensors
        """They must not be changed."""
        self.sessions = sessions
        """An expert that ONNX Runtime computes has one for each stripe, and no tensors."""

    @staticmethod
    def made(weights: Mapping[str, Tiled | Array]) -> "Weights":
        """Wrap tensors that are in no file."""
        described = {name: describe(weight) for name, weight in weights.items()}
        refs = {name: ref for name, (_array, ref) in described.items()}
        return Weights(BlobRef("", 0, refs), {name: each[0] for name, each in described.items()})

    def matrix(self, name: str, n: int, k: int, stripe: int = 0, stripes: int = 1) -> list[int]:
        """Describe matrix `name` (n, k), or one of its stripes, for the kernels: bits, block, and
        the addresses of levels, scales, bias and tiled format (0 if there is none)."""
        form, w = activation_form(self.ref, name, n, k), self.ref.tensors[f"{name}.w"]
        found = (self.tensors.get(f"{name}.{part}") for part in "wsb")
        at = [0 if a is None else a.ctypes.data + a.nbytes // stripes * stripe for a in found]
        return [*form, *at, format_address(w.format, w.multiplier) if w.format else 0]


class Cut(NamedTuple):
    """Describes weights that are in no file of their own but cut out of a blob."""

    ref: BlobRef
    """Describes their tensors; `sha256` is only their name."""
    source: BlobRef
    take: Callable[[str, Mapping[str, Array]], Array]
    """Cuts one of their tensors out of the source's tensors."""


def _ref(part: BlobRef | Cut) -> BlobRef:
    return part.ref if isinstance(part, Cut) else part


class WeightMemory:
    """Reserves addresses for the blobs of a store, and loads them there. It is thread-safe."""

    def __init__(self, store: Store, parts: Iterable[BlobRef | Cut], stripes: int = 1) -> None:
        """`parts` lists all that may be loaded, layer by layer. The experts among them have
        `stripes` stripes."""
        self._store, self._stripes = store, stripes
        sizes: dict[str, int] = {}
        for ref in map(_ref, parts):
            sizes[ref.sha256] = max(_pages(ref), sizes.get(ref.sha256, 0))
        *places, size = accumulate(sizes.values(), initial=0)
        self._places = dict(zip(sizes, places, strict=True))
        self._base = _map(None, size, _PROT_NONE, _MAP_NORESERVE)
        weakref.finalize(self, _libc.munmap, self._base, size).atexit = False
        self._all: Array = as_array((ctypes.c_uint8 * size).from_address(self._base))
        self._held: weakref.WeakValueDictionary[str, Weights] = weakref.WeakValueDictionary()
        self._reading = threading.Lock()
        self._loading: set[str] = set()
        self._change = threading.RLock()
        """This lock is not held while the disk reads, because a pass takes it to release
        weights."""

    def load(
        self, parts: Sequence[BlobRef | Cut], gently: Callable[[], bool] = never
    ) -> list[Weights | None]:
        """Return these blobs, read from the store unless they are here; None for what is missing or
        damaged. The latter are removed from the store, so that they are fetched or imported again.
        `gently` is asked whether to give way to running answers. Raises OSError."""
        named = {_ref(part).sha256: part for part in parts}
        with self._reading:
            found = self._load(named, gently)
        return [found[_ref(part).sha256] for part in parts]

    def _load(
        self, named: Mapping[str, BlobRef | Cut], gently: Callable[[], bool]
    ) -> dict[str, Weights | None]:
        with self._change:
            found = {name: self._held.get(name) for name in named}
            new = [part for name, part in named.items() if found[name] is None]
            self._loading = {_ref(part).sha256 for part in new}
            self._make_room(map(_ref, new))
        try:
            found |= {weights.ref.sha256: weights for weights in self._fill(new, gently)}
        finally:
            self._loading = set()
            for part in new:
                self._release_unused(_ref(part))
        return found

    def _fill(self, parts: Sequence[BlobRef | Cut], gently: Callable[[], bool]) -> list[Weights]:
        """Return the weights that are sound. Each file is read once."""
        by_file: dict[str, tuple[BlobRef, list[Cut]]] = {}
        for part in parts:
            if isinstance(part, Cut):
                by_file.setdefault(part.source.sha256, (part.source, []))[1].append(part)
            else:
                by_file[part.sha256] = part, []
        files = list(by_file.values())

        def read(at: int) -> list[Weights]:
            for ref, _cuts in files[at + AHEAD : at + AHEAD + 1]:
                self._store.expect(ref)
            ref, cuts = files[at]
            return self._cut(ref, cuts) if cuts else self._read(ref)

        for ref, _cuts in files[:AHEAD]:
            self._store.expect(ref)
        found = list(side_by_side(read, range(len(files)), gently))
        damaged = [ref for (ref, _cuts), some in zip(files, found, strict=True) if not some]
        self._store.remove_damaged(damaged)
        return [weights for some in found for weights in some]

    def _make_room(self, refs: Iterable[BlobRef]) -> None:
        """Make memory of the places of these blobs, in as long runs as they make up."""
        runs: list[list[int]] = []
        for place, size in sorted((self._places[ref.sha256], _pages(ref)) for ref in refs):
            if runs and runs[-1][1] == place:
                runs[-1][1] += size
            else:
                runs.append([place, place + size])
        for first, end in runs:
            at, size = self._base + first, end - first
            _map(at, size, mmap.PROT_READ | mmap.PROT_WRITE, _MAP_FIXED)
            _libc.madvise(at, size, _MADV_HUGEPAGE)
            keep_out_of_swap(at, size)

    def _read(self, ref: BlobRef) -> list[Weights]:
        """Read a blob into its place. What lies between its tensors in the file, some pages, is not
        kept."""
        if not self._store.has(ref):
            return []
        pieces, end = [], 0
        for name, room in self._rooms(ref).items():
            offset = ref.tensors[name].offset
            pieces += [memoryview(bytearray(max(0, offset - end))), room.data]
            end = offset + len(room)
        pieces.append(memoryview(bytearray(ref.bytes - end)))
        if not self._store.read(ref, pieces):
            return []
        weights = self._weights(ref)
        gather_stripes(ref, weights.tensors, self._stripes)
        return [weights]

    def _cut(self, source: BlobRef, cuts: Sequence[Cut]) -> list[Weights]:
        if not self._store.read(source):
            return []
        whole, made = self._store.tensors(source), [self._weights(cut.ref) for cut in cuts]
        for cut, weights in zip(cuts, made, strict=True):
            for name, tensor in weights.tensors.items():
                tensor[...] = cut.take(name, whole)
        return made

    def _rooms(self, ref: BlobRef) -> dict[str, Array]:
        """Return the bytes of its tensors, close together in the order of the file."""
        found, at = {}, self._places[ref.sha256]
        for name, tensor in sorted(ref.tensors.items(), key=lambda item: item[1].offset):
            found[name] = self._all[at : at + tensor.bytes]
            at += _rounded(tensor.bytes, ALIGN)
        return found

    def _weights(self, ref: BlobRef) -> Weights:
        tensors = {
            name: room.view(ref.tensors[name].numpy_dtype).reshape(ref.tensors[name].shape)
            for name, room in self._rooms(ref).items()
        }
        weights = Weights(ref, tensors)
        weakref.finalize(weights, self._release_unused, ref).atexit = False
        self._held[ref.sha256] = weights
        return weights

    def _release_unused(self, ref: BlobRef) -> None:
        """Give its pages back, unless somebody has these weights or is loading them."""
        with self._change:
            if ref.sha256 not in self._loading and ref.sha256 not in self._held:
                self._release(ref)

    def _release(self, ref: BlobRef) -> None:
        at = self._base + self._places[ref.sha256]
        _map(at, _pages(ref), _PROT_NONE, _MAP_FIXED | _MAP_NORESERVE)


def gather_stripes(ref: BlobRef, tensors: Mapping[str, Array], stripes: int) -> bool:
    """Make each stripe contiguous, in place, unless the blob has it so. Return whether that was
    needed."""
    names = [n for n in DOWN if stripes > 1 and n in tensors and not ref.tensors[n].by_stripe]
    for down in (tensors[name] for name in names):
        down[...] = by_stripe(down, ref.tiled, stripes).reshape(down.shape)
    return bool(names)


def _pages(ref: BlobRef) -> int:
    return _rounded(sum(_rounded(t.bytes, ALIGN) for t in ref.tensors.values()), mmap.PAGESIZE)


def _rounded(size: int, step: int) -> int:
    return -(-size // step) * step


def _map(at: int | None, size: int, protection: int, flags: int) -> int:
    flags |= mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS
    got: int = _libc.mmap(at, size, protection, flags, -1, 0)
    if got == _MAP_FAILED:
        code = ctypes.get_errno()
        raise OSError(code, f"memory for weights: {os.strerror(code)}")
    return got


def side_by_side(
    work: Callable[[Item], Result], items: Iterable[Item], gently: Callable[[], bool] = never
) -> Iterator[Result]:
    """Yield work(item) for every item, in order. What it raises is raised in its turn, and no
    further item is begun then. `gently` is asked before each whether to give way to others from now
    on."""

    def done(item: Item) -> Result:
        if gently():
            _give_way()
        return work(item)

    with ThreadPoolExecutor(1 if gently() else AT_ONCE, "engine.loading") as pool:
        try:
            yield from pool.map(done, items)
        finally:
            pool.shutdown(wait=True, cancel_futures=True)


def _give_way() -> None:
    """Make this thread nicer than the process. Nobody but root may become less nice again, so it is
    nice to its end."""
    nice = os.getpriority(os.PRIO_PROCESS, os.getpid()) + NICENESS
    os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), min(nice, 19))
