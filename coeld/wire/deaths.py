"""Finds the requests that kill engines, from what each engine was computing when it died. Pure.

An engine keeps its current work in memory that its agent can still read afterwards
(coeld.engine.model.work_log). The agent gossips that as a `Death`, so all members come to the same
conclusion. A death is a *crash* if the engine ended by itself, and otherwise a *kill*.

Two deaths *repeat* a request if they interrupted different attempts at the same token of it, and at
no other request. The request is then:

| verdict | evidence | the client gets |
|---|---|---|
| fatal | two crashes repeat it, on two devices or outside of forward passes | 400 |
| stopped | STOP_ATTEMPTS deaths of any kind repeat it, which may be a device's fault | 503 |
"""

import struct
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import combinations, product
from typing import Annotated, Final, NamedTuple

from msgspec import Meta, Struct

ID_BITS: Final = 32
ITEMS_MAX: Final = 64
"""A batch has at most this many requests."""
DEATHS_MAX: Final = 4
REMEMBER_S: Final = 900.0
"""A device gossips its last DEATHS_MAX deaths for this long."""
STOP_ATTEMPTS: Final = 3
"""Two are not enough: the device that takes over from a killed one needs more memory than ever."""
FAILED_MAX: Final = 16
"""An entry gossips this many failed submissions."""
STOPPED: Final = (
    "Engines keep dying while they compute this request. A device may lack memory for it, or be "
    "faulty. See `coeld status`, and `dmesg` on the devices. Shorten the request, or ask again in "
    "a few minutes."
)
ITEM: Final = struct.Struct("<4I?")
BATCH_BYTES: Final = ITEMS_MAX * ITEM.size
LOG_BYTES: Final = 32 * BATCH_BYTES
"""The work log has room for this many threads."""

Uint32 = Annotated[int, Meta(ge=0, lt=1 << ID_BITS)]


class WorkItem(NamedTuple):
    trace_id: Uint32
    """Identifies a request on all devices. It is 0 for the engine's own requests."""
    attempt: Uint32
    """This random number changes whenever the request is resumed."""
    first: Uint32
    stop: Uint32
    """The engine was computing these positions."""
    in_pass: bool
    """This is a forward pass, and not the request's template, grammar, sampler or parser."""

    def repeats(self, other: "WorkItem") -> bool:
        is_retry = self.trace_id == other.trace_id and self.attempt != other.attempt
        return is_retry and self.first < other.stop and other.first < self.stop


Death = Annotated[tuple[WorkItem, ...], Meta(max_length=ITEMS_MAX)]
Deaths = Annotated[tuple[Death, ...], Meta(max_length=DEATHS_MAX)]


class FailedSubmission(Struct, frozen=True, array_like=True):
    """Describes a request that has met deaths, and has ended without an answer."""

    trace_id: Uint32
    content_id: Uint32
    """This is equal for all submissions of the same request to the same model."""
    refuses: bool = False
    """An earlier submission has failed too, so all members refuse further ones for now."""


FailedSubmissions = Annotated[tuple[FailedSubmission, ...], Meta(max_length=FAILED_MAX)]


def pack_work(items: Iterable[WorkItem]) -> bytes:
    return b"".join([ITEM.pack(*item) for item in items])[:BATCH_BYTES]


def unpack_work(log: bytes) -> Death:
    return tuple(WorkItem(*row) for row in ITEM.iter_unpack(log) if row[0])[:ITEMS_MAX]


def suspects(death: Death) -> Death:
    """Return the work that is the likely cause. The forward passes of running answers go on while
    other threads prepare requests, so they are suspected only if there is no such other work."""
    return tuple(item for item in death if not item.in_pass) or death


def fatal_requests(crashes_by_device: Iterable[Deaths]) -> frozenset[int]:
    """Return the trace ids of the fatal requests."""
    return frozenset(
        one.trace_id
        for one, other, is_one_device in _repeats(crashes_by_device)
        if not (is_one_device and (one.in_pass or other.in_pass))
    )


def stopped_requests(by_device: Iterable[Deaths]) -> frozenset[int]:
    """Return the trace ids of the requests that get no further attempt."""
    attempts = defaultdict[WorkItem, set[int]](set)
    for one, other, _is_one_device in _repeats(by_device):
        for item in one, other:
            attempts[item] |= {one.attempt, other.attempt}
    return frozenset(item.trace_id for item, seen in attempts.items() if len(seen) >= STOP_ATTEMPTS)


def _repeats(by_device: Iterable[Deaths]) -> Iterator[tuple[WorkItem, WorkItem, bool]]:
    """Yield the work that two deaths repeat, and whether they occurred on the same device."""
    deaths = [(device, death) for device, own in enumerate(by_device) for death in own]
    for (device, death), (other_device, other) in combinations(deaths, 2):
        common = [(a, b) for a, b in product(death, other) if a.repeats(b)]
        if len({a.trace_id for a, _b in common}) == 1:
            for a, b in common:
                if a in suspects(death) and b in suspects(other):
                    yield a, b, device == other_device


def suspected_requests(by_device: Iterable[Deaths]) -> dict[int, int]:
    """Map the requests that have shared a death to a position. Up to there each gets batches of
    its own, so that another death shows which of them is the cause."""
    shared = (item for own in by_device for death in own if death[1:] for item in death)
    return dict(sorted((item.trace_id, item.stop) for item in shared))
